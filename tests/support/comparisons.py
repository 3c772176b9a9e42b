"""A small program for `dj.compare`, whose losses a loop in NumPy gives."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj

STEPS, RATE = 12, 0.25
LOCAL = {"local": lambda rate: dj.local_sgd(rate, period=4)}


def batches(seed):
    return np.random.default_rng(seed).standard_normal((STEPS, 8, 50), np.float32)


def init(tx, seed):
    params = jnp.full(50, 1.0 + seed)
    return params, tx.init(params), jax.tree_util.Partial(tx.update)


def step(params, opt_state, update, batch):  # The loss is half a squared distance.
    updates, opt_state = update(params - batch.mean(0), opt_state, params)
    return params + updates, opt_state, update, "anything else"


def compare(**changed):
    arguments = {
        "init": init,
        "step": step,
        "batches": batches,
        "evaluate": lambda params: params @ params,
        "workers": dj.Workers(4),
        "optimizer": optax.sgd,
        "methods": LOCAL,
        "rates": [RATE],
        "steps": STEPS,
        "seeds": 2,
    }
    return dj.compare(**arguments | changed)


def by_hand(seed, rate, rows=lambda count: slice(None), steps=STEPS):
    x = np.full(50, 1.0 + seed)
    for count, batch in enumerate(batches(seed)[:steps]):
        x -= rate * (x - batch[rows(count)].mean(0))
    return x @ x
