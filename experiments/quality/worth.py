"""What eight workers that send less are worth, in workers on a perfect network.

The scale is all-reduces of 1, 2, 4, and 8 workers, each with its own tuned rate, the
same batch per worker, and the same steps. The worth of a run is the number of such
workers that reach its test loss.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import optax

import decentral_jax as dj
from experiments import report, settings
from experiments.quality.data import VOCABULARY, Folders, pooled, texts
from experiments.quality.links import (
    exchange_of_sites,
    flat_rule_of_sites,
    streaming_of_sites,
)
from experiments.quality.measuring import best_rate
from experiments.quality.tasks import ALONE, TASKS, Method, Task, Variant
from experiments.quality.training import trainer
from experiments.training import optimizers, resuming
from experiments.training.models import Recurrent, Transformer, WindowMLP
from experiments.training.resuming import Memory

COUNTS = (1, 2, 4, 8)
# The share by which each doubling of the workers must lower the loss. With less, the
# differences between seeds would decide the worth.
CLEAR_GAIN = 0.01

_LANGUAGE = TASKS["language"]
_SHORT_TEXTS = functools.partial(texts, ["dictionary"], 16)
LONG_TASKS = {
    "language": _LANGUAGE,
    "language-sgd": _LANGUAGE._replace(
        optimizer=optimizers.momentum_sgd, rate=0.2, brief=True
    ),
    "muon": _LANGUAGE._replace(
        model=Transformer(VOCABULARY, width=32, layers=1, heads=2),
        data=_SHORT_TEXTS,
        optimizer=optimizers.muon,
        held_out=True,
        brief=True,
    ),
    "mlp": _LANGUAGE._replace(
        model=WindowMLP(VOCABULARY),
        data=_SHORT_TEXTS,
        optimizer=optax.adam,
        rate=0.005,
        brief=True,
    ),
    "recurrent": _LANGUAGE._replace(
        model=Recurrent(VOCABULARY),
        data=_SHORT_TEXTS,
        optimizer=optimizers.adamw,
        held_out=True,
        brief=True,
    ),
}


class Contender(NamedTuple):
    """A method whose worth is measured."""

    method: Method | Variant
    workers: int = COUNTS[-1]
    is_headline: bool = False  # whether it has several seeds, and runs on all tasks
    tasks: tuple[str, ...] = ("language",)  # on which it runs otherwise
    has_rate_of_one: bool = False  # whether it keeps the rate that one worker has tuned


class Comparison(NamedTuple):
    """What `measure` compares on one task."""

    task: Task
    contenders: Mapping[str, Contender]
    rates_like: Sequence[float] | None = None


class Worths(NamedTuple):
    """The test losses of one task, one per seed."""

    rates: list[float]  # the tuned ones, for each of `COUNTS`
    scale: np.ndarray  # of the all-reduces, shape=(seeds, len(COUNTS))
    losses: dict[str, np.ndarray]  # by the names of the methods; the first seeds


def sites_with_period(link: int, num_steps: int) -> Variant:
    """Returns sites whose round takes as long as two exchanges, as is best for them."""
    exchange = exchange_of_sites(2 * link, link, num_steps)
    return Variant("sites", lambda tx: optax.chain(tx, exchange))


def streaming_sites(link: int, workers: int, num_steps: int) -> Variant:
    """Returns sites that pace themselves."""
    exchange = streaming_of_sites(link, workers, num_steps)
    return Variant("sites", lambda tx: optax.chain(tx, exchange))


def flat_sites(link: int, workers: int, num_steps: int) -> Variant:
    """Returns sites with the pace of streaming ones, and the flat rule."""
    exchange = flat_rule_of_sites(link, workers, num_steps)
    return Variant("sites", lambda tx: optax.chain(tx, exchange))


def with_less_decay(sites: Variant, workers: int) -> Variant:
    """Returns sites whose AdamW has its decay divided by the root of their number."""

    def make(tx):
        def update(updates, state, params=None):
            return tx.update(updates, state, optax.tree.scale(workers**-0.5, params))

        return sites.make(optax.GradientTransformation(tx.init, update))

    return Variant("sites", make)


def streaming_job(ratio: int, num_steps: int) -> Variant:
    """Returns `dj.send_less` with `streaming=True`."""
    options = {"ratio": ratio, "num_steps": num_steps, "streaming": True}
    return Variant("streaming", lambda tx: dj.send_less(tx, **options))


def measure(
    name: str,
    task: Task,
    contenders: Mapping[str, Contender],
    folders: Folders,
    seeds: int,
    memory: Memory,
    announce: Callable[[str], None],
    rates_like: Sequence[float] | None = None,
) -> Worths:
    """Tunes the all-reduces, and runs each contender at the rate for its workers.

    More workers than in the largest all-reduce get its rate. A brief task has one seed.
    With `rates_like`, only one worker is tuned, and the rates keep these proportions.
    """
    data = task.data(folders, task.workers)
    seeds = 1 if task.brief else seeds

    @functools.cache
    def trainer_of(label: str | int):
        if isinstance(label, str):
            method, workers, *_ = contenders[label]
            # Each worker keeps its batches, unless there are more than the task has.
            own = data if workers <= task.workers else task.data(folders, workers)
            return trainer(task._replace(workers=workers), method, own)
        # One worker with all batches computes the all-reduce's model, and sooner.
        return trainer(task, ALONE, pooled(data, label))

    @functools.cache
    def loss(label: str | int, rate: float, seed: int = 0) -> float:
        """Trains with a method, or with an all-reduce of so many workers."""
        method = label if isinstance(label, str) else f"all-reduce of {label}"
        part = f"{name}, {method}, rate {rate:g}, seed {seed}"
        announce(part)
        stored = memory.recall(part, lambda: trainer_of(label)(rate, seed)[0]._asdict())
        return float(stored["loss"])

    # Each search begins at the best rate of fewer workers, whose runs are cheaper.
    rates, rate = [], task.rate
    for count in COUNTS[:1] if rates_like else COUNTS:
        rate = best_rate(functools.partial(loss, count), rate)
        rates.append(rate)
    if rates_like:
        rates = [rate * (x / rates_like[0]) for x in rates_like]
    tuned = list(zip(COUNTS, rates, strict=True))
    scale = np.array([[loss(*run, seed) for run in tuned] for seed in range(seeds)])
    losses = {}
    for label, (_, workers, is_headline, tasks, has_rate_of_one) in contenders.items():
        if is_headline or name in tasks:
            rate = rates[COUNTS.index(workers) if workers in COUNTS else -1]
            rate = rates[0] if has_rate_of_one else rate
            own_seeds = range(seeds if is_headline else 1)
            losses[label] = np.array([loss(label, rate, seed) for seed in own_seeds])
    return Worths(rates, scale, losses)


def measure_all(
    title: str,
    comparisons: Mapping[str, Comparison],
    folders: Folders,
    options: settings.RunOptions,
    output: report.Output,
) -> None:
    """Measures each named comparison, and prints and writes the two tables."""
    # A missing or short text is found before any training.
    for task, contenders, _ in comparisons.values():
        workers = max(task.workers, *(x.workers for x in contenders.values()))
        task.data(folders, workers).batches(0, task.steps)
    memory = resuming.memory(options)
    results: dict[str, Worths] = {}
    with output.progress.bar(title, len(comparisons)) as bar:
        for name, (task, contenders, rates_like) in comparisons.items():
            results[name] = measure(
                name,
                task,
                contenders,
                folders,
                options.seeds,
                memory,
                lambda part: bar.update(part, len(results)),
                rates_like,
            )
    output.table("all_reduces", scales(results))
    output.table("worth", worths(results))


def doubling_helps(scale: np.ndarray) -> bool:
    """Returns whether each doubling of the workers clearly helps, with every seed."""
    return bool((scale[:, 1:] <= (1 - CLEAR_GAIN) * scale[:, :-1]).all())


def worth(loss: float, scale: np.ndarray) -> float:
    """Interpolates in the logarithm of the workers, given one seed's falling losses.

    Beyond the scale, it returns 0 or infinity. A run that has diverged is worth 0.
    """
    if not loss <= scale[0]:
        return 0.0
    if loss < scale[-1]:
        return math.inf
    return float(2 ** np.interp(-loss, -scale, np.log2(COUNTS[: len(scale)])))


def shown(value: float, most: int = COUNTS[-1]) -> str:
    """Formats a worth, on a scale whose largest all-reduce has `most` workers."""
    beyond = {0.0: f"below {COUNTS[0]}", math.inf: f"above {most}"}
    return beyond.get(value, f"{value:.1f}")


def _shown_worth(losses: np.ndarray, scale: np.ndarray) -> str:
    if not doubling_helps(scale):
        return "no clear scale"
    pairs = zip(losses, scale[: len(losses)], strict=True)
    worths = [worth(*pair) for pair in pairs]
    if all(0 < x < math.inf for x in worths):
        return report.spread(np.array(worths), 1)
    return ", ".join(map(shown, worths))


def scales(results: Mapping[str, Worths]) -> report.Table:
    """Tabulates the all-reduces."""

    def cells(found: Worths) -> list[str]:
        pairs = zip(found.scale.T, found.rates, strict=True)
        return [f"{report.spread(losses, 3)} ({rate:g})" for losses, rate in pairs]

    return report.Table(
        "Test loss of an all-reduce, with its learning rate in parentheses",
        ("task", "1 worker", *(f"{count} workers" for count in COUNTS[1:])),
        [(name, *cells(found)) for name, found in results.items()],
    )


def worths(results: Mapping[str, Worths]) -> report.Table:
    """Tabulates what the methods are worth."""
    rows: Sequence[tuple[str, ...]] = [
        (name, label, report.spread(losses, 3), _shown_worth(losses, found.scale))
        for name, found in results.items()
        for label, losses in found.losses.items()
    ]
    return report.Table(
        "What the workers are worth, at the rate of their all-reduce",
        ("task", "method", "test loss", "worth"),
        rows,
        [
            "Cells with ± show the mean and standard deviation over seeds. The other "
            f"results are from one seed. A run has {COUNTS[-1]} workers, unless its "
            "row has another number."
        ],
    )
