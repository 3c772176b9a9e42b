"""Trains with and without pieces of the manual's advice.

`python -m experiments.quality.advice` provokes each problem that `CASES` lists, and
then applies the remedy that the manual gives. Eight workers train a network with one
hidden layer on the digits. The benchmark prints the final loss on the training data.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import report
from experiments.data import images
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients, cross_entropy
from experiments.training.models import MLP

WORKERS = 8
STEPS = 3000
BATCH = 16
MODEL = MLP((64,), 10)
LOSS = cross_entropy(MODEL)
RING = dj.topology.ring(WORKERS)
SGD = optax.sgd(0.1)
ADAM = optax.adam(3e-3)


class Step(NamedTuple):
    """What a worker knows in one step."""

    count: jax.Array
    batch: Any
    loss: jax.Array


class Case(NamedTuple):
    """A problem, and an algorithm without and with the manual's remedy."""

    problem: str
    remedy: str
    without_remedy: optax.GradientTransformation
    with_remedy: optax.GradientTransformation
    own_classes: bool = False  # whether the data are divided by their labels
    extra_args: Callable[[Step], dict[str, Any]] = lambda step: {}  # of `tx.update`


def _compressed_peers(laziness: float) -> optax.GradientTransformation:
    graph = RING.lazy(laziness)
    trace = dj.peers.simulate(graph, [1.0] * WORKERS, STEPS, staleness=0)
    return dj.peers.replay(SGD, graph, trace, compressor=dj.compression.top_k(ratio=50))


def _asynchronous(optimizer: Any) -> optax.GradientTransformation:
    trace = dj.traces.from_speeds([1, 1, 1, 1, 2, 3, 5, 20], num_ticks=STEPS)
    return dj.asynchronous(optimizer, trace)


def _on_plateau(**options: Any) -> optax.GradientTransformation:
    plateau = optax.contrib.reduce_on_plateau(factor=0.5, patience=3, **options)
    return dj.all_reduce_sgd(optax.chain(SGD, plateau))


def _send_less(optimizer: Any, ratio: int, different_data: bool) -> Any:
    return dj.send_less(
        optimizer, ratio=ratio, num_steps=STEPS, different_data=different_data
    )


# Each case is built on demand, because simulating the peers takes seconds.
CASES: dict[str, Callable[[], Case]] = {
    "peers": lambda: Case(
        "peers on ring(8).lazy(0.3) with top_k(ratio=50)",
        "lazy(0.05)",
        _compressed_peers(0.3),
        _compressed_peers(0.05),
    ),
    "detag": lambda: Case(
        "The published dj.detag with one round, at the rate 0.3",
        "rounds=2",
        dj.detag(0.3, RING, as_published=True, rounds=1),
        dj.detag(0.3, RING, as_published=True, rounds=2),
        own_classes=True,
    ),
    "storm": lambda: Case(
        "dj.storm(0.01) before dj.dsgt",
        'order="adapt_then_combine"',
        optax.chain(dj.storm(0.01), dj.dsgt(SGD, RING)),
        optax.chain(dj.storm(0.01), dj.dsgt(SGD, RING, order="adapt_then_combine")),
        own_classes=True,
        extra_args=lambda step: {
            "grad_fn": lambda params: jax.grad(LOSS)(params, step.batch)
        },
    ),
    "d2": lambda: Case(
        "dj.d2 with Adam",
        "dj.dsgt",
        dj.d2(ADAM, RING.lazy(0.75)),
        dj.dsgt(ADAM, RING),
        own_classes=True,
    ),
    "absences": lambda: Case(
        "dj.choco_sgd with sign(); two workers are missing for 50 steps at a time",
        "consensus_rate=0.02 in place of 0.2",
        dj.choco_sgd(SGD, RING, dj.compression.sign(), consensus_rate=0.2),
        dj.choco_sgd(SGD, RING, dj.compression.sign(), consensus_rate=0.02),
        own_classes=True,
        extra_args=lambda step: {
            "active": dj.sample_active(step.count // 50, missing=2)
        },
    ),
    "plateau": lambda: Case(
        "reduce_on_plateau with patience=3",
        "accumulation_size=100",
        _on_plateau(),
        _on_plateau(accumulation_size=100),
        extra_args=lambda step: {"value": dj.average(step.loss)},
    ),
    "drift": lambda: Case(
        "dj.send_less with different_data=True, at the ratio 1,000",
        "different_data=False",
        _send_less(SGD, 1000, True),
        _send_less(SGD, 1000, False),
        own_classes=True,
    ),
    "scale_by_staleness": lambda: Case(
        "dj.scale_by_staleness, with asynchronous workers whose speeds differ "
        "by up to 20 times",
        "SGD alone",
        _asynchronous(optax.chain(SGD, dj.scale_by_staleness())),
        _asynchronous(SGD),
        own_classes=True,
    ),
    "ringmaster": lambda: Case(
        "dj.ringmaster with the threshold 8, and the same workers",
        "SGD alone",
        _asynchronous(dj.ringmaster(SGD, 8)),
        _asynchronous(SGD),
        own_classes=True,
    ),
}


@functools.cache
def examples() -> tuple[np.ndarray, np.ndarray]:
    """Returns the training images, as rows of 64 pixels, and their labels."""
    digits = images.load_digits()
    return digits.x_train.reshape(-1, 64), digits.y_train


def shards(own_classes: bool) -> np.ndarray:
    """Returns the indices of each worker's examples."""
    _, labels = examples()
    return images.partition(labels, WORKERS, 0 if own_classes else 100)


def draw_indices(
    steps: int, batch_size: int, own_classes: bool, seed: int
) -> np.ndarray:
    """Returns the indices of all batches, shape `[WORKERS, steps, batch_size]`."""
    rng = np.random.default_rng(seed)
    return np.array([rng.choice(x, (steps, batch_size)) for x in shards(own_classes)])


def initial_params(key: jax.Array) -> optax.Params:
    """Returns random parameters of `MODEL`."""
    inputs, _ = examples()
    return MODEL.init(key, inputs[:1])["params"]


def run_steps(
    step: Callable[[Any, Any, jax.Array], Any], state: Any, indices: jax.Array
) -> Any:
    """Returns one worker's state after `step(state, batch, count)` for each batch."""
    data = jax.tree.map(jnp.asarray, examples())

    def body(state, inputs):
        count, chosen = inputs
        return step(state, jax.tree.map(lambda x: x[chosen], data), count), None

    return jax.lax.scan(body, state, (jnp.arange(len(indices)), indices))[0]


def final_losses(
    case: Case, tx: optax.GradientTransformation, seeds: int
) -> np.ndarray:
    """Trains with each seed, and returns the training losses of `dj.eval_params`."""

    def step(carry, batch, count):
        params, _ = carry
        loss, grads = jax.value_and_grad(LOSS)(params, batch)
        known = Step(count, batch, loss)
        return apply_gradients(tx, carry, grads, **case.extra_args(known))

    def train(key, indices):
        params = initial_params(key)
        params, opt_state = run_steps(step, (params, tx.init(params)), indices)
        return LOSS(dj.eval_params(opt_state, params), examples())

    train_all = jax.jit(jax.vmap(train, (None, 0), axis_name="workers"))
    losses = []
    for seed in range(seeds):
        indices = draw_indices(STEPS, BATCH, case.own_classes, seed)
        losses.append(train_all(jax.random.key(seed), indices)[0])
    return np.array(losses)


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()

    def rows() -> Iterator[list[str]]:
        for name in options.cases:
            case = CASES[name]()
            without_remedy, with_remedy = (
                report.spread(final_losses(case, tx, options.seeds), 3)
                for tx in (case.without_remedy, case.with_remedy)
            )
            data = "different" if case.own_classes else "similar"
            yield [case.problem, data, without_remedy, case.remedy, with_remedy]

    print_table(
        f"Training loss on the digits after {STEPS:,} steps of {WORKERS} workers",
        ["setting", "data", "loss", "remedy", "loss with the remedy"],
        rows(),
        [f"Mean ± standard deviation of {counted(options.seeds, 'seed')}."],
    )


if __name__ == "__main__":
    command.run(main)
