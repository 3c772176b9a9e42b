"""`dj.data.ordered_batches` reads fixed microbatches in the optimizer's order."""

import itertools

import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from tests.reference import ordering

VECTORS = np.random.default_rng(0).standard_normal((75, 5), "float32")


@pytest.mark.parametrize("shape", [4, {"hub": 2, "worker": 2}])
def test_the_epochs_follow_the_reference_also_after_an_interruption(shape):
    workers = dj.Workers(shape)
    tx = dj.d_grab(6, 4, axis_name=workers.axis_name)
    state = workers.replicate(tx.init(VECTORS[0]))

    @workers.spmd
    def step(state, pair):
        return tx.update(jnp.stack([x.mean(0) for x, _ in pair]), state)[1]

    read = []
    for most in None, 1, None, None:
        batches = dj.data.ordered_batches((VECTORS, np.arange(75)), workers, 6, state)
        for pair in itertools.islice(batches, most):
            state = step(state, pair)
            read += [numbers.reshape(4, 3) for _, numbers in pair]
    epochs = np.reshape(read, (3, 6, 4, 3)).swapaxes(1, 2)
    assert sorted(epochs[0].flat) == [*range(72)]
    grads = VECTORS[epochs[0]].mean(2)
    orders = ordering.run("d_grab", lambda _, i, k: grads[i, k], 6, 4, 2)
    np.testing.assert_array_equal(epochs, epochs[0][np.arange(4)[:, None], orders])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("batch_size", "message"),
    [(5, "must be even"), (20, "worker's 18 examples"), (4, "pass num_examples=8")],
)
def test_a_batch_size_that_does_not_fit(batch_size, message):
    workers = dj.Workers(4)
    state = workers.replicate(dj.d_grab(6, 4).init(VECTORS[0]))
    with pytest.raises(ValueError, match=message):
        dj.data.ordered_batches(VECTORS, workers, batch_size, state)
