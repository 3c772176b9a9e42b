"""A first look at the five papers: each algorithm beside its strongest baseline.

Eight workers train a small Flax network on scikit-learn's digits, under `shard_map` if
there are eight devices. Each paper has the situation that it is about, and each method
its best learning rate and momentum. `--tune --seeds 3` searches these again, and also
shows the weaker baselines.
"""

import dataclasses
import itertools
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
from flax import linen as nn
from matplotlib import ticker

import decentral_jax as dj
from experiments import report, settings, styles
from experiments.data import images
from experiments.quality.training import loss_of

WORKERS = 8
EXAMPLES = 180  # of a worker
BATCH = 6
EPOCH = EXAMPLES // BATCH  # steps
EPOCHS = 8
RATES = tuple(0.00125 * 2**k for k in range(12))
MOMENTA = 0.0, 0.5, 0.9
MODEL = nn.Sequential([nn.Dense(32), nn.relu, nn.Dense(10)])

RING = dj.topology.ring(WORKERS).lazy(0.05)
BLOCK = dj.compression.random_block(16)
# Seconds per gradient. While the slow workers deliver one, all together deliver 20.
SPEEDS = [1] * 6 + [3] * 2
GRADIENTS_PER_WAIT = 20
WAITS = 2  # between two evaluations
TICKS = WAITS * GRADIENTS_PER_WAIT
TRACE = dj.traces.from_speeds(SPEEDS, TICKS * EPOCHS)

# They differ in marker and dash, and so also in gray.
PAPER_STYLE = styles.Style(*styles.COLORS[0], "circle", "solid")
VARIANT_STYLE = styles.Style(*styles.COLORS[4], "triangle-up", "dash")
BASELINE_STYLE = styles.Style(*styles.BLACK, "square", "dot")

NEXT = "To compare them on your own model, see docs/compare.md"

# Methods compile side by side, but take turns to run: two programs whose collectives
# wait for the same devices could block each other.
THREADS = 3
_DEVICES = threading.Lock()


Optimizer = optax.GradientTransformation


class Method(NamedTuple):
    """An algorithm around an optimizer, with its best settings."""

    name: str
    wrap: Callable[[Optimizer], Optimizer]
    rate: float
    momentum: float
    optimizer: Callable[[Any, Any], Optimizer] = optax.sgd  # of these two
    steps: int = EPOCH  # between two evaluations


class Contest(NamedTuple):
    """Methods that get the same time in one situation."""

    situation: str
    methods: tuple[Method, ...]  # the paper's, then its baselines, the strongest first
    axes: Mapping[str, int] = {"workers": WORKERS}
    is_sorted: bool = False  # whether each worker has only two or three digits
    orders_examples: bool = False
    departures: tuple[Method, ...] = ()  # our forms of the paper's algorithm

    def shown(self, is_tuning: bool) -> tuple[Method, ...]:
        """Returns the methods to train; the weaker baselines only if it tunes."""
        paper, *baselines = self.methods
        return paper, *self.departures, *(baselines if is_tuning else baselines[:1])


def _published_detag(sgd: Optimizer) -> Optimizer:
    return dj.detag(sgd, RING, as_published=True, rounds=3)


def _local_detag(sgd: Optimizer) -> Optimizer:
    return dj.detag(sgd, RING, rounds=3, local_steps=3)


def _def_a(sgd: Optimizer) -> Optimizer:
    return dj.detached_sgd(sgd, BLOCK, variant="DEF-A")


def _cser(sgd: Optimizer) -> Optimizer:
    """Spends half of its bytes on the updates, and half on the resets."""
    block = dj.compression.random_block
    return dj.cser(sgd, block(32), reset_compressor=block(4), period=8)


def _d_grab(sgd: Optimizer) -> Optimizer:
    return optax.chain(dj.d_grab(EXAMPLES, WORKERS), sgd)


def _each_alone(order: Callable[[int], Optimizer]) -> Callable[[Optimizer], Optimizer]:
    return lambda sgd: optax.chain(order(EXAMPLES), dj.average_gradients(), sgd)


def _amsgrad(rate: Any, momentum: Any) -> Optimizer:
    return dj.amsgrad(rate, b1=momentum)


def _predicting_amsgrad(rate: Any, momentum: Any) -> Optimizer:
    """Its momentum is that of one gradient of each worker."""
    master = _amsgrad(rate, momentum ** (1 / WORKERS))
    return dj.weight_prediction(master, 4 * (WORKERS - 1))


def _asynchronous(master: Optimizer) -> Optimizer:
    """With AMSGrad, this is `dj.apam`."""
    return dj.asynchronous(master, TRACE)


def _mll_sgd(sgd: Optimizer) -> Optimizer:
    return dj.mll_sgd(sgd, dj.topology.complete(2), tau=3, q=10)


def _local_sgd(sgd: Optimizer) -> Optimizer:
    return dj.local_sgd(sgd, period=30, axis_name=("hub", "worker"))


PAPERS = (
    Contest(
        "slow ring, non-IID",
        (
            Method("DeTAG", _published_detag, 0.08, 0.9),
            Method("D2", lambda sgd: dj.d2(sgd, RING), 0.02, 0.9),
            Method("DSGT", lambda sgd: dj.dsgt(sgd, RING), 0.08, 0.9),
            Method("D-PSGD", lambda sgd: dj.d_psgd(sgd, RING), 0.08, 0.9),
        ),
        is_sorted=True,
        departures=(Method("DeTAG, local steps", _local_detag, 0.16, 0.9),),
    ),
    Contest(
        "1 entry in 16 sent",
        (
            Method("DEF-A", _def_a, 0.64, 0.5),
            Method("CSER", _cser, 0.08, 0.9),
            Method("EF-SGD", lambda sgd: dj.ef_sgd(sgd, BLOCK), 0.32, 0.0),
        ),
    ),
    Contest(
        "order of examples",
        (
            Method("D-GraB", _d_grab, 0.16, 0.9),
            Method("ID-GraB", _each_alone(dj.pair_balance), 0.16, 0.9),
            Method("ID-GraB, mean", _each_alone(dj.grab), 0.16, 0.9),
            Method("D-RR", _each_alone(dj.random_reshuffling), 0.16, 0.9),
        ),
        orders_examples=True,
    ),
    Contest(
        "two slow workers",
        (
            Method("APAM", _asynchronous, 0.005, 0.9, _amsgrad, TICKS),
            Method("sync AMSGrad", dj.all_reduce_sgd, 0.04, 0.9, _amsgrad, WAITS),
            Method("async SGD", _asynchronous, 0.04, 0.5, steps=TICKS),
        ),
        departures=(
            Method(
                "APAM, predicted", _asynchronous, 0.005, 0.9, _predicting_amsgrad, TICKS
            ),
        ),
    ),
    Contest(
        "two distant hubs",
        (
            Method("MLL-SGD", _mll_sgd, 0.16, 0.9),
            Method("Local SGD", _local_sgd, 0.32, 0.5),
        ),
        axes={"hub": 2, "worker": 4},
    ),
)
# The papers of DEF and MLL-SGD also compare with this, which their situations rule out.
UNLIMITED = Contest(
    "fast network", (Method("all-reduce", dj.all_reduce_sgd, 0.64, 0.5),)
)
CONTESTS = *PAPERS, UNLIMITED


@dataclasses.dataclass
class Papers(settings.RunOptions):
    """Start here: trains with the five papers' algorithms, beside their baselines."""

    seeds: int = 2
    """Number of seeds; each seed sets the initial model and the order of the data."""
    tune: bool = False
    """Search the learning rates and momenta of all baselines, in some minutes."""


class Curves(NamedTuple):
    """A method's results, `[seeds, evaluations]`."""

    rate: float
    momentum: float
    megabytes: float  # that are sent in the whole run, per worker
    train_loss: np.ndarray
    test_accuracy: np.ndarray

    @property
    def final_loss(self) -> float:
        """The mean over the seeds; infinite if one has diverged."""
        return np.nan_to_num(self.train_loss[:, -1].mean(), nan=np.inf)


def _loss(params: Any, x: jax.Array, y: jax.Array) -> jax.Array:
    return loss_of(MODEL.apply(params, x), y)


def megabytes(contest: Contest, method: Method) -> float:
    """Returns what is sent in a whole run, per worker."""
    params = _first_model(0)
    steps = EPOCHS * method.steps
    if method.wrap is _asynchronous:
        # Not the simulation's all-reduces: a gradient to the master, and a model back.
        model_bytes = sum(x.nbytes for x in jax.tree.leaves(params))
        return 2 * model_bytes * steps / WORKERS / 1e6
    tx = method.wrap(method.optimizer(method.rate, method.momentum))
    if contest.orders_examples:
        grads = jax.tree.map(lambda x: np.zeros((BATCH, *x.shape), x.dtype), params)
        arguments = grads, jax.eval_shape(tx.init, params), params
        cost = dj.communication_cost(tx.update, *arguments, axis_sizes=contest.axes)
        return steps * cost.bytes_sent / 1e6
    costs = dj.communication_costs(tx, params, steps, axis_sizes=contest.axes)
    return costs.bytes_sent.sum() / 1e6


def train(contest: Contest, method: Method, options: Papers) -> Curves:
    """Trains with a method, and evaluates the model that it would return."""
    digits = images.load_digits()
    x_train, x_test = digits.x_train.reshape(-1, 64), digits.x_test.reshape(-1, 64)
    parts = images.partition(digits.y_train, WORKERS, 0 if contest.is_sorted else 100)
    workers = dj.Workers(dict(contest.axes))
    shape = *contest.axes.values(), EXAMPLES

    def one_worker(examples, draws, params, settings):
        tx = method.wrap(method.optimizer(*settings))

        def step(carry, chosen):
            params, state = carry
            gradient = jax.grad(_loss)
            if contest.orders_examples:
                chosen = dj.next_examples(state, BATCH)
                gradient = jax.vmap(gradient, (None, 0, 0))
            grads = gradient(params, *(x[chosen] for x in examples))
            updates, state = tx.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), None

        def epoch(carry, draws):
            (params, state), _ = jax.lax.scan(step, carry, draws)
            return (params, state), dj.eval_params(state, params, tuple(contest.axes))

        return jax.lax.scan(epoch, (params, tx.init(params)), draws)[1]

    all_workers = workers.spmd(one_worker, shared_argnames=("params", "settings"))

    def run(settings: tuple[float, float], seed: int) -> np.ndarray:
        rng = np.random.default_rng(seed)
        own = rng.permuted(parts, axis=1).reshape(shape)
        draws = rng.integers(EXAMPLES, size=(*shape[:-1], EPOCHS, method.steps, BATCH))
        data = workers.shard(((x_train[own], digits.y_train[own]), np.int32(draws)))
        shared = {"params": _first_model(seed), "settings": np.array(settings, "f4")}
        all_workers.lower(*data, **shared).compile()
        with _DEVICES:
            models = jax.block_until_ready(all_workers(*data, **shared))
        models = jax.tree.map(lambda x: np.asarray(x)[(0,) * len(contest.axes)], models)
        loss, _ = _evaluate(models, x_train, digits.y_train)
        _, accuracy = _evaluate(models, x_test, digits.y_test)
        return np.array([loss, accuracy])

    sent = megabytes(contest, method)

    def curves(settings: tuple[float, float]) -> Curves:
        of_seeds = [run(settings, seed) for seed in range(options.seeds)]
        return Curves(*settings, sent, *np.stack(of_seeds, 1))

    if not options.tune:
        return curves((method.rate, method.momentum))
    tried = map(curves, itertools.product(RATES, MOMENTA))
    return min(tried, key=lambda x: x.final_loss)


@jax.jit
def _first_model(seed: int) -> Any:
    return MODEL.init(jax.random.key(seed, impl="rbg"), jnp.zeros(64))


@jax.jit
def _evaluate(models: Any, x: jax.Array, y: jax.Array) -> tuple[jax.Array, jax.Array]:
    logits: Any = jax.vmap(MODEL.apply, (0, None))(models, x)
    return jax.vmap(loss_of, (0, None))(logits, y), (logits.argmax(-1) == y).mean(1)


def run(options: Papers, output: report.Output) -> dict[str, Curves]:
    """Trains in all situations, and writes one table and one picture."""
    output.console.print(f"Training on {dj.Workers(WORKERS)}", highlight=False)
    runs = [(x, method) for x in CONTESTS for method in x.shown(options.tune)]
    found = {}
    with ThreadPoolExecutor(THREADS) as threads:
        results = threads.map(lambda x: train(*x, options=options), runs)
        for (_, method), curves in zip(runs, results, strict=True):
            found[method.name] = curves
            progress = f"{len(found):2}/{len(runs)} {method.name}"
            output.console.print(progress, highlight=False)
    output.table("papers", table(found, options.tune))
    output.figure("papers", figure(found))
    output.last_words = NEXT
    return found


def _label(contest: Contest, method: Method) -> str:
    return f"vs. {method.name}" if method in contest.methods[1:] else method.name


def table(found: Mapping[str, Curves], is_tuning: bool) -> report.Table:
    """Tabulates the ends of the runs; without tuning, it fits into 80 columns."""
    columns = ["situation", "method", "train loss", "accuracy", "MB sent"]
    if is_tuning:
        columns += ["learning rate", "momentum"]
    rows = []
    for contest in CONTESTS:
        for number, method in enumerate(contest.shown(is_tuning)):
            curves = found[method.name]
            cells = (
                "" if number else contest.situation,
                _label(contest, method),
                report.spread(curves.train_loss[:, -1], 3),
                f"{curves.test_accuracy[:, -1].mean():.1%}",
                f"{curves.megabytes:.2f}",
                f"{curves.rate:g}",
                f"{curves.momentum:g}",
            )
            rows.append(cells[: len(columns)])
    title = "Each paper's algorithm vs. its baseline, on the digits"
    note = "Learning rates are tuned. Accuracy is on test data, and MB are per worker."
    return report.Table(title, columns, rows, [note])


def figure(found: Mapping[str, Curves]) -> Any:
    """Draws the train loss of each paper's algorithm and its strongest baseline."""
    drawn = plt.figure(figsize=(9, 6))
    margins = {"left": 0.08, "right": 0.99, "top": 0.94, "bottom": 0.09}
    spaces = {"wspace": 0.22, "hspace": 0.42}
    grid = drawn.subplots(2, 3, gridspec_kw=margins | spaces)
    percent = 100 * np.arange(1, EPOCHS + 1) / EPOCHS
    for ax, contest in zip(grid.flat, PAPERS, strict=False):
        looks = PAPER_STYLE, *[VARIANT_STYLE] * len(contest.departures), BASELINE_STYLE
        for method, style in zip(contest.shown(is_tuning=False), looks, strict=True):
            losses = found[method.name].train_loss
            label = _label(contest, method)
            ax.plot(percent, losses.mean(0), label=label, **style.matplotlib())
            band = losses.min(0), losses.max(0)
            ax.fill_between(percent, *band, color=style.color, alpha=0.12, linewidth=0)
        ax.set(title=contest.situation, xlabel="% of the run", yscale="log")
        low, high = ax.get_ylim()
        ax.set_ylim(top=high * (high / low) ** 0.3)  # room for the legend
        ax.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        ax.minorticks_off()
        ax.yaxis.set_major_formatter("{x:g}")
        ax.legend(frameon=False, handlelength=3, loc="upper right", fontsize=9)
        ax.spines[["top", "right"]].set_visible(False)
    grid[-1, -1].remove()
    for ax in grid[:, 0]:
        ax.set_ylabel("train loss")
    return drawn
