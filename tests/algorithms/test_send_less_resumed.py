"""`send_less`, resumed with other settings, goes on as if it had always had them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from tests.support.compressors import normal
from tests.support.progress import with_progress

N, SIZE = 4, 256
START = jnp.zeros(SIZE)
ADAM = {x: dj.send_less(optax.adam(0.1, b2=0.9), ratio=x) for x in (30, 400)}


def train(tx, state, steps):
    """Follows a noisy slope, and returns the state and each step's mean progress."""
    slopes = 1 + 10 * normal((N, steps, SIZE), seed=steps)
    # The workers' gradients also differ lastingly, by as much in both directions.
    slopes += 3 * np.float32([1, -1] * (N // 2))[:, None, None]
    state, progress = with_progress(tx)(state, slopes)
    return state, np.asarray(progress).mean(0)


def fresh(tx):
    workers = dj.Workers(N, jax.devices()[:1])
    return workers, workers.replicate((START, tx.init(START)))


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [(400, 30), (30, 400)])
def test_with_other_settings_the_pace_stays_right(
    old, new, tmp_path, standard_promotion
):
    """At the ratio 400, the local steps are shortened. Adam soon forgets."""
    before, after = ADAM[old], ADAM[new]
    workers, state = fresh(before)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(216, *train(before, state, 216)[0])
    workers, like = fresh(after)
    with Checkpoints(tmp_path, workers) as checkpoints:
        state = checkpoints.restore(*like, init=after.init, parts=lambda x: x).state
    always, _ = train(after, like, 216)
    found, expected = (train(after, x, 432)[1] for x in (state, always))
    assert found.sum() == pytest.approx(expected.sum(), rel=0.1)


@pytest.mark.slow
def test_a_lower_ratio_does_not_inflate_the_correction_of_drift():
    """Its sum of more than 20 gradients must not count as one of 4."""
    before, after = (dj.send_less(0.1, ratio=x, different_data=True) for x in (200, 24))
    state, _ = train(before, fresh(before)[1], 20)
    state, _ = train(after, state, 4)
    correction = np.asarray(state[1][0].inner.correction).mean(1) * [1, -1, 1, -1]
    assert ((correction > 0.02) & (correction < 0.04)).all()  # the drift is 0.03
