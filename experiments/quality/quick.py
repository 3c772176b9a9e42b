"""A first comparison: which loss a slow network allows in a given time.

One machine, an all-reduce, and `dj.send_less` with the flat rule train a small language
model for the same seconds, each with a schedule that ends there. The training is real,
and so are the bytes, which are counted in the traced programs. The seconds are those of
`experiments.training.wall_clock`: the time that the same steps take on machines with
the user's links.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
from flax import linen as nn

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import figures, report, settings
from experiments.catalog import Entry
from experiments.data import images, text
from experiments.errors import renamed
from experiments.quality.tasks import RATIOS
from experiments.quality.training import schedule
from experiments.training import loop, models, results, resuming

ALONE = "one machine"
ALL_REDUCE = "all-reduce SGD"
STEPS = 2000  # of `dj.send_less`, whose seconds the others get, too
MOST_STEPS = 8 * STEPS  # of one machine, however slow the network is
EVALUATIONS = 20
CONTEXT = 16  # characters of a worker's step
VOCABULARY = 64
WINDOW = 6  # characters that a prediction reads
TEST_EXAMPLES = 512
# With the default options, these factors of the rate give the two baselines about their
# lowest loss. To check, pass --rates 0.1 0.2 0.4.
RATE_FACTORS = {ALONE: 0.5, ALL_REDUCE: 3.0}
NOTABLE = 0.01  # smaller differences between losses can be due to the seeds

NEXT = """\
Your network: python -m experiments quick --mbit 1000 --latency-ms 0.1 --step-ms 20
More algorithms, in minutes: python -m experiments compare
Your model: dj.planning.plan predicts the time to a loss from its size.
"""


class Model(nn.Module):
    """Predicts each character from the last few.

    Its parameters are eight equal tiles of the flat rule. So it has only one shape to
    compile, and each of eight workers has a tile to merge.
    """

    @nn.compact
    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps integers `[batch, length]` to logits `[batch, length, VOCABULARY]`."""
        x = models.windows(nn.Embed(VOCABULARY, VOCABULARY)(tokens), WINDOW)
        hidden = nn.DenseGeneral(VOCABULARY, (-2, -1), use_bias=False)(jnp.stack(x, -2))
        return nn.Dense(VOCABULARY, use_bias=False)(nn.relu(hidden))


@dataclasses.dataclass
class Quick(settings.RunOptions):
    """Shows in a minute what more machines bring on your network."""

    mbit: float = 100.0
    """Bandwidth at which each worker sends, in Mbit/s."""
    latency_ms: float = 1.0
    """Latency per message, in milliseconds."""
    step_ms: float = 1.0
    """Compute time per step, in milliseconds."""
    workers: int = 8
    """Number of workers, at least 2."""
    seeds: int = 2
    """Number of seeds; each seed sets the initial model and the order of the data."""
    rates: tuple[float, ...] = (0.2,)
    """Learning rates to tune over; results show the best rate of each method. One
    machine takes half of each rate, and the all-reduce three times as much."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_at_least(self, 2, "workers")
        settings.check_at_least(self, 0.008, "mbit")  # what `dj.planning` accepts
        settings.check_at_least(self, 0, "latency_ms")
        settings.check_positive(self, "step_ms", "rates")

    @property
    def network(self) -> settings.Network:
        """The machines and links that determine the simulated seconds."""
        return settings.Network(self.step_ms, 1.0, self.latency_ms, self.mbit)

    def setting(self) -> loop.Setting:
        """Loads the text and divides it among the workers at random."""
        characters = text.python_characters(VOCABULARY).tokens_train
        inputs, labels = text.segments(characters, CONTEXT)
        order = np.random.default_rng(0).permutation(len(inputs))
        test, train = np.split(order, [TEST_EXAMPLES])
        dataset = images.Dataset(
            inputs[train], labels[train], inputs[test], labels[test], VOCABULARY
        )
        with renamed(num_workers="workers"):
            parts = images.partition(dataset.y_train[:, 0], self.workers, shuffled=100)
        return loop.Setting(
            dataset=dataset,
            parts=parts,
            model=Model(),
            batch_size=1,
            iterations=STEPS,
            evaluations=EVALUATIONS,
            rates=tuple(self.rates),
            seeds=tuple(range(self.seeds)),
            sequential=True,
            measured=TEST_EXAMPLES,
        )


def entries(options: Quick, setting: loop.Setting) -> dict[str, Entry]:
    """Returns the methods, with as many steps as fit into the seconds of the last."""
    example = setting.dataset.x_train[:1]
    params = jax.eval_shape(setting.model.init, jax.random.key(0), example)["params"]
    compute = options.step_ms / 1e3
    network = dj.planning.Network(
        options.mbit * 1e6 / 8, options.latency_ms / 1e3, options.workers
    )

    def sgd(rate, steps):
        return optax.sgd(schedule(rate, steps), momentum=0.9)

    def clipped(tx):
        return optax.chain(optax.clip_by_global_norm(1.0), tx)

    def send_less(rate, ratio):
        local = sgd(rate, STEPS)
        return clipped(dj.send_less(local, ratio=ratio, num_steps=STEPS, outer="flat"))

    def step_seconds(tx: optax.GradientTransformation) -> float:
        [row] = dj.planning.plan(params, network, compute=compute, algorithms={"": tx})
        return row.seconds

    # The lowest ratio at which the workers compute for longer than they wait, if any.
    ratio, *higher = RATIOS
    while (seconds := step_seconds(send_less(0.1, ratio))) > 2 * compute and higher:
        ratio = higher.pop(0)

    def fitting_steps(seconds_per_step: float) -> int:
        steps = min(STEPS * seconds / seconds_per_step, MOST_STEPS)
        return EVALUATIONS * max(round(steps / EVALUATIONS), 1)

    def rates_of(name: str) -> tuple[float, ...]:
        return tuple(RATE_FACTORS[name] * rate for rate in setting.rates)

    lone_steps = fitting_steps(compute)
    common_steps = fitting_steps(step_seconds(dj.all_reduce_sgd(0.1)))
    return {
        ALONE: Entry(
            lambda rate: clipped(sgd(rate, lone_steps)),
            own_setting={
                "parts": setting.parts.reshape(1, -1),
                "iterations": lone_steps,
                "rates": rates_of(ALONE),
            },
        ),
        ALL_REDUCE: Entry(
            lambda rate: dj.all_reduce_sgd(clipped(sgd(rate, common_steps))),
            own_setting={"iterations": common_steps, "rates": rates_of(ALL_REDUCE)},
        ),
        f"send_less (ratio {ratio})": Entry(functools.partial(send_less, ratio=ratio)),
    }


def run(options: Quick, output: report.Output) -> None:
    """Trains, writes table, numbers, figure, and report, and says which is best."""
    setting = options.setting()
    found = results.run_all(
        entries(options, setting),
        setting,
        output.progress,
        "quick",
        resuming.memory(options),
        options.network,
        at_once=3,
    )
    title = (
        f"{counted(options.workers, 'worker')}, {options.mbit:g} Mbit/s, latency "
        f"{options.latency_ms:g} ms, computation {options.step_ms:g} ms per step"
    )
    output.table("quick", table(found, title))
    output.csv("quick", results.rows(found))
    sentence = verdict(found, options.mbit)
    output.figure("quick", figure(found, sentence, title))
    output.chart(figures.chart(found, title, against="seconds", first="test loss"))
    output.html("quick")
    output.console.print(
        f"\n{sentence}\n", style="bold", highlight=False, soft_wrap=True
    )
    output.console.print(NEXT, markup=False, highlight=False, soft_wrap=True)


def _final_loss(result: results.Result) -> float:
    return float(result.at_best("test_loss")[:, -1].mean())


def verdict(found: Sequence[results.Result], mbit: float) -> str:
    """Says which method has the lowest loss in the seconds of the last one."""
    seconds = found[-1].seconds[-1]
    # On a very slow network, even the fewest steps of an all-reduce take longer.
    losses = {
        result.name.partition(" (")[0]: _final_loss(result)
        for result in found
        if result.seconds[-1] <= 1.1 * seconds and _final_loss(result) < report.DIVERGED
    }
    if not losses:
        return "All runs have diverged: pass lower --rates."
    first, *others = sorted(losses, key=losses.__getitem__)
    when = f"In {report.short(seconds)} s at {mbit:g} Mbit/s"
    if not others:
        return f"{when}, only {first} trains the model."
    if losses[others[0]] - losses[first] < NOTABLE:
        return f"{when}, {first} and {others[0]} reach about the same loss."
    return (
        f"{when}, {first} reaches the lowest loss: {losses[first]:.2f}, against "
        f"{losses[others[0]]:.2f} for {others[0]}."
    )


def table(found: Sequence[results.Result], title: str) -> report.Table:
    """Tabulates the ends of the runs; the table fits into 80 columns."""
    return report.Table(
        title,
        ("method", "seconds", "steps", "test loss", "MB sent", "rate"),
        [
            (
                result.name,
                report.short(result.seconds[-1]),
                f"{result.curves.iteration[-1]:,}",
                report.spread(result.at_best("test_loss")[:, -1], 2),
                report.short(result.megabytes[-1]),
                report.rate(result.rates, result.best),
            )
            for result in found
        ],
        [
            "A small model learns the next character of Python's help texts.",
            "Training and bytes are real; the time is computed for this network.",
        ],
    )


def figure(found: Sequence[results.Result], title: str, setting: str) -> Any:
    """Draws the test loss against the seconds."""
    drawn = plt.figure(figsize=(9, 4.8), layout="constrained")
    ax = drawn.subplots()
    report.plot_curves(ax, found, "seconds", "test_loss")
    ax.set_xlim(0, 1.05 * found[-1].seconds[-1])
    ax.legend(frameon=False)
    ax.spines[["top", "right"]].set_visible(False)
    drawn.suptitle(title, weight="bold", size="medium")
    drawn.supxlabel(setting, size="medium", color="0.3")
    return drawn
