"""A program for two processes: steps whose messages travel beside their gradient.

The second process ends its gradient only when the first one has received its messages,
and the first one sends them only when that gradient has begun. So a step that does one
after the other fails, in either order.
"""

import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj
from decentral_jax.transforms._outer_steps import _flat_streaming

LONGEST_WAIT = 300  # seconds
is_gated = False


def gated(tree, process, creates=None, awaits=None):
    """Returns a tree after one of the processes has created and awaited a file."""

    def gate(_):
        if is_gated and jax.process_index() == process:
            if creates:
                (folder / creates).touch()
            deadline = time.monotonic() + LONGEST_WAIT
            while awaits and not (folder / awaits).exists():
                assert time.monotonic() < deadline, f"no file {awaits}"
                time.sleep(0.01)
        return np.True_

    first = jax.tree.leaves(tree)[0].ravel()[0]
    like = jax.ShapeDtypeStruct((), bool)
    is_open = jax.pure_callback(gate, like, first, vmap_method="sequential")
    return jax.tree.map(lambda x: jnp.where(is_open, x, 0), tree)


def gated_send(messages, *others, send=_flat_streaming.send_to_mergers):
    arrived = send(gated(messages, 0, awaits="computing"), *others)
    return gated(arrived, 0, creates="arrived")


def train_step(model, optimizer, batch, scale, power):
    def loss_fn(model):
        return scale * jnp.mean(model(batch) ** power)

    loss, grads = nnx.value_and_grad(loss_fn)(model)
    loss = dj.average(loss)
    optimizer.update(model, gated(grads, 1, creates="computing", awaits="arrived"))
    return loss


def first_objects():
    model = nnx.Sequential(
        nnx.Linear(32, 64, rngs=nnx.Rngs(0)), nnx.BatchNorm(64, rngs=nnx.Rngs(0))
    )
    return workers.replicate((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))


if __name__ == "__main__":
    folder, num_workers = Path(sys.argv[1]), int(sys.argv[2])
    dj.initialize()
    _flat_streaming.send_to_mergers = gated_send
    workers = dj.Workers(num_workers)
    tx = optax.chain(
        optax.clip_by_global_norm(1.0),
        dj.send_less(
            optax.sgd(0.1, 0.9), ratio=15, num_steps=9, outer="flat", streaming=True
        ),
    )
    step = workers.spmd(
        train_step,
        (0, 1),
        shared_argnames="scale",
        static_argnames="power",
    )
    batch = workers.shard(
        np.random.default_rng(0).standard_normal((num_workers, 4, 32), "f")
    )
    cut, whole = first_objects(), first_objects()
    one_program = step.lower(*whole, batch, 0.5, 4).compile()
    for number in range(4):
        expected = workers.gather(one_program(*whole, batch, 0.5))
        donated = jax.tree.leaves(cut[1].opt_state)[0]
        is_gated = number == 3  # every third step sends
        np.testing.assert_allclose(
            workers.gather(step(*cut, batch, 0.5, 4)), expected, 1e-4
        )
        assert donated.is_deleted()
    assert (folder / "arrived").exists()
    for pair in zip(
        *(workers.gather(jax.tree.leaves(x)) for x in (cut, whole)), strict=True
    ):
        np.testing.assert_allclose(*pair, atol=1e-4)
    print("overlaps")
