"""Random nnx steps do on one worker what they do under `nnx.jit`.

A seed chooses what a step updates, logs, and returns, how it receives its objects, and
which of them it donates.
"""

import dataclasses
import functools
import random

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.extend.random import define_prng_impl

import decentral_jax as dj
from tests.support.layers import linear_layer

pytestmark = pytest.mark.usefixtures("standard_promotion")

NUM_STEPS, NUM_CALLS = 6, 2
X = np.sin(np.arange(8, dtype=np.float32)).reshape(4, 2)
KERNELS = nnx.All(nnx.Param, nnx.PathContains("kernel"))
VECTORS = nnx.All(nnx.Param, nnx.Not(nnx.PathContains("kernel")))


def scrambled(x):
    x = x * np.uint32(0x9E3779B1)
    return x ^ (x >> 15)


def random_bits(key, width, shape):
    assert width == 32
    return scrambled(key[0] ^ scrambled(key[1] + counters(shape)))


def counters(shape):
    return np.arange(np.prod(shape), dtype=np.uint32).reshape(shape)


# JAX's default generator would take a third of the time of compiling a step.
SIMPLE_PRNG = define_prng_impl(
    key_shape=(2,),
    seed=lambda seed: jnp.uint32(seed) + np.uint32([1, 2]),
    split=lambda key, shape: random_bits(key, 32, (*shape, 2)),
    random_bits=random_bits,
    fold_in=lambda key, data: scrambled(key + jnp.uint32(data)),
)


class Model(nnx.Module):
    def __init__(self, rngs):
        self.linear = linear_layer(2, 2)
        self.norm = nnx.BatchNorm(2, momentum=0.5, rngs=rngs)
        self.dropout = nnx.Dropout(0.25, rngs=rngs)
        self.seen = nnx.data(jnp.zeros((), jnp.int32))
        self.unused = nnx.BatchStat(jnp.ones(2))

    def __call__(self, x):
        return self.dropout(self.norm(self.linear(x)))


@functools.cache
def initial_objects():
    model = Model(nnx.Rngs(jax.random.key(0, impl=SIMPLE_PRNG)))
    injected = optax.inject_hyperparams(optax.sgd)(0.1, momentum=0.5)
    guarded = optax.chain(dj.zero_nonfinite_updates(), injected)
    return {
        "model": model,
        "first": nnx.Optimizer(model, guarded, wrt=KERNELS),
        "second": nnx.Optimizer(model, optax.sgd(0.05), wrt=VECTORS),
        "ema": nnx.EMA(model, 0.5, only=nnx.Param),
        "metrics": nnx.MultiMetric(loss=nnx.metrics.Average("loss")),
        "rngs": nnx.Rngs(noise=jax.random.key(1, impl=SIMPLE_PRNG)),
    }


def gradient(o, wrt):
    def loss_fn(model):
        return jnp.mean((model(o["x"]) - 1) ** 2 * jnp.arange(1.0, 5.0)[:, None])

    state = nnx.DiffState(0, wrt)
    o["loss"], o["grads"] = nnx.value_and_grad(loss_fn, argnums=state)(o["model"])
    return o["grads"]


def plain_update(o):
    params = nnx.state(o["model"], nnx.Param)
    nnx.update(o["model"], optax.tree.add_scale(params, -0.1, gradient(o, nnx.Param)))


def set_rate(o):
    rate = o["first"].opt_state[1].hyperparams["learning_rate"]
    rate[...] = rate[...] / 2


def remove(o):
    if hasattr(o["model"], "unused"):
        del o["model"].unused


def sow(o):
    if not hasattr(o["model"], "inputs"):
        o["model"].inputs = nnx.Intermediate(())
    o["model"].inputs.set_value((*o["model"].inputs.get_value(), o["x"]))


def draw(o):
    o["x"] = o["x"] + jax.random.normal(o["rngs"].noise(), X.shape)


# What a step may do, each with its probability. `o` holds its objects and values.
ACTIONS = {
    "first": (0.6, lambda o: o["first"].update(o["model"], gradient(o, KERNELS))),
    "second": (0.4, lambda o: o["second"].update(o["model"], gradient(o, VECTORS))),
    "plain optax": (0.1, plain_update),
    "gradient": (0.1, lambda o: gradient(o, nnx.Param)),
    "forward": (0.2, lambda o: o.update(loss=o["model"](o["x"]).std())),
    "noise": (0.3, draw),
    "ema": (0.3, lambda o: o["ema"].update(o["model"])),
    "load ema": (0.05, lambda o: nnx.update(o["model"], nnx.as_pure(o["ema"].params))),
    "metrics": (0.4, lambda o: o["metrics"].update(loss=o["loss"])),
    "reset": (0.1, lambda o: o["metrics"].reset()),
    "rate": (0.1, set_rate),
    "attribute": (0.2, lambda o: setattr(o["model"], "seen", o["model"].seen + 4)),
    "mode": (0.05, lambda o: o["model"].eval()),
    "sow": (0.05, sow),
    "replace": (0.05, lambda o: setattr(o["model"], "unused", nnx.Cache(o["x"]))),
    "remove": (0.03, remove),
}
LOGS = {
    "loss": lambda o: o["loss"],
    "grads": lambda o: o.get("grads"),
    "norm": lambda o: optax.tree.norm(nnx.state(o["model"], nnx.Param)),
    "parameter": lambda o: o["model"].linear.bias[...],
    "variable": lambda o: o["model"].linear.kernel,
    "step": lambda o: o["first"].step[...],
    "step variable": lambda o: o["second"].step,
    "schedule": lambda o: optax.linear_schedule(1.0, 0.0, 9)(o["second"].step[...]),
    "rate": lambda o: o["first"].opt_state[1].hyperparams["learning_rate"][...],
    "refused": lambda o: o["first"].opt_state[0].refused[...],
    "running mean": lambda o: o["metrics"].loss.total[...],
    "statistics": lambda o: o["model"].norm.mean[...],
    "average": lambda o: optax.tree.norm(o["ema"].params),
}


@dataclasses.dataclass
class Step:
    actions: list
    logs: list
    returned: list
    donated: tuple
    is_nested: bool  # whether the model and its first optimizer are one argument
    shares_rngs: bool

    @classmethod
    def draw(cls, seed):
        rng, names = random.Random(seed), list(initial_objects())
        actions = [name for name, (p, _) in ACTIONS.items() if rng.random() < p]
        rng.shuffle(actions)
        returned = rng.choice(
            [[], [], names[:3], names, [name for name in names if rng.random() < 0.5]]
        )
        donated = rng.choice([(), tuple(i for i in range(6) if rng.random() < 0.6)])
        logs = [name for name in LOGS if rng.random() < 0.25]
        flags = rng.random() < 0.3, rng.random() < 0.2
        return cls(actions, logs, returned, donated, *flags)

    def function(self):
        def step(model, first, second, ema, metrics, rngs, x):
            if self.is_nested:
                model, first = model
            o = {"model": model, "first": first, "second": second, "ema": ema}
            o |= {"metrics": metrics, "rngs": rngs, "x": x, "loss": x.sum()}
            for name in self.actions:
                ACTIONS[name][1](o)
            logs = {name: LOGS[name](o) for name in self.logs}
            return {name: o[name] for name in self.returned}, logs

        return step

    def call(self, step, objects, x):
        """Calls the step as a program does, which continues with what it returns."""
        arguments = list(objects.values())
        if self.is_nested:
            arguments[:2] = tuple(arguments[:2]), None
        returned, logs = step(*arguments, x)
        are_own = all(returned[name] is objects[name] for name in returned)
        objects.update(returned)
        return logs, are_own


def contents(tree):
    """Returns the structure and the numbers of a tree, without worker axes."""

    def numbers(x):
        is_key = jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
        return np.array(jax.random.key_data(x) if is_key else x).ravel()

    leaves, structure = jax.tree.flatten(tree)
    return structure, [numbers(x) for x in leaves]


def are_equal(first, second):
    return first[0] == second[0] and all(
        x.dtype == y.dtype and np.allclose(x, y, rtol=1e-4, atol=1e-5)
        for x, y in zip(first[1], second[1], strict=True)
    )


def copied(tree):
    return jax.tree.map(jnp.copy, tree)


def history(step, function, objects, x):
    """Yields, after each call, the contents of the logs and of each object."""
    for _ in range(NUM_CALLS):
        logs, are_own = step.call(function, objects, x)
        yield {k: contents(v) for k, v in (objects | {"logs": logs}).items()}, are_own


def history_of_a_worker(step):
    options = {}
    workers = dj.Workers(1, jax.devices()[:1])
    objects = {name: workers.replicate(x) for name, x in initial_objects().items()}
    if step.shares_rngs:
        objects["rngs"] = jax.device_put(
            copied(initial_objects()["rngs"]), workers.replicated
        )
        options["shared_argnames"] = "rngs"
    function = workers.spmd(step.function(), step.donated, **options)
    return history(step, function, objects, X[None])


def differences(found, expected):
    return {name for name in expected if not are_equal(found[name], expected[name])}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(NUM_STEPS))
def test_random_step(seed):
    step = Step.draw(seed)
    jitted = nnx.jit(step.function(), donate_argnums=step.donated)
    objects = {name: copied(x) for name, x in initial_objects().items()}
    expected = [state for state, _ in history(step, jitted, objects, X)]

    for (found, are_own), state in zip(
        history_of_a_worker(step), expected, strict=True
    ):
        assert not differences(found, state), step
        assert are_own, step
