"""D-GraB on an nnx model, which each of two workers may split over two devices.

Prints the orders and the weights after three epochs. tests/processes/test_training.py
compares split models in several processes with whole ones in a single process.
"""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj
from decentral_jax.transforms._ordering._ordering import ordering_state


def split_rows(x):
    return jax.P("fsdp") if x.ndim == 2 else jax.P()


def loss_fn(model, x):
    return jnp.mean((model(x) - jnp.sin(x[:, :2])) ** 2)


def train_step(model, optimizer, batch):
    pair = [nnx.grad(loss_fn)(model, microbatch) for microbatch in batch]
    optimizer.update(model, jax.tree.map(lambda *both: jnp.stack(both), *pair))


@jax.numpy_dtype_promotion("standard")  # for the Adam of optax
def run(is_split):
    workers = dj.Workers(2, inner={"fsdp": 2} if is_split else {})
    specs = split_rows if is_split else None
    order = dj.sharded(dj.d_grab(12, 2), specs) if is_split else dj.d_grab(12, 2)
    tx = optax.chain(order, optax.clip_by_global_norm(1.0), optax.adamw(0.01))
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(4, 6, rngs=rngs), nnx.Linear(6, 2, rngs=rngs)
    model = workers.replicate(nnx.Sequential(*layers), specs=specs)
    optimizer = workers.spmd(lambda x: nnx.Optimizer(x, tx, wrt=nnx.Param))(model)
    step = workers.spmd(train_step)
    data = np.random.default_rng(0).normal(size=(96, 4)).astype("float32")
    for batch in dj.data.ordered_batches(data, workers, 8, optimizer, seed=0, epochs=3):
        step(model, optimizer, batch)
    orders = ordering_state(optimizer.opt_state).order
    found = workers.gather([orders, model.layers[0].kernel[...]])
    return [x.tolist() for x in found]


if __name__ == "__main__":
    dj.initialize(timeout=60)
    print(json.dumps(run(is_split=True)))
