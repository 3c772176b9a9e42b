"""The central claim of DeTAG's paper (Lu & De Sa, JMLR 2023).

On the hardest non-convex problem, the iterations to a fixed gradient norm are at least
the sum of two terms. The noise term depends on the total batch size, but not on the
graph. The communication term grows like the diameter of the graph, and for gossip like
`gap^(-1/2)`. The claim is that DeFacto attains the first bound, that DeTAG attains the
second up to a logarithm, and that the guarantees of D-PSGD, D2, and DSGT fall short.

Two families of graphs have the same spectral gaps:

- Longer paths, whose diameter grows like `gap^(-1/2)`. The workers share a fixed data
  set and a fixed total batch, so the objective and the noise term stay the same.
- Lazier paths: the shortest path, with less and less weight on its edges. Data and
  diameter stay the same, so DeFacto, which ignores weights, does not slow down.
"""

import dataclasses
import math
from collections.abc import Sequence

import numpy as np

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import catalog, report
from experiments.errors import UsageError
from experiments.papers.detag.spectral_gap import counting, problem, summary, tuning
from experiments.settings import RunOptions, check_at_least, check_positive
from experiments.training import resuming

ALGORITHMS = ("D-PSGD", "D2", "DSGT", "DeTAG", "DeFacto")
# From 2^-11 to 4, in steps of a factor sqrt(2).
RATES = tuple(float(f"{2 ** (exponent / 2):.2g}") for exponent in range(-22, 5))


@dataclasses.dataclass
class SpectralGap(RunOptions):
    """Fits how the iterations to a fixed gradient norm grow as the gap shrinks."""

    workers: tuple[int, ...] = (5, 10, 20, 40)
    """Lengths of the paths; each must divide 1440 and the total batch size."""
    total_batch_size: int = 320
    """Number of examples per iteration, of all workers together."""
    targets: tuple[float, ...] = (0.1, 0.03, 0.01)
    """Gradient norms to reach. The lower the target, the more the noise matters."""
    iterations: int = 40_000
    """Number of iterations after which a run counts as not arriving."""
    rates: tuple[float, ...] = RATES
    """Learning rates to tune over, for each algorithm, graph, and target."""
    rounds: tuple[int, ...] = (1, 2, 4, 8, 16, 32, 64)
    """DeTAG's rounds per phase to tune over."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_at_least(self, 1, "total_batch_size", "iterations")
        check_positive(self, "targets", "rates", "rounds")
        for name in ("workers", "targets", "rates", "rounds"):
            values = getattr(self, name)
            if len(set(values)) < len(values) or not np.isfinite(values).all():
                raise UsageError(f"{name} must be finite and distinct, got {values}.")
        if len(self.workers) < 2 or min(self.workers) < 2:
            raise UsageError(
                "workers must be two or more lengths of at least 2, got "
                f"{self.workers}."
            )
        for length in self.workers:
            if problem.NUM_EXAMPLES % length or self.total_batch_size % length:
                raise UsageError(
                    f"workers must divide both the {problem.NUM_EXAMPLES} examples and "
                    f"total_batch_size={self.total_batch_size}, got {length}."
                )


def run(options: SpectralGap, output: report.Output) -> summary.Study:
    """Prints tables, and writes them with `spectral_gap.png` and `spectral_gap.csv`."""
    families = graph_families(options.workers)
    paths = families["longer paths"]
    # Both families begin with the same graph, which is trained only once.
    graphs = list(dict.fromkeys(g for family in families.values() for g in family))
    tuned = {}
    with output.progress.bar("tuning", len(graphs) * len(ALGORITHMS)) as bar:
        all_reduce = _tune(options, summary.ALL_REDUCE, paths[0])
        for graph in graphs:
            for name in ALGORITHMS:
                tuned[graph, name] = _tune(options, name, graph)
                bar.advance()
    curves = {
        family: {
            name: {t: [tuned[g, name][t] for g in members] for t in options.targets}
            for name in ALGORITHMS
        }
        for family, members in families.items()
    }
    study = summary.Study(
        gaps=[path.spectral_gap for path in paths],
        targets=options.targets,
        rates=options.rates,
        rounds=options.rounds,
        limit=options.iterations,
        curves=curves,
        all_reduce=all_reduce,
    )
    caption = _caption(options)
    for target in options.targets:
        table = summary.iterations_table(study, target, caption)
        output.table(f"iterations_{target:g}", table)
    output.table("slopes", summary.slopes_table(study, caption))
    output.csv("spectral_gap", summary.rows(study))
    output.figure("spectral_gap", summary.figure(study))
    return study


def graph_families(lengths: Sequence[int]) -> dict[str, list[dj.topology.Topology]]:
    """Returns two families of graphs with the same, decreasing spectral gaps."""
    # Each edge has the weight 1/4, as in the paper's rings.
    paths = [dj.topology.path(length).lazy(0.75) for length in sorted(lengths)]
    shortest = paths[0]
    lazier = [
        shortest.lazy(path.spectral_gap / shortest.spectral_gap) for path in paths[1:]
    ]
    return {"longer paths": paths, "lazier paths": [shortest, *lazier]}


def _algorithm(
    name: str, graph: dj.topology.Topology, rounds: int | None
) -> counting.Make:
    if name == summary.ALL_REDUCE:
        return dj.all_reduce_sgd
    if name == "DeFacto":
        return lambda rate: dj.defacto(rate, graph)
    return catalog.decentralized(graph, rounds or 1)[name].make


def _tune(
    options: SpectralGap, name: str, graph: dj.topology.Topology
) -> dict[float, tuning.Tuned]:
    """Returns the best setting of an algorithm on a graph, by target."""
    examples = problem.load(graph.num_workers)
    memory = resuming.memory(options)

    def count(rounds: int | None, limit: int) -> np.ndarray:
        def compute() -> dict[str, np.ndarray]:
            norms = counting.gradient_norms(
                _algorithm(name, graph, rounds),
                examples,
                rates=options.rates,
                seeds=options.seeds,
                batch_size=options.total_batch_size // graph.num_workers,
                limit=limit,
            )
            return {"iterations": counting.arrivals(norms, options.targets)}

        part = f"{name}, {graph.num_workers} workers, gap {graph.spectral_gap:g}"
        return memory.recall(f"{part}, rounds {rounds}", compute)["iterations"]

    rounds_grid = [None]
    if name == "DeTAG":
        # Rounds near gap^(-1/2) come first, so that the others can be cut short.
        root = math.sqrt(graph.spectral_gap)
        rounds_grid = sorted(options.rounds, key=lambda r: abs(math.log(r * root)))
    best = tuning.tune(count, options.rates, rounds_grid, options.iterations)
    return dict(zip(options.targets, best, strict=True))


def _caption(options: SpectralGap) -> str:
    """Describes the problem, the graphs, and the tuning."""
    lengths = ", ".join(map(str, sorted(options.workers)))
    rounds = ", ".join(map(str, sorted(options.rounds)))
    return (
        "The model is a logistic regression that decides whether an image shows a "
        "digit below 5. The loss includes the non-convex penalty "
        f"{problem.PENALTY:g} Σ x²/(1 + x²) on the parameters x. The data are "
        f"{problem.NUM_EXAMPLES:,} of scikit-learn's images of digits, reduced to 4x4 "
        "pixels. The images are sorted by label before they are divided among the "
        f"workers. All workers together draw {options.total_batch_size} examples per "
        "iteration. In one iteration, each worker computes one gradient, and takes "
        "part in at most one round of communication. We measure the norm of the "
        "gradient on all data, at the mean of the workers' models. The interval "
        f"between two measurements is about {counting.RESOLUTION:.0%} of the "
        "iterations so far, but at least 1 and at most "
        f"{counting.MAX_STRIDE} iterations. The longer paths have these numbers "
        f"of workers: {lengths}. On these paths, a worker gives each neighbor's model "
        f"a weight of 1/4. The lazier paths all have {min(options.workers)} workers. "
        "On them, we lower this weight until the gaps equal those of the longer "
        "paths. For each graph and target, we try "
        f"{counted(len(options.rates), 'constant learning rate')} from "
        f"{min(options.rates):g} to {max(options.rates):g}. For DeTAG, we combine each "
        f"rate with these values of `rounds`: {rounds}. We run each rate or "
        f"combination with {counted(options.seeds, 'seed')}, and keep the one that "
        "needs the fewest iterations to bring all seeds to the target."
    )
