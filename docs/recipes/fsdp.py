"""A `jax.jit` program with FSDP on eight devices, converted to `dj.send_less`."""

import jax
import numpy as np
import optax

import decentral_jax as dj  # new

STEPS = 300

# was: mesh = jax.sharding.Mesh(jax.devices(), "data")
workers = dj.Workers(2, inner={"data": 4})
mesh = workers.mesh  # new
specs = {"hidden": jax.P("data"), "output": jax.P("data")}
shardings = jax.tree.map(lambda spec: jax.NamedSharding(mesh, spec), specs)

tx = optax.adamw(optax.cosine_decay_schedule(1e-2, STEPS))
tx = dj.sharded(dj.send_less(tx, ratio=30), specs)  # new


def init(key):
    """Returns the parameters of a perceptron."""
    first, second = jax.random.split(key)
    normal = jax.nn.initializers.lecun_normal()
    return {"hidden": normal(first, (16, 256)), "output": normal(second, (256, 16))}


def loss_fn(params, x):
    """Returns the squared error in predicting the absolute values of the inputs."""
    prediction = jax.nn.relu(x @ params["hidden"]) @ params["output"]
    return ((prediction - abs(x)) ** 2).mean()


def train_step(params, opt_state, batch):
    """Takes an ordinary step."""
    grads = jax.grad(loss_fn)(params, batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


params = jax.jit(init, out_shardings=shardings)(jax.random.key(0))
params = workers.replicate(params)  # new
# was: opt_state = tx.init(params)
opt_state = workers.spmd(tx.init)(params)
# was: step = jax.jit(train_step, donate_argnums=(0, 1))
step = workers.spmd(train_step, donate_argnums=(0, 1))

rng = np.random.default_rng(0)
for _ in range(STEPS):
    x = rng.standard_normal((128, 16), np.float32)
    # was: batch = jax.device_put(x, jax.NamedSharding(mesh, jax.P("data")))
    batch = workers.shard(x.reshape(2, 64, 16), specs=jax.P("data"))
    params, opt_state = jax.block_until_ready(step(params, opt_state, batch))

# was: model = params
model = workers.model(opt_state, params, split=True)
print(f"test loss {loss_fn(model, rng.standard_normal((1024, 16), np.float32)):.3f}")
