"""Orders that balance pairs refuse odd batches with a remedy that works."""

import re

import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj

N, EXAMPLES = 2, 7


def epoch(order, batch_size):
    """Returns the examples of each worker in the second epoch."""

    def run(data):
        state = order.init(data[0])
        for _ in range(-(-EXAMPLES // batch_size)):
            grads = data[dj.next_examples(state, batch_size)]
            _, state = order.update(grads, state, data[0])
        return dj.next_examples(state, EXAMPLES)

    data = np.random.default_rng(0).normal(size=(N, EXAMPLES, 3))
    return dj.Workers(N).spmd(run)(jnp.asarray(data, jnp.float32))


def assert_permutations(orders):
    np.testing.assert_array_equal(np.sort(orders), [range(EXAMPLES)] * N)


def test_kernel_halving_names_a_batch_size():
    order = dj.kernel_halving(EXAMPLES, N, epochs=2)
    with pytest.raises(ValueError, match="even batch_size") as error:
        epoch(order, 3)
    (size,) = re.findall(r"such as (\d+)", str(error.value))
    assert_permutations(epoch(order, int(size)))


@pytest.mark.parametrize("name", ["pair_balance", "d_grab"])
def test_the_others_name_an_argument(name):
    args = (EXAMPLES, N) if name == "d_grab" else (EXAMPLES,)
    with pytest.raises(ValueError, match="odd_batches=True"):
        epoch(getattr(dj, name)(*args), 3)
    assert_permutations(epoch(getattr(dj, name)(*args, odd_batches=True), 3))
