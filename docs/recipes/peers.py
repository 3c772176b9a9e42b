"""Trains in peers, which continue if one of them ends, and welcome it back."""

import jax
import numpy as np
import optax

import decentral_jax as dj

ring = dj.topology.ring(4)
tx = optax.adam(0.1)


@jax.jit
def updates_of(params, opt_state, batch):
    """One step of the local optimizer."""
    x, y = batch
    grads = jax.grad(lambda w: ((x @ w - y) ** 2).mean())(params)
    return tx.update(grads, opt_state, params)


with dj.peers.Peer(np.zeros(3, np.float32), ring) as peer:
    params, opt_state = peer.params, tx.init(peer.params)
    rng = np.random.default_rng()
    while peer.step < 200:
        x = rng.normal(size=(8, 3)).astype(np.float32)
        pending = peer.start(params)  # the models travel during the next line
        updates, opt_state = updates_of(params, opt_state, (x, x @ np.arange(1.0, 4.0)))
        params = optax.apply_updates(pending.mixed(), updates)
    params = peer.finish(params)  # the mean of all peers, with the same bits at each

print(np.asarray(params).round(2))
