"""BEER's experiment: compressed communication on a9a, sorted by label.

Ten workers on a ring train logistic regression with a nonconvex regularizer,
`f(w) = mean log(1 + exp(-y x w)) + alpha sum_k w_k^2 / (1 + w_k^2)`. Nine of them have
examples of a single class. Zhao et al., NeurIPS 2022, Section 5.1, compare gradient
norms: plain compressed gossip (CHOCO-SGD) stops improving early, and BEER does not.
"""

import dataclasses
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from experiments import report
from experiments.data import tabular
from experiments.errors import UsageError, from_options
from experiments.html_report import Chart, Series
from experiments.settings import RunOptions, check_at_least, check_positive
from experiments.training import resuming
from experiments.training.results import lowest

REGULARIZER = 0.05  # alpha


@dataclasses.dataclass
class Beer(RunOptions):
    """Compares BEER with CHOCO-SGD, D-PSGD, and D2 on a9a, sorted by label."""

    data_dir: Path | None = None
    """Folder with the files a9a and a9a.t, or with a subfolder libsvm."""
    workers: int = 10
    """Number of workers on the ring."""
    iterations: int = 2000
    """Number of gradients per worker."""
    batch_size: int = 100
    """Number of examples per gradient."""
    bits: int = 5
    """Bits per entry that compressed algorithms send."""
    consensus_rate: float = 0.7
    """Step size of compressed algorithms toward the neighbors."""
    rates: tuple[float, ...] = (0.005, 0.01, 0.02, 0.05, 0.1)
    """Learning rates; the paper uses 0.1."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_at_least(self, 1, "workers", "iterations", "batch_size", "bits")
        check_positive(self, "rates", "consensus_rate")
        if self.data_dir is None:
            raise UsageError("data_dir must name the folder with the files of a9a.")


class _Data(NamedTuple):
    """The examples, scaled such that the Hessian of the mean loss is at most 1."""

    x: jax.Array  # shape=[n, m, 124]: the last feature is constant
    y: jax.Array  # shape=[n, m], values 0 and 1
    x_test: jax.Array  # shape=[M, 124]
    y_test: jax.Array  # shape=[M]


def run(options: Beer, output: report.Output) -> dict[str, dict[str, np.ndarray]]:
    """Prints a table, and writes `beer.csv`.

    Returns:
      The squared gradient norms and accuracies of each algorithm, `[rates, seeds]`.
    """
    with from_options():
        ring = dj.topology.ring(options.workers).lazy(0.75)
        sent = dj.compression.quantize(options.bits)
    compressed = {"compressor": sent, "consensus_rate": options.consensus_rate}
    algorithms = {
        "D-PSGD": lambda rate: dj.d_psgd(rate, ring),
        "D2": lambda rate: dj.d2(rate, ring),
        "CHOCO-SGD": lambda rate: dj.choco_sgd(rate, ring, **compressed),
        "BEER": lambda rate: dj.beer(rate, ring, **compressed),
    }
    data, memory = _load(options), resuming.memory(options)
    found = {
        name: memory.recall(name, lambda make=make: _train(make, options, data))
        for name, make in algorithms.items()
    }
    rows, lines = [], []
    for name, results in found.items():
        norms, accuracy = results["gradient"], results["accuracy"]
        mean = np.exp(np.log(norms).mean(1))
        best = lowest(mean)
        costs = dj.communication_costs(
            algorithms[name](0.1),
            jax.ShapeDtypeStruct(data.x.shape[2:], np.float32),
            axis_sizes={"workers": options.workers},
        )
        lines.append(
            (
                name,
                f"{mean[best]:.1e}",
                f"{norms[best].min():.1e} to {norms[best].max():.1e}",
                report.spread(100 * accuracy[best], 2),
                report.short(costs.bytes_per_step * options.iterations / 1e6),
                report.rate(options.rates, best),
            )
        )
        rows += [
            {
                "algorithm": name,
                "rate": rate,
                "seed": seed,
                "squared_gradient_norm": norms[i, seed],
                "test_accuracy": accuracy[i, seed],
            }
            for i, rate in enumerate(options.rates)
            for seed in range(options.seeds)
        ]
    title = f"a9a, sorted by label, after {options.iterations} iterations"
    columns = ("algorithm", "squared gradient norm", "lowest to highest seed")
    columns += ("test accuracy %", "MB sent", "best rate")
    output.table("beer", report.Table(title, columns, lines))
    output.csv("beer", rows)
    series = [
        Series(
            name,
            {"learning rate": options.rates},
            {"squared gradient norm": results["gradient"].T},
        )
        for name, results in found.items()
    ]
    axes = "learning rate", "squared gradient norm"
    output.chart(Chart(title, series, axes))
    output.html("beer")
    return found


def _load(options: Beer) -> _Data:
    """Sorts the examples by label, and gives each worker a part of the same size."""
    assert options.data_dir is not None
    table = tabular.load_a9a(options.data_dir)

    def with_constant(x):
        return np.concatenate([x, np.ones((len(x), 1), x.dtype)], axis=1)

    x, x_test = with_constant(table.x_train), with_constant(table.x_test)
    # The Hessian of the logistic loss is at most X^T X / (4 N).
    norm = np.linalg.norm(x, 2) / (2 * np.sqrt(len(x)))
    order = np.argsort(table.y_train, kind="stable")
    size = len(x) // options.workers
    order = order[: size * options.workers].reshape(options.workers, size)
    parts = (x / norm)[order], table.y_train[order], x_test / norm, table.y_test
    return _Data(*map(jnp.asarray, parts))


def _loss(w: jax.Array, x: jax.Array, y: jax.Array) -> jax.Array:
    """Returns the mean logistic loss of some examples, plus the regularizer."""
    losses = optax.sigmoid_binary_cross_entropy(x @ w, y)
    return losses.mean() + REGULARIZER * jnp.sum(w**2 / (1 + w**2))


def _train(make, options: Beer, data: _Data) -> dict[str, np.ndarray]:
    """Trains with every rate and seed; measures the mean of the workers' models."""

    def run(rate, seed):
        tx = make(rate)

        def worker(x, y):
            key = jax.random.fold_in(jax.random.key(seed), dj.worker_index())

            def iteration(carry, t):
                w, state = carry
                chosen = jax.random.randint(
                    jax.random.fold_in(key, t), (options.batch_size,), 0, len(y)
                )
                gradient = jax.grad(_loss)(w, x[chosen], y[chosen])
                updates, state = tx.update(gradient, state, w)
                return (optax.apply_updates(w, updates), state), None

            w = jnp.zeros(x.shape[1])
            steps = jnp.arange(options.iterations)
            (w, _), _ = lax.scan(iteration, (w, tx.init(w)), steps)
            return w

        models: Any = jax.vmap(worker, axis_name="workers")(data.x, data.y)
        w = models.mean(0)
        everything = data.x.reshape(-1, len(w)), data.y.ravel()
        gradient = jax.grad(_loss)(w, *everything)
        correct = (data.x_test @ w > 0) == (data.y_test > 0)
        return {"gradient": jnp.sum(gradient**2), "accuracy": correct.mean()}

    over_seeds = jax.vmap(run, in_axes=(None, 0))
    # One rate at a time, which bounds the memory.
    rates = jnp.asarray(options.rates, jnp.float32)
    seeds = jnp.arange(options.seeds)
    found = jax.jit(lambda rates: lax.map(lambda r: over_seeds(r, seeds), rates))(rates)
    return {name: np.asarray(values) for name, values in found.items()}
