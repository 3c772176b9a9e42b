"""What the manual advises for `engine.run` works on real data."""

import jax
import numpy as np
import optax
import pytest

from decentral_jax import engine
from experiments.quality.advice import BATCH, LOSS, WORKERS, examples, initial_params
from tests.support import digits
from tests.support.pages import code_in, marked

GRADIENTS = 800


def batches(worker):
    images, labels = examples()
    rng = np.random.default_rng(worker)
    while True:
        chosen = rng.integers(len(images), size=BATCH)
        yield images[chosen], labels[chosen]


def final_loss(rate=0.1, num_gradients=GRADIENTS, **options):
    result = engine.run(
        jax.grad(LOSS),
        initial_params(jax.random.key(0)),
        batches,
        optax.sgd(rate),
        num_gradients=num_gradients,
        num_workers=WORKERS,
        devices=jax.devices()[:1],
        **options,
    )
    return digits.loss(result.params)


@pytest.mark.long
def test_synchronous_runs_need_more_gradients_or_a_larger_learning_rate():
    advice = marked("engine-synchronous")
    names = {"n": WORKERS, "num_gradients": GRADIENTS, "learning_rate": 0.1}
    asynchronous = final_loss(max_staleness=WORKERS - 1)
    assert final_loss(synchronous=True) > 2.5 * asynchronous

    more = eval(code_in(advice, "n * num_gradients"), names)
    assert final_loss(num_gradients=more, synchronous=True) < 1.5 * asynchronous

    larger = eval(code_in(advice, "n * learning_rate"), names)
    assert final_loss(rate=larger, synchronous=True) < 1.5 * asynchronous
