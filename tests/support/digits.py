"""Short training runs on the digits, with the model of the benchmark of advice."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from experiments.quality import advice
from experiments.quality.advice import BATCH, LOSS, MODEL, WORKERS, examples
from experiments.support.training import apply_gradients


def on_one_device():
    return dj.Workers(WORKERS, devices=jax.devices()[:1])


def by_label(workers):
    """Returns a loader that gives each worker two labels."""
    shards = advice.shards(own_classes=True)
    return dj.data.Loader(examples(), workers, BATCH, shards=list(shards), seed=0)


def run(
    step, state, *, steps=1000, batch_size=BATCH, own_classes=False, nan=False, seed=0
):
    """Returns all workers' last states. With `nan`, one worker's tenth batch is NaN."""

    def step_with_nan(state, batch, count):
        images, labels = batch
        is_nan = nan & (count == 9) & (dj.worker_index() == 3)
        return step(state, (jnp.where(is_nan, jnp.nan, images), labels))

    one_worker = functools.partial(advice.run_steps, step_with_nan, state)
    indices = advice.draw_indices(steps, batch_size, own_classes, seed)
    return jax.jit(jax.vmap(one_worker, axis_name="workers"))(indices)


def train(tx, *, extra_args=lambda batch: {}, seed=0, **options):
    """Returns the parameters to evaluate. `extra_args` are those of `tx.update`."""

    def step(carry, batch):
        params, _ = carry
        grads = jax.grad(LOSS)(params, batch)
        return apply_gradients(tx, carry, grads, **extra_args(batch))

    params = advice.initial_params(jax.random.key(seed))
    params, opt_state = run(step, (params, tx.init(params)), seed=seed, **options)
    return on_one_device().model(opt_state, params)


def loss(params):
    return float(LOSS(params, examples()))


def accuracy(params):
    return accuracy_of(functools.partial(MODEL.apply, {"params": params}))


def accuracy_of(predict):
    images, labels = examples()
    return np.mean(predict(images).argmax(-1) == labels)
