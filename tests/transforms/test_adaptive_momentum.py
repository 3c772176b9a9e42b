"""`adaptive_momentum`: an outer momentum that depends on how far workers agree."""

import functools

import numpy as np
import pytest

import decentral_jax as dj
from tests.support.compressors import normal
from tests.support.send_less_runs import ACROSS, ALONG, N, of_one_worker, outputs

pytestmark = pytest.mark.slow

C = dj.compression

MEAN = dj.average_gradients()

close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)


def test_agreeing_workers_average_plainly():
    changes = np.tile(normal((5, 2)), (N, 1, 1))
    close(outputs(dj.adaptive_momentum(MEAN), changes, ALONG)[0], changes)


@pytest.mark.parametrize("params", [ALONG, 0 * ALONG], ids=["nonzero", "zero"])
def test_a_lasting_change_is_slowly_divided_by_the_agreement(params):
    tx = dj.adaptive_momentum(MEAN, momentum=0.75)
    found, _ = outputs(tx, of_one_worker(ACROSS, 40), params)
    close(found[0], np.outer(N - (N - 1) * 0.75 ** np.arange(1, 41), ACROSS))


def test_opposed_workers_count_as_independent():
    """Without the lower limit, a mean near 0 would be multiplied without bound."""
    changes = np.float32([10, -10, 10, -6])[:, None, None] * ACROSS
    found, _ = outputs(dj.adaptive_momentum(MEAN, momentum=0.0), changes, ALONG)
    close(found[0, 0], N * ACROSS)


def test_weight_decay_is_not_multiplied():
    """Leaves may decay at different rates."""
    params = {"kernel": ALONG, "bias": ALONG}
    decays = {"kernel": -0.1 * np.asarray(ALONG), "bias": -0.5 * np.asarray(ALONG)}
    changes = {name: of_one_worker(x + ACROSS, 1) for name, x in decays.items()}
    found, _ = outputs(dj.adaptive_momentum(MEAN, momentum=0.0), changes, params)
    for name, decay in decays.items():
        close(found[name][0, 0], decay + N * ACROSS)


def test_the_momentum_fades_out_and_stays_off():
    tx = dj.adaptive_momentum(MEAN, momentum=0.5, num_exchanges=7)
    found, _ = outputs(tx, of_one_worker(ACROSS, 10), ALONG)
    fade = np.array([1, 1, 1, 0.75, 0.5, 0.25, 0, 0, 0, 0])
    close(found[0, :, 1], 1 + fade * (N - 1) * (1 - 0.5 ** np.arange(1, 11)))


def test_zero_changes_move_nothing():
    tx = dj.adaptive_momentum(dj.error_feedback(C.block_quantize(2)))
    found, states = outputs(tx, np.zeros((N, 3, 2), "f4"), ALONG)
    for x in (found, states.momentum, *dj.diagnostics(states).values()):
        np.testing.assert_array_equal(x, 0)


def test_entries_that_nobody_changes_stay():
    """The extra update is still orthogonal to the parameters."""
    params = np.float32([3, 0, 2])
    tx = dj.adaptive_momentum(MEAN, momentum=0.0)
    found, _ = outputs(tx, of_one_worker(np.float32([1, 1, 0]), 1), params)
    close(found[0, 0], [1, N, 0])
