"""Language models over slow links: how many bytes a given loss needs.

Eight workers train a small transformer on different parts of a text. All methods take
the same number of steps with batches of the same size, and differ in what the workers
exchange. The measure is the loss of the averaged model on the test text. The methods
are those of low-communication training of large models, with AdamW or Muon as the local
optimizer.
"""

import dataclasses
from pathlib import Path
from typing import Literal

import numpy as np
import optax

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import catalog, figures, report, settings
from experiments.catalog import Entry
from experiments.data import images, text
from experiments.errors import UsageError, renamed
from experiments.training import models, optimizers, results, resuming
from experiments.training.loop import Setting

REFERENCE = "DiLoCo"  # the method with which the table compares bytes and losses

# The outer steps. In runs of 500 steps with a period of 10, DiLoCo and MuLoCo had the
# lowest loss at a momentum of 0.6, of 0, 0.3, 0.6, and 0.9. Of 0.7 and 1, this rate was
# the better one with AdamW, and 1 with Muon.
OUTER_RATE, OUTER_MOMENTUM = 0.7, 0.6


@dataclasses.dataclass
class Language(settings.RunOptions):
    """Compares methods that train language models with little communication."""

    text: Literal["python", "shakespeare", "wikitext2"] = "python"
    """Text; all but "python" are read from --data-dir."""
    data_dir: Path | None = None
    """Folder with the files of the text."""
    vocabulary: int = 500
    """Number of different tokens: words, or characters of "shakespeare"."""
    context: int = 64
    """Number of tokens per example."""
    width: int = 64
    """Width of the transformer, which has two layers; a multiple of its 4 heads."""
    workers: int = 8
    """Number of workers."""
    batch_size: int = 4
    """Number of examples per worker per iteration."""
    iterations: int = 500
    """Number of steps of each worker."""
    evaluations: int = 10
    """Number of points on each curve; must divide the iterations."""
    measured: int = 256
    """Number of examples of which the losses are measured."""
    period: int = 10
    """Number of steps between exchanges of DiLoCo and of its relatives."""
    algorithms: tuple[str, ...] = ()
    """Names of the algorithms to run, as in the table; all if not given."""
    rates: tuple[float, ...] = (0.005, 0.01, 0.02, 0.04)
    """Learning rates to tune over with the first seed; all seeds use the best one."""
    network: settings.Network = dataclasses.field(
        default_factory=lambda: settings.Network(slow=1.0, bandwidth_mbit=100.0)
    )
    """Machines and links that determine the simulated seconds."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_at_least(
            self, 1, "context", "workers", "batch_size", "iterations", "evaluations"
        )
        settings.check_at_least(self, 1, "measured", "period")
        settings.check_evaluations(self)
        settings.check_positive(self, "rates", "width")
        if self.width % models.Transformer.heads:
            raise UsageError(
                f"width={self.width} must be a multiple of the number of attention "
                f"heads, {models.Transformer.heads}."
            )
        self.network.check()

    def setting(self) -> Setting:
        """Loads the text, and divides the training text among the workers in order."""
        with renamed(name="text", length="context"):
            found = text.load_text(self.text, self.data_dir, self.vocabulary)
            x, y = text.segments(found.tokens_train, self.context)
            x_test, y_test = text.segments(found.tokens_test, self.context)
        each = len(x) // self.workers
        # Measure on examples from all parts of both texts.
        rng = np.random.default_rng(0)
        order = rng.permutation(each * self.workers)
        of_test = rng.permutation(len(x_test))[: self.measured]
        return Setting(
            dataset=images.Dataset(
                x[order],
                y[order],
                x_test[of_test],
                y_test[of_test],
                found.vocabulary,
            ),
            parts=np.argsort(order).reshape(self.workers, each),
            model=models.Transformer(found.vocabulary, self.width),
            batch_size=self.batch_size,
            iterations=self.iterations,
            evaluations=self.evaluations,
            rates=tuple(self.rates),
            seeds=tuple(range(self.seeds)),
            sequential=True,
            measured=self.measured,
        )


def entries(workers: int, iterations: int, period: int) -> dict[str, Entry]:
    """Returns the methods by name.

    Args:
      workers: Number of workers.
      iterations: Number of steps, over which the learning rate rises and falls.
      period: Number of steps between exchanges.
    """
    warmup = max(1, iterations // 10)
    shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, warmup, iterations, 0.1)

    def adamw(rate):
        return optimizers.adamw(lambda step: rate * shape(step))

    def muon(rate):
        return optimizers.muon(lambda step: rate * shape(step))

    def diloco(optimizer, rate=OUTER_RATE, momentum=OUTER_MOMENTUM, **options):
        outer = optax.sgd(rate, momentum=momentum, nesterov=True)
        return dj.diloco(optimizer, period=period, outer=outer, **options)

    compression = dj.compression
    four_bits = dj.error_feedback(compression.quantize(4))
    sparse = dj.error_feedback(compression.chunked_top_k(64, bits=2), feedback=0.95)
    one_bit = dj.error_feedback(
        compression.bidirectional(compression.sign()), feedback=0.95
    )
    pairs = dj.topology.random_matching(workers)
    one_peer = dj.topology.one_peer_exponential(workers)
    parts = min(2, period)
    delay = min(2, period // parts - 1)
    makers = {
        "all-reduce AdamW": lambda rate: dj.all_reduce_sgd(adamw(rate)),
        "all-reduce Muon": lambda rate: dj.all_reduce_sgd(muon(rate)),
        REFERENCE: lambda rate: diloco(adamw(rate)),
        "Streaming DiLoCo": lambda rate: diloco(
            adamw(rate),
            fragments=parts,
            delay=delay,
            exchange=four_bits,
        ),
        # Error feedback takes the place of the outer momentum.
        "SparseLoCo": lambda rate: diloco(adamw(rate), 1.0, 0.0, exchange=sparse),
        "MuLoCo": lambda rate: diloco(muon(rate), 1.0),
        "sparse MuLoCo": lambda rate: diloco(muon(rate), 1.0, exchange=sparse),
        "1-bit MuLoCo": lambda rate: diloco(muon(rate), 1.0, exchange=one_bit),
        "NoLoCo": lambda rate: diloco(adamw(rate), topology=pairs),
        "SPARTA": lambda rate: dj.sparta(adamw(rate)),
        "DeMo": lambda rate: dj.demo(lambda step: rate * shape(step), weight_decay=0.1),
        "DEF-A": lambda rate: dj.detached_sgd(
            adamw(rate), compression.random_block(64), variant="DEF-A"
        ),
        "D-PSGD one-peer": lambda rate: dj.d_psgd(adamw(rate), one_peer),
    }
    delays = {"Streaming DiLoCo": delay}
    return {
        name: Entry(make, delay=delays.get(name, 0)) for name, make in makers.items()
    }


def run(options: Language, output: report.Output) -> None:
    """Trains, prints the table, and writes it, the numbers, and the figure."""
    setting = options.setting()
    known = entries(options.workers, options.iterations, options.period)
    chosen = catalog.select(known, options.algorithms)
    memory = resuming.memory(options)

    def train(entries, setting, title):
        return results.run_all(
            entries, setting, output.progress, title, memory, options.network
        )

    tuned = train(chosen, setting._replace(seeds=setting.seeds[:1]), "tuning")
    found = []
    for result in tuned:
        at_best = setting._replace(rates=(result.rates[result.best],))
        found += train({result.name: chosen[result.name]}, at_best, "all seeds")
    seeds = counted(options.seeds, "seed")
    title = (
        f"{options.text}, {options.workers} workers, "
        f"{counted(options.iterations, 'step')}, period {options.period}, {seeds}"
    )
    output.table("language", _table(found, tuned, title))
    output.csv("tuning", results.rows(tuned))
    output.csv("language", results.rows(found))
    output.figure("language", figures.by_family(found, "test_loss", title))
    output.chart(figures.chart(found, title))
    output.html("language")


def _table(
    found: list[results.Result], tuned: list[results.Result], title: str
) -> report.Table:
    """Tabulates losses and bytes, also relative to those of DiLoCo, and tuned rates."""
    reference = next((each for each in found if each.name == REFERENCE), found[0])
    loss = reference.at_best("test_loss")[:, -1].mean()
    rows = []
    for result, tuning in zip(found, tuned, strict=True):
        losses = result.at_best("test_loss")[:, -1]
        fewer = reference.megabytes[-1] / result.megabytes[-1]
        rows.append(
            (
                result.name,
                report.spread(losses, 3),
                f"{100 * (losses.mean() / loss - 1):+.1f} %",
                report.short(result.megabytes[-1]),
                report.short(fewer),
                report.short(result.seconds[-1]),
                report.rate(tuning.rates, tuning.best),
            )
        )
    return report.Table(
        title,
        (
            *("algorithm", "test loss", f"over {reference.name}", "MB sent"),
            *(f"times fewer than {reference.name}", "simulated s", "best rate"),
        ),
        rows,
        [
            "Loss per token of the averaged model, in nats, as mean and standard "
            "deviation over seeds; megabytes sent by each worker."
        ],
    )
