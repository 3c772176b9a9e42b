"""Trains on any number of processes and resumes after a failure."""

import sys

import jax
import numpy as np
import optax

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints

dj.initialize()  # one process on a laptop, all processes together on a cluster

STEPS = 1000
TRUTH = np.random.default_rng(1).normal(size=(64, 64)).astype(np.float32)

workers = dj.Workers()  # one per device
tx = dj.send_less(optax.sgd(2.0), ratio=30)


def train_step(params, opt_state, batch):
    """One worker's step of a linear regression."""
    x, y = batch
    grads = jax.grad(lambda w: ((x @ w - y) ** 2).mean())(params)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


step = workers.spmd(train_step)
params = workers.replicate(np.zeros_like(TRUTH))
opt_state = workers.spmd(tx.init)(params)
rng, start = np.random.default_rng(0), 0

with Checkpoints(sys.argv[1] if len(sys.argv) > 1 else "run", workers) as checkpoints:
    found = checkpoints.restore(params, opt_state, init=tx.init)
    if found is not None:
        start, params, opt_state = found.step, found.params, found.opt_state
        rng.bit_generator.state = found.data
    for t in range(start, STEPS):
        x = rng.normal(size=(workers.num_workers, 32, 64)).astype(np.float32)
        batch = workers.shard((x, x @ TRUTH))
        params, opt_state = step(params, opt_state, batch)
        if (t + 1) % 250 == 0:
            position = rng.bit_generator.state
            checkpoints.save(t + 1, params, opt_state, data=position)

error = abs(workers.model(opt_state, params) - TRUTH).max()
print(f"process {jax.process_index()} of {jax.process_count()}: error {error:.3f}")
