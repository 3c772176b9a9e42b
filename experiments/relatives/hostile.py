"""Training with hostile workers, which flip the signs of their models in every step.

D-PSGD averages whatever the neighbors send. Clipped gossip limits how far any of them
moves a worker, and trimmed gossip leaves out extreme values. The workers are on a
torus, where no correct worker has more than one hostile neighbor, unless there are
many. Their data differ.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import optax

import decentral_jax as dj
from experiments import report, settings
from experiments.catalog import Entry
from experiments.errors import UsageError, from_options
from experiments.training import results, resuming


@dataclasses.dataclass
class Hostile(settings.ComparisonOptions):
    """Compares D-PSGD with robust gossip when some workers send wrong models."""

    hostile: tuple[int, ...] = (0, 2)
    """Numbers of hostile workers."""
    radii: tuple[float, ...] = (0.03, 0.1, 0.3)
    """Largest distances by which one neighbor's model counts in clipped gossip."""
    shuffled: float = 25.0
    """Percentage of the label-sorted examples to shuffle."""
    workers: int = 16
    """Number of workers on the torus, a square of at least 9."""
    iterations: int = 2000
    """Number of gradients per worker."""
    rates: tuple[float, ...] = (0.05, 0.1, 0.2, 0.4)
    """Learning rates to tune over; results show the best rate of each algorithm."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_positive(self, "radii")
        side = round(self.workers**0.5)
        if side < 3 or side**2 != self.workers:
            raise UsageError(
                f"workers={self.workers} must be a square of at least 9, such as 16."
            )
        inside = [0 <= hostile <= self.workers // 2 for hostile in self.hostile]
        if not inside or not all(inside):
            raise UsageError(
                f"hostile={self.hostile} must be at least 0 and at most half of "
                f"workers={self.workers}."
            )


def run(options: Hostile, output: report.Output) -> dict[int, list[results.Result]]:
    """Prints a table per number of hostile workers, and writes `hostile.csv`.

    Returns:
      The results for each number of hostile workers.
    """
    setting = options.setting(options.shuffled)
    side = round(options.workers**0.5)
    with from_options():
        torus = dj.topology.torus(side, side)
    exchanges = {"D-PSGD": dj.gossip(torus, order="adapt_then_combine")}
    for radius in options.radii:
        clipped = dj.clipped_gossip(torus, radius=radius)
        exchanges[f"clipped gossip, {radius:g}"] = clipped
    exchanges["trimmed gossip"] = dj.trimmed_gossip(torus)
    memory = resuming.memory(options)
    found, rows = {}, []
    for hostile in options.hostile:
        chosen = spaced(hostile, options.workers)
        entries = {
            name: Entry(_algorithm(exchange, chosen))
            for name, exchange in exchanges.items()
        }
        title = f"{hostile} of {options.workers} hostile"
        found[hostile] = results.run_all(
            entries, setting._replace(hostile=chosen), output.progress, title, memory
        )
        table = report.comparison(found[hostile], f"{title}, {options.dataset}")
        output.table(f"hostile_{hostile}", table)
        rows += results.rows(found[hostile], hostile=hostile)
    cells = {f"{hostile} hostile": of_these for hostile, of_these in found.items()}
    title = f"{options.dataset}, {options.workers} workers on a torus"
    output.table("summary", report.summary(cells, title))
    output.csv("hostile", rows)
    output.html("hostile")
    return found


def spaced(count: int, workers: int) -> tuple[int, ...]:
    """Returns the numbers of different workers, far apart on a torus."""
    stride = workers // max(count, 1) + 1
    # Without a common divisor, no worker is chosen twice.
    while math.gcd(stride, workers) > 1:
        stride += 1
    return tuple(i * stride % workers for i in range(count))


def _algorithm(
    exchange: optax.GradientTransformation, hostile: Sequence[int]
) -> Callable[..., optax.GradientTransformation]:
    """Returns a function from a learning rate to SGD with an attack and an exchange."""
    return lambda rate: optax.chain(optax.sgd(rate), flip_signs(hostile), exchange)


def flip_signs(hostile: Sequence[int]) -> optax.GradientTransformation:
    """Constructs an attack: the models of some workers get the opposite signs."""

    def update(updates, params):
        flips = jnp.isin(dj.worker_index(), jnp.array(hostile, jnp.int32))
        return jax.tree.map(
            lambda u, x: jnp.where(flips, -2 * x - u, u), updates, params
        )

    return optax.stateless(update)
