"""What eight workers that send less are worth, in workers on a perfect network.

The scale is all-reduces of 1, 2, 4, and 8 workers, each with its own tuned rate, the
same batch per worker, and the same steps. The worth of a run is the number of such
workers that reach its test loss.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import optax

import decentral_jax as dj
from experiments import report, settings
from experiments.quality.data import VOCABULARY, Folders, pooled, texts
from experiments.quality.links import (
    FRAGMENTS,
    exchange_of_sites,
    flat_rule_of_sites,
    streaming_delay,
    streaming_of_sites,
)
from experiments.quality.rates import best_rate
from experiments.quality.tasks import ALL_REDUCE, ALONE, LANGUAGE, Method, Task
from experiments.quality.training import trainer
from experiments.training import optimizers, resuming
from experiments.training.models import Recurrent, Transformer, WindowMLP
from experiments.training.resuming import Memory

COUNTS = (1, 2, 4, 8)
# The share by which each doubling of the workers must lower the loss. With less, the
# differences between seeds would decide the worth.
CLEAR_GAIN = 0.01

_SHORT_TEXTS = functools.partial(texts, 16)
LONG_TASKS = {
    "language": LANGUAGE,
    "language-sgd": LANGUAGE._replace(
        optimizer=optimizers.momentum_sgd, rate=0.2, brief=True
    ),
    "muon": LANGUAGE._replace(
        model=Transformer(VOCABULARY, width=32, layers=1, heads=2),
        data=_SHORT_TEXTS,
        optimizer=optimizers.muon,
        brief=True,
    ),
    "mlp": LANGUAGE._replace(
        model=WindowMLP(VOCABULARY),
        data=_SHORT_TEXTS,
        optimizer=optax.adam,
        rate=0.005,
        brief=True,
    ),
    "recurrent": LANGUAGE._replace(
        model=Recurrent(VOCABULARY),
        data=_SHORT_TEXTS,
        optimizer=optimizers.adamw,
        brief=True,
    ),
}


class Contender(NamedTuple):
    """A method whose worth is measured."""

    method: Method
    workers: int = COUNTS[-1]
    is_headline: bool = False  # whether it has several seeds, and runs on all tasks
    tasks: tuple[str, ...] = ("language",)  # on which it runs otherwise
    # The rate of the all-reduce of as many workers, that of one worker, or its own.
    rate: Literal["all-reduce", "one", "tuned"] = "all-reduce"
    optimizer: Callable[[optax.Schedule], Any] | None = None  # if not the task's


class Comparison(NamedTuple):
    """What `measure` compares on one task."""

    task: Task
    contenders: Mapping[str, Contender]
    # The proportions of the all-reduces' rates. Only that of one worker is then tuned.
    rates_like: Sequence[float] | None = None
    counts: Sequence[int] = COUNTS  # of the all-reduces' workers: 1, 2, 4, and so on
    pretrained: Any = None  # the variables at the start


class Worths(NamedTuple):
    """The test losses of one task, one per seed."""

    rates: list[float]  # the tuned ones, for 1, 2, 4, and more workers
    scale: np.ndarray  # of the all-reduces, shape=(seeds, len(rates))
    losses: dict[str, np.ndarray]  # by the names of the methods; the first seeds


def sites_with_period(link: int, num_steps: int) -> Method:
    """Returns sites whose round takes as long as two exchanges, as is best for them."""
    exchange = exchange_of_sites(2 * link, link, num_steps)
    return Method("sites", lambda tx: optax.chain(tx, exchange))


def streaming_sites(link: int, workers: int, num_steps: int) -> Method:
    """Returns sites that pace themselves."""
    exchange = streaming_of_sites(link, workers, num_steps)
    return Method("sites", lambda tx: optax.chain(tx, exchange))


def flat_sites(link: int, workers: int, num_steps: int) -> Method:
    """Returns sites with the pace of streaming ones, and the flat rule."""
    delay = streaming_delay(link, workers)
    exchange = flat_rule_of_sites(FRAGMENTS * delay, delay, workers, num_steps)
    return Method("sites", lambda tx: optax.chain(tx, exchange))


def less_decay(
    optimizer: optax.GradientTransformation, divisor: float
) -> optax.GradientTransformation:
    """Divides the weight decay of an optimizer that reads `params` only for that."""

    def update(updates, state, params=None):
        return optimizer.update(updates, state, optax.tree.scale(1 / divisor, params))

    return optax.GradientTransformation(optimizer.init, update)


def with_less_decay(method: Method, divisor: float) -> Method:
    """Returns a method whose optimizer has its weight decay divided."""
    return Method(method.kind, lambda tx: method.wrap(less_decay(tx, divisor)))


def flat_job(ratio: int, num_steps: int) -> Method:
    """Returns `dj.send_less` with the flat rule."""
    options = {"ratio": ratio, "num_steps": num_steps, "outer": "flat"}
    return Method("flat", lambda tx: dj.send_less(tx, **options))


def measure(
    name: str,
    comparison: Comparison,
    folders: Folders,
    seeds: int,
    memory: Memory,
    announce: Callable[[str], None],
) -> Worths:
    """Tunes the all-reduces, and runs each contender at the rate that it asks for.

    More workers than in the largest all-reduce get its rate. A brief task has one seed.
    """
    task, contenders, rates_like, counts, pretrained = comparison
    data = task.data(folders, task.workers)
    seeds = 1 if task.brief else seeds
    all_reduces = {f"all-reduce of {n}": Contender(ALL_REDUCE, n) for n in counts}
    runs = {**all_reduces, **contenders}

    @functools.cache
    def trainer_of(label: str):
        method, workers, *_, optimizer = runs[label]
        own = task._replace(optimizer=optimizer) if optimizer else task
        if method == ALL_REDUCE:
            # One worker with all batches computes the all-reduce's model, and sooner.
            return trainer(own, ALONE, pooled(data, workers), pretrained)
        # Each worker keeps its batches, unless there are more than the task has.
        batches = data if workers <= task.workers else task.data(folders, workers)
        return trainer(own._replace(workers=workers), method, batches, pretrained)

    @functools.cache
    def loss(label: str, rate: float, seed: int = 0) -> float:
        part = f"{name}, {label}, rate {rate:g}, seed {seed}"
        announce(part)
        stored = memory.recall(part, lambda: trainer_of(label)(rate, seed)[0]._asdict())
        return float(stored["loss"])

    # Each search begins at the best rate of fewer workers, whose runs are cheaper.
    rates, rate = [], task.rate
    for label in list(all_reduces)[: 1 if rates_like else None]:
        rate = best_rate(functools.partial(loss, label), rate)
        rates.append(rate)
    if rates_like:
        rates = [rate * (x / rates_like[0]) for x in rates_like]
    tuned = list(zip(all_reduces, rates, strict=True))
    scale = np.array([[loss(*run, seed) for run in tuned] for seed in range(seeds)])

    losses = {}
    for label, contender in contenders.items():
        if not (contender.is_headline or name in contender.tasks):
            continue
        workers = 1 if contender.rate == "one" else contender.workers
        rate = rates[counts.index(workers) if workers in counts else -1]
        if contender.rate == "tuned":
            rate = best_rate(functools.partial(loss, label), rate)
        own_seeds = range(seeds if contender.is_headline else 1)
        losses[label] = np.array([loss(label, rate, seed) for seed in own_seeds])
    return Worths(rates, scale, losses)


@dataclasses.dataclass
class Options(settings.RunOptions):
    """Options of the commands that measure a worth."""

    dictionary_dir: Path = Path("/usr/share/dictd")
    """Folder with gcide.dict.dz, from Debian's package dict-gcide."""


def write_tables(
    name: str,
    comparisons: Mapping[str, Comparison],
    options: Options,
    output: report.Output,
    title: str = "What the workers are worth, at the rate of their all-reduce",
    data_dir: Path | None = None,
) -> None:
    """Measures the comparisons of a command, and prints and writes its two tables."""
    folders = Folders(data_dir or Path(), options.dictionary_dir)
    results = measure_all(name, comparisons, folders, options, output)
    output.table("all_reduces", scales(results))
    output.table("worth", worths(results, title))


def measure_all(
    title: str,
    comparisons: Mapping[str, Comparison],
    folders: Folders,
    options: settings.RunOptions,
    output: report.Output,
) -> dict[str, Worths]:
    """Measures each named comparison."""
    # A missing or short text is found before any training.
    for task, contenders, *_ in comparisons.values():
        workers = max(task.workers, *(x.workers for x in contenders.values()))
        task.data(folders, workers).batches(0, task.steps)
    memory = resuming.memory(options)
    results: dict[str, Worths] = {}
    with output.progress.bar(title, len(comparisons)) as bar:
        for name, comparison in comparisons.items():
            results[name] = measure(
                name,
                comparison,
                folders,
                options.seeds,
                memory,
                lambda part: bar.update(part, len(results)),
            )
    return results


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
    return float(2 ** np.interp(-loss, -scale, np.arange(len(scale))))


def shown(value: float, most: int = COUNTS[-1]) -> str:
    """Formats a worth, on a scale whose largest all-reduce has `most` workers."""
    beyond = {0.0: f"below {COUNTS[0]}", math.inf: f"above {most}"}
    return beyond.get(value, f"{value:.1f}")


def shown_worth(losses: np.ndarray, scale: np.ndarray) -> str:
    """Formats the worth of the first seeds' losses, each on its own scale."""
    if not doubling_helps(scale):
        return "no clear scale"
    pairs = zip(losses, scale[: len(losses)], strict=True)
    worths = [worth(*pair) for pair in pairs]
    if all(0 < x < math.inf for x in worths):
        return report.spread(np.array(worths), 1)
    return ", ".join(shown(x, 2 ** (scale.shape[1] - 1)) for x in worths)


def scales(results: Mapping[str, Worths]) -> report.Table:
    """Tabulates the all-reduces."""

    def cells(found: Worths) -> list[str]:
        pairs = zip(found.scale.T, found.rates, strict=True)
        return [f"{report.spread(losses, 3)} ({rate:g})" for losses, rate in pairs]

    columns = max(len(found.rates) for found in results.values())
    return report.Table(
        "Test loss of an all-reduce, with its learning rate in parentheses",
        ("task", "1 worker", *(f"{2**k} workers" for k in range(1, columns))),
        [
            (name, *cells(found), *[""] * (columns - len(found.rates)))
            for name, found in results.items()
        ],
    )


def worths(results: Mapping[str, Worths], title: str) -> report.Table:
    """Tabulates what the methods are worth."""
    rows: Sequence[tuple[str, ...]] = [
        (name, label, report.spread(losses, 3), shown_worth(losses, found.scale))
        for name, found in results.items()
        for label, losses in found.losses.items()
    ]
    return report.Table(
        title,
        ("task", "method", "test loss", "worth"),
        rows,
        [
            "Cells with ± show the mean and standard deviation over seeds. The other "
            f"results are from one seed. A run has {COUNTS[-1]} workers, unless its "
            "row has another number."
        ],
    )
