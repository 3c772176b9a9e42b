"""Compares algorithms with the programs that their authors published.

`python -m benchmarks.correctness.programs FOLDER` runs both sides on the same gradients
in float64, and prints the largest difference between the parameters of any worker after
any of 40 steps. FOLDER contains clones of the repositories to compare with.

Needs the clones, and an interpreter (--torch-python) with PyTorch, colorlog, cvxpy,
matplotlib, networkx, pandas, scikit-learn, and scipy.
"""

import functools
import subprocess
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from benchmarks.correctness import problem
from experiments.errors import UsageError
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients

RING = dj.topology.from_matrix(problem.MIXING)
LARGEST = dj.compression.top_k(k=problem.KEPT)
SGD = optax.chain(
    optax.add_decayed_weights(problem.WEIGHT_DECAY),
    optax.sgd(problem.RATE, momentum=problem.MOMENTUM),
)
HEAVY_BALL = optax.sgd(problem.RATE, momentum=problem.MOMENTUM)

# Repository -> name of the row -> algorithm. `authors.py` has the same rows.
DEF = functools.partial(dj.detached_sgd, SGD, LARGEST, variant="DEF")
EVALUATED = "detached_sgd, DEF's model"

PROGRAMS = {
    "anxuthu/DEF": {
        "all_reduce_sgd": dj.all_reduce_sgd(SGD),
        "ef_sgd": dj.ef_sgd(SGD, LARGEST),
        "ef_sgd, period": dj.ef_sgd(SGD, LARGEST, period=problem.PERIOD),
        "detached_sgd": DEF(detach=problem.DETACH),
        "detached_sgd, period": DEF(detach=problem.DETACH, period=problem.PERIOD),
        "detached_sgd, step-ahead": DEF(detach=1.0),
        EVALUATED: DEF(detach=problem.DETACH),
        "cser": dj.cser(SGD, LARGEST, period=problem.PERIOD),
    },
    "epfml/quasi-global-momentum": {
        "d_psgd, adapt-then-combine": dj.d_psgd(
            problem.RATE, RING, order="adapt_then_combine"
        ),
        "d2": dj.d2(problem.RATE, RING),
        "qg_dsgdm": dj.qg_dsgdm(problem.RATE, RING, momentum=problem.MOMENTUM),
        "slowmo": dj.slowmo(HEAVY_BALL, period=problem.PERIOD, slow_momentum=0.5),
    },
    "epfml/powersgd": {"powersgd": dj.powersgd(HEAVY_BALL, rank=1)},
    "RPI-OPT/APAM": {
        "amsgrad": dj.amsgrad(problem.RATE, b2=0.99, weight_decay=problem.WEIGHT_DECAY)
    },
    "GarlGuo/CD-GraB": {"d_grab": dj.d_grab(problem.EXAMPLES, problem.WORKERS)},
    "microsoft/khsgd": {
        "kernel_halving": dj.kernel_halving(problem.EXAMPLES, 1, epochs=problem.EPOCHS)
    },
    "liboyue/Network-Distributed-Algorithm": {
        "d_psgd": dj.d_psgd(problem.RATE, RING),
        "dsgt": dj.dsgt(problem.RATE, RING),
        "d2, combine-then-adapt": dj.d2(problem.RATE, RING, order="combine_then_adapt"),
        "choco_sgd": dj.choco_sgd(
            problem.RATE, RING, LARGEST, consensus_rate=problem.CONSENSUS_RATE
        ),
    },
    "liboyue/beer": {
        "beer": dj.beer(
            problem.RATE, RING, LARGEST, consensus_rate=problem.CONSENSUS_RATE
        )
    },
    "wenzhifang/MTGC": {
        "mtgc": dj.mtgc(
            problem.RATE,
            tau=problem.PERIOD,
            q=problem.HUB_PERIOD,
            worker_axis="workers",
        )
    },
}

# Number of workers whose orders are compared, instead of parameters.
ORDERS = {"d_grab": problem.WORKERS, "kernel_halving": 1}


def main() -> None:
    """Runs both sides and prints the table."""
    parser = command.parser(__doc__)
    parser.add_argument("folder", type=Path, help="folder with the clones")
    parser.add_argument("--torch-python", default=sys.executable)
    options = parser.parse_args()
    names = [repository.partition("/")[2] for repository in PROGRAMS]
    if not any((options.folder / name).is_dir() for name in names):
        raise UsageError(f"{options.folder} contains no clone of {', '.join(names)}")
    jax.config.update("jax_enable_x64", True)
    theirs = _theirs(options.folder, options.torch_python)

    def difference(repository: str, name: str) -> str:
        if not (options.folder / repository.partition("/")[2]).is_dir():
            return "no clone"
        tx = PROGRAMS[repository][name]
        ours = _orders(tx, name)[1:] if name in ORDERS else _train(tx, name)
        return f"{np.abs(ours - theirs[name]).max():.0e}"

    print_table(
        "Difference from the authors' programs in float64",
        ["algorithm", "program", "largest difference"],
        (
            [f"`{name}`", repository, difference(repository, name)]
            for repository, algorithms in PROGRAMS.items()
            for name in algorithms
        ),
    )


def _theirs(folder, python):
    """Returns what the authors' programs compute, by row."""
    factor = dj.compression.low_rank(1).start(jnp.zeros(problem.SHAPE))
    start = _orders(PROGRAMS["GarlGuo/CD-GraB"]["d_grab"], "d_grab")[0]
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch, "values.npz")
        values = {"powersgd": np.asarray(factor), "d_grab": start}
        np.savez(file, **values, kernel_halving=_uniform())
        program = [python, "-m", "benchmarks.correctness.authors", folder, file]
        subprocess.run(program, check=True)
        with np.load(file) as values:
            return dict(values)


def _train(tx, name):
    """Returns the parameters of all workers after each step, `[steps, workers, size]`.

    The row `EVALUATED` compares the model that DEF evaluates, and that of `mtgc` the
    models after each average of all workers.
    """

    def worker(curvature, optimum, noise):
        def step(carry, noise):
            x, state = carry
            gradient = curvature * (x.ravel() - optimum) + noise
            x, state = apply_gradients(tx, (x, state), gradient.reshape(x.shape))
            model = dj.eval_params(state, x) if name == EVALUATED else x
            return (x, state), model.ravel()

        x = jnp.zeros(problem.SHAPE)
        return lax.scan(step, (x, tx.init(x)), noise)[1]

    run = jax.vmap(worker, in_axes=(0, 0, 1), out_axes=1, axis_name="workers")
    losses = problem.CURVATURES, problem.OPTIMA, problem.NOISE[: problem.STEPS]
    if name != "mtgc":
        return run(*losses)
    run = jax.vmap(run, in_axes=(0, 0, 1), out_axes=1, axis_name="hub")
    path = run(
        *(x.reshape(*x.shape[:-2], problem.HUBS, -1, problem.SIZE) for x in losses)
    )
    every = problem.PERIOD * problem.HUB_PERIOD
    return path[every - 1 :: every].reshape(-1, problem.WORKERS, problem.SIZE)


def _uniform():
    """Returns the random numbers of kernel halving, `[epochs, pairs]`."""

    def of_pair(epoch, number):
        key = jax.random.fold_in(jax.random.key(0), epoch)
        return jax.random.uniform(jax.random.fold_in(key, number), minval=-1.0)

    pairs = 1 + jnp.arange(problem.EXAMPLES // 2)
    of_epoch = jax.vmap(of_pair, (None, 0))
    return jax.vmap(of_epoch, (0, None))(jnp.arange(problem.EPOCHS), pairs)


def _orders(tx, name):
    """Returns the orders at first and after each epoch, `[epochs + 1, workers, n]`."""

    def worker(gradients):
        def step(state, gradients):
            chosen = dj.next_examples(state, 2)
            return tx.update(gradients[chosen], state)[1], None

        def epoch(state, gradients):
            batches = problem.EXAMPLES // 2
            state, _ = lax.scan(lambda s, _: step(s, gradients), state, length=batches)
            return state, state.order

        state = tx.init(jnp.zeros(problem.SIZE))
        return jnp.concatenate(
            [state.order[None], lax.scan(epoch, state, gradients)[1]]
        )

    run = jax.vmap(worker, in_axes=1, out_axes=1, axis_name="workers")
    return np.asarray(run(problem.EXAMPLE_GRADIENTS[:, : ORDERS[name]]))


if __name__ == "__main__":
    command.run(main)
