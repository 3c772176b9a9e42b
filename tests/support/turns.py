"""Short trainings of an nnx model with the five papers' algorithms."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj
from tests.support.layouts import named

STEPS = 6
HUBS = {"hub": 4, "worker": 2}
SGD = optax.sgd(0.05, momentum=0.9)
RATES = [[0.4, 0.8]] * 4
BLOCKS = dj.compression.random_block(4)
# Each with the shape of its workers. APAM's trace repeats in the last step.
PAPERS = {
    "detag": (dj.detag(SGD, dj.topology.ring(8)), 8),
    "def_a": (dj.detached_sgd(0.05, BLOCKS, variant="DEF-A"), 8),
    "d_grab": (optax.chain(dj.d_grab(4, 8), SGD), 8),
    "apam": (dj.apam(0.01, dj.traces.from_speeds([3] * 7 + [1], STEPS - 1)), 8),
    "mll_sgd": (dj.mll_sgd(SGD, dj.topology.ring(4), tau=2, q=2, rates=RATES), HUBS),
}
IMAGES = np.random.default_rng(0).standard_normal((8, STEPS, 4, 6, 6, 2), "float32")


class Network(nnx.Module):
    def __init__(self, rngs):
        self.first = nnx.Conv(2, 3, (3, 3), use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(3, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.3, rngs=rngs)
        self.last = nnx.Conv(3, 2, (2, 2), 2, rngs=rngs)

    @nnx.remat
    def hidden(self, x):
        return self.dropout(nnx.relu(self.norm(self.first(x))))

    def __call__(self, x):
        return self.last(nnx.max_pool(self.hidden(x), (2, 2), (2, 2)))


def loss_fn(model, x):
    return jnp.mean((model(x) - 1) ** 2)


def training(paper, way):
    """Returns one worker's function from its images to its variables after each step.

    `way` is "together", "in turns", or "only the used".
    """
    tx, shape = PAPERS[paper]
    model = Network(nnx.Rngs(0))
    graph, start = nnx.split((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))

    def step(state, x):
        model, optimizer = nnx.merge(graph, state, copy=True)
        gradient = nnx.grad(loss_fn)
        if way != "together":
            active = dj.uses_gradient(tx, optimizer) if way == "only the used" else None
            gradient = dj.in_turns(gradient, active=active)
        if paper == "d_grab":
            pair = [
                gradient(model, x[k][None])
                for k in dj.next_examples(optimizer.opt_state, 2)
            ]
            grads = jax.tree.map(lambda *both: jnp.stack(both), *pair)
        else:
            grads = gradient(model, x)
        optimizer.update(model, grads)
        kinds = {
            "params": nnx.Param,
            "statistics": nnx.BatchStat,
            "draws": nnx.RngCount,
        }
        found = {
            name: jax.tree.leaves(nnx.state(model, x)) for name, x in kinds.items()
        }
        return nnx.state((model, optimizer)), found

    def run(images):
        index = dj.worker_index(tuple(named(shape)))

        def own(x):
            if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
                return jax.random.fold_in(x, index)
            return x + 0 * images.sum() if x.dtype == images.dtype else x

        return dj.scan(step, jax.tree.map(own, start), images)[1]

    return run
