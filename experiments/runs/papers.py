"""A first look at the five papers: each algorithm beside its paper's baseline.

Eight workers train a small Flax network on scikit-learn's digits, under `shard_map` if
there are eight devices. Each pair has the situation that its paper is about, and each
method its best learning rate out of `RATES`, to which `--tune` compares it again.
"""

import dataclasses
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
MODEL = nn.Sequential([nn.Dense(32), nn.relu, nn.Dense(10)])

RING = dj.topology.ring(WORKERS).lazy(0.05)
BLOCK = dj.compression.random_block(16)
# Seconds per gradient. While the slow workers deliver one, all together deliver 20.
SPEEDS = [1] * 6 + [3] * 2
GRADIENTS_PER_WAIT = 20

NEXT = "For what a slow network costs, run: python -m experiments quick"

# Methods compile side by side, but take turns to run: two programs whose collectives
# wait for the same devices could block each other.
THREADS = 3
_DEVICES = threading.Lock()


class Method(NamedTuple):
    """An algorithm, as a function of its learning rate."""

    name: str
    make: Callable[[Any], optax.GradientTransformation]
    rate: float
    steps: int = EPOCH  # between two evaluations


class Pair(NamedTuple):
    """A paper's algorithm and its baseline, which get the same time."""

    situation: str
    methods: tuple[Method, Method]
    axes: Mapping[str, int] = {"workers": WORKERS}
    is_sorted: bool = False  # whether each worker has only two or three digits
    orders_examples: bool = False


def _def_a(rate: Any) -> optax.GradientTransformation:
    return dj.detached_sgd(optax.sgd(rate, 0.9), BLOCK, variant="DEF-A")


def _d_grab(rate: Any) -> optax.GradientTransformation:
    return optax.chain(dj.d_grab(EXAMPLES, WORKERS), optax.sgd(rate))


def _d_rr(rate: Any) -> optax.GradientTransformation:
    order = dj.random_reshuffling(EXAMPLES)
    return optax.chain(order, dj.average_gradients(), optax.sgd(rate))


def _apam(rate: Any) -> optax.GradientTransformation:
    ticks = 2 * GRADIENTS_PER_WAIT * EPOCHS
    return dj.apam(rate, dj.traces.from_speeds(SPEEDS, ticks))


def _mll_sgd(rate: Any) -> optax.GradientTransformation:
    return dj.mll_sgd(rate, dj.topology.complete(2), tau=3, q=10)


def _local_sgd(rate: Any) -> optax.GradientTransformation:
    return dj.local_sgd(rate, period=30, axis_name=("hub", "worker"))


PAIRS = (
    Pair(
        "slow ring, non-IID data",
        (
            Method("DeTAG", lambda rate: dj.detag(rate, RING, rounds=3), 0.32),
            Method("D-PSGD", lambda rate: dj.d_psgd(rate, RING), 0.32),
        ),
        is_sorted=True,
    ),
    Pair(
        "one entry in 16 is sent",
        (
            Method("DEF-A", _def_a, 0.04),
            Method(
                "EF-SGD", lambda rate: dj.ef_sgd(optax.sgd(rate, 0.9), BLOCK), 0.005
            ),
        ),
    ),
    Pair(
        "order of the examples",
        (Method("D-GraB", _d_grab, 0.64), Method("D-RR", _d_rr, 0.64)),
        orders_examples=True,
    ),
    Pair(
        "two slow workers",
        (
            Method("APAM", _apam, 0.005, steps=2 * GRADIENTS_PER_WAIT),
            Method(
                "AMSGrad",
                lambda rate: dj.all_reduce_sgd(dj.amsgrad(rate)),
                0.04,
                steps=2,
            ),
        ),
    ),
    Pair(
        "two hubs that rarely meet",
        (Method("MLL-SGD", _mll_sgd, 0.64), Method("Local SGD", _local_sgd, 0.32)),
        axes={"hub": 2, "worker": 4},
    ),
)


@dataclasses.dataclass
class Papers(settings.RunOptions):
    """Start here: trains with the five papers' algorithms, beside their baselines."""

    seeds: int = 2
    """Number of seeds; each seed sets the initial model and the order of the data."""
    tune: bool = False
    """Search the learning rates again, in a few minutes."""


class Curves(NamedTuple):
    """A method's results, `[seeds, evaluations]`."""

    rate: float
    train_loss: np.ndarray
    test_accuracy: np.ndarray


def _loss(params: Any, x: jax.Array, y: jax.Array) -> jax.Array:
    return loss_of(MODEL.apply(params, x), y)


def train(pair: Pair, method: Method, options: Papers) -> Curves:
    """Trains with a method, and evaluates the model that it would return."""
    digits = images.load_digits()
    x_train, x_test = digits.x_train.reshape(-1, 64), digits.x_test.reshape(-1, 64)
    parts = images.partition(digits.y_train, WORKERS, 0 if pair.is_sorted else 100)
    workers = dj.Workers(dict(pair.axes))
    shape = *pair.axes.values(), EXAMPLES

    def one_worker(examples, draws, params, rate):
        tx = method.make(rate)

        def step(carry, chosen):
            params, state = carry
            gradient = jax.grad(_loss)
            if pair.orders_examples:
                chosen = dj.next_examples(state, BATCH)
                gradient = jax.vmap(gradient, (None, 0, 0))
            grads = gradient(params, *(x[chosen] for x in examples))
            updates, state = tx.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), None

        def epoch(carry, draws):
            (params, state), _ = jax.lax.scan(step, carry, draws)
            return (params, state), dj.eval_params(state, params, tuple(pair.axes))

        return jax.lax.scan(epoch, (params, tx.init(params)), draws)[1]

    all_workers = workers.spmd(one_worker, shared_argnames=("params", "rate"))

    def run(rate: float, seed: int) -> np.ndarray:
        rng = np.random.default_rng(seed)
        own = rng.permuted(parts, axis=1).reshape(shape)
        draws = rng.integers(EXAMPLES, size=(*shape[:-1], EPOCHS, method.steps, BATCH))
        data = workers.shard(((x_train[own], digits.y_train[own]), np.int32(draws)))
        shared = {"params": _first_model(seed), "rate": np.float32(rate)}
        all_workers.lower(*data, **shared).compile()
        with _DEVICES:
            models = jax.block_until_ready(all_workers(*data, **shared))
        models = jax.tree.map(lambda x: np.asarray(x)[(0,) * len(pair.axes)], models)
        loss, _ = _evaluate(models, x_train, digits.y_train)
        _, accuracy = _evaluate(models, x_test, digits.y_test)
        return np.array([loss, accuracy])

    tried = [
        Curves(rate, *np.stack([run(rate, seed) for seed in range(options.seeds)], 1))
        for rate in (RATES if options.tune else [method.rate])
    ]
    return min(
        tried, key=lambda x: np.nan_to_num(x.train_loss[:, -1].mean(), nan=np.inf)
    )


@jax.jit
def _first_model(seed: int) -> Any:
    return MODEL.init(jax.random.key(seed, impl="rbg"), jnp.zeros(64))


@jax.jit
def _evaluate(models: Any, x: jax.Array, y: jax.Array) -> tuple[jax.Array, jax.Array]:
    logits: Any = jax.vmap(MODEL.apply, (0, None))(models, x)
    return jax.vmap(loss_of, (0, None))(logits, y), (logits.argmax(-1) == y).mean(1)


def run(options: Papers, output: report.Output) -> dict[str, Curves]:
    """Trains all pairs, and writes one table and one picture."""
    output.console.print(f"Training on {dj.Workers(WORKERS)}", highlight=False)
    runs = [(pair, method) for pair in PAIRS for method in pair.methods]
    found = {}
    with ThreadPoolExecutor(THREADS) as threads:
        results = threads.map(lambda x: train(*x, options=options), runs)
        for (_, method), curves in zip(runs, results, strict=True):
            found[method.name] = curves
            progress = f"{len(found):2}/{len(runs)} {method.name}"
            output.console.print(progress, highlight=False)
    output.table("papers", table(found))
    output.figure("papers", figure(found))
    output.last_words = NEXT
    return found


def table(found: Mapping[str, Curves]) -> report.Table:
    """Tabulates the ends of the runs; the table fits into 80 columns."""
    rows = [
        (
            pair.situation if method is pair.methods[0] else "",
            method.name,
            report.spread(found[method.name].train_loss[:, -1], 3),
            report.spread(100 * found[method.name].test_accuracy[:, -1], 1),
            f"{found[method.name].rate:g}",
        )
        for pair in PAIRS
        for method in pair.methods
    ]
    return report.Table(
        "Each paper's algorithm, and below it the paper's baseline",
        ("situation", "method", "train loss", "test acc. %", "lr"),
        rows,
        [
            "A small network learns scikit-learn's digits, at tuned learning rates.",
            "The two of a pair get equal steps, not equal bytes. APAM and synchronous "
            "AMSGrad get equal simulated time.",
        ],
    )


def figure(found: Mapping[str, Curves]) -> Any:
    """Draws the train loss of each pair."""
    drawn = plt.figure(figsize=(12, 3))
    margins = {"left": 0.05, "right": 0.99, "bottom": 0.17, "wspace": 0.1}
    axes = drawn.subplots(1, len(PAIRS), sharey=True, gridspec_kw=margins)
    shares = np.arange(1, EPOCHS + 1) / EPOCHS
    for ax, pair in zip(axes, PAIRS, strict=True):
        for method, color in zip(
            pair.methods, (styles.COLORS[0][0], "0.5"), strict=True
        ):
            losses = found[method.name].train_loss
            ax.plot(shares, losses.mean(0), color=color, label=method.name)
            ax.fill_between(
                shares, losses.min(0), losses.max(0), color=color, alpha=0.2
            )
        ax.set(title=pair.situation, xlabel="share of the run", yscale="log")
        ax.minorticks_off()
        ax.yaxis.set_major_formatter("{x:g}")
        ax.legend(frameon=False)
        ax.spines[["top", "right"]].set_visible(False)
    axes[0].set_ylabel("train loss")
    return drawn
