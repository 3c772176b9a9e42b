"""A program for two processes, which prints how often a step evaluates a layer."""

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import decentral_jax as dj

LAYERS = 3
STEPS = 6
calls = []


@jax.custom_jvp
def counted(x):
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return jax.pure_callback(lambda x: calls.append(1) or x, like, x)


counted.defjvps(lambda tangent, *_: tangent)


def loss_fn(layers, x):
    layer = nnx.remat(lambda x, linear: jnp.tanh(counted(linear(x))))
    x = nnx.scan(layer, in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)(x, layers)
    return jnp.mean(x**2)


def train_step(model, optimizer, x):
    optimizer.update(model, nnx.grad(loss_fn)(model, x))


if __name__ == "__main__":
    dj.initialize()
    workers = dj.Workers(2)
    tx = dj.send_less(0.01, ratio=15, num_steps=100, outer="flat", streaming=True)
    keys = jax.random.split(jax.random.key(0), LAYERS)
    model = nnx.vmap(lambda key: nnx.Linear(16, 16, rngs=nnx.Rngs(key)))(keys)
    objects = workers.replicate((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))
    step = workers.spmd(train_step)
    for _ in range(STEPS):
        step(*objects, workers.shard(np.ones((2, 8, 16), "float32")))
    jax.block_until_ready(objects)
    print(f"{len(calls) / LAYERS / STEPS} evaluations")
