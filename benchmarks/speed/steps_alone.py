"""Measures the cost of the steps between two exchanges, relative to plain SGD.

`python -m benchmarks.speed.steps_alone` trains an MLP with 1.0M parameters, batch
size 16, with eight workers: under `vmap` on one device, and on four fake CPU devices.
It compares plain SGD with steps of Local SGD, MLL-SGD, and DiLoCo that exchange
nothing, and with an average in every step. "Specialized" programs are compiled with
`Workers.spmd(specialize=True)`, and have no conditionals. On one device, plain SGD is
also written by hand, with `jax.jit` and `jax.vmap`.
"""

import itertools
import os

os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")


import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from benchmarks.support.timing import in_turn, stepper
from decentral_jax._core.wording import counted
from experiments.support import command
from experiments.support.tables import print_times
from experiments.support.training import cross_entropy, train_step
from experiments.training.models import MLP

NEVER = 1_000_000  # a period longer than any run


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--repeats", type=int, default=21)
    repeats = parser.parse_args().repeats
    sgd = optax.sgd(0.01)
    hubs = dj.topology.ring(4)
    variants = {
        "SGD alone": (sgd, 8),
        "Local SGD, alone": (dj.local_sgd(0.01, period=NEVER), 8),
        "MLL-SGD, alone": (
            dj.mll_sgd(0.01, hubs, tau=NEVER, q=2),
            {"hub": 4, "worker": 2},
        ),
        "DiLoCo on SGD, alone": (dj.diloco(sgd, period=NEVER), 8),
        "an average every step": (dj.local_sgd(0.01, period=1), 8),
    }
    for num_devices, length, specialize in itertools.product(
        sorted({1, min(4, jax.device_count())}), (1, 10), (False, True)
    ):
        runs = {
            name: _steps(
                tx, dj.Workers(shape, jax.devices()[:num_devices]), length, specialize
            )
            for name, (tx, shape) in variants.items()
        }
        if num_devices == 1:
            runs["by hand"] = _steps(None, dj.Workers(8, jax.devices()[:1]), length)
        times = in_turn(runs, repeats, calls=max(1, 3 // length))
        programs = "specialized" if specialize else "general"
        comparisons = [(name, "SGD alone") for name in list(variants)[1:]]
        if num_devices == 1:
            comparisons.append(("SGD alone", "by hand"))
        print_times(
            f"8 workers on {counted(num_devices, 'device')}, "
            f"{counted(length, 'step')} per call, {programs} programs",
            times,
            comparisons,
        )


def _steps(
    tx: optax.GradientTransformation | None,
    workers: dj.Workers,
    length: int,
    specialize: bool = False,
):
    """Returns a function that takes `length` steps and keeps the new state.

    If `tx` is None, the program uses neither this library nor optax.
    """
    model = MLP((784, 440), 10)
    params = model.init(jax.random.key(0), jnp.zeros((1, 784)))["params"]
    x = np.random.default_rng(0).normal(size=(*workers.shape, 16, 784))
    x = workers.shard(x.astype(np.float32))

    def loss_fn(params, x):
        return cross_entropy(model)(params, (x, jnp.zeros(16, jnp.int32)))

    def step_by_hand(carry, x):
        params, state = carry
        grads = jax.grad(loss_fn)(params, x)
        return jax.tree.map(lambda x, g: x - 0.01 * g, params, grads), state

    step = step_by_hand if tx is None else train_step(tx, loss_fn)

    def steps(carry, x):
        if length == 1:
            return step(carry, x)
        carry, _ = lax.scan(lambda c, _: (step(c, x), None), carry, length=length)
        return carry

    if tx is None:
        run = jax.jit(jax.vmap(steps), donate_argnums=0)
    else:
        run = workers.spmd(steps, donate_argnums=0, specialize=specialize)
    return stepper(run, workers.replicate((params, tx.init(params) if tx else ())), x)


if __name__ == "__main__":
    command.run(main)
