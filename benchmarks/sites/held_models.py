"""Sites whose optimizer or model holds state that an exchange must reach, or must not.

`python -m benchmarks.sites.held_models` trains a small model of English characters, on
the help texts of Python, with master weights, with schedule-free AdamW, and with Flax's
fp8 layers. One machine is compared with three sites, which are threads that join a
folder through `Guest`: as they are, with the manual's remedy, and with that remedy if
one site joins after a third of the run. Each site has drawn its own first weights.
"""

import functools
import logging
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import numpy as np
import optax
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT
from flax.training.train_state import TrainState

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from experiments.support import command
from experiments.support.tables import print_table

STEPS = 600
SITES = 3
BATCH_SIZE = 16
STEP_SECONDS = 0.03  # to which each step is padded, so that the cores set no pace
RATES = 0.005, 0.01, 0.02, 0.04

TEXT = " ".join(" ".join(topics.values()).split()).encode()
LETTERS = np.frombuffer(TEXT, np.uint8).astype("int32") % 32
# Each window has four letters, and the one to predict.
WINDOWS = np.random.default_rng(0).permutation(
    LETTERS[: len(LETTERS) // 5 * 5].reshape(-1, 5)
)
TEST, TRAINING = np.split(WINDOWS, [8000])


class Model(nn.Module):
    """Predicts a letter from the four before it."""

    dtype: str = "float32"
    has_fp8: bool = False

    @nn.compact
    def __call__(self, letters: jax.Array) -> jax.Array:
        """Returns the logits."""
        product = nn.Fp8DirectDotGeneralOp if self.has_fp8 else None
        dense = functools.partial(
            nn.Dense, 32, param_dtype=self.dtype, dot_general_cls=product
        )
        x = nn.Embed(32, 32, param_dtype=self.dtype)(letters).reshape(len(letters), -1)
        return dense()(nn.relu(dense()(x))).astype("float32")


def _adamw(rate: float) -> optax.GradientTransformation:
    return optax.adamw(optax.warmup_cosine_decay_schedule(0.0, rate, 30, STEPS))


class Case(NamedTuple):
    """A model, and its optimizer at a learning rate."""

    model: Model
    optimizer: Callable[[float], optax.GradientTransformation]


CASES = {
    "master weights": Case(Model("bfloat16"), lambda x: with_master_weights(_adamw(x))),
    "schedule-free": Case(
        Model(), functools.partial(optax.contrib.schedule_free_adamw, warmup_steps=30)
    ),
    "fp8 layers": Case(Model(has_fp8=True), _adamw),
}


@jax.jit(static_argnums=0)
def loss_of(model: Model, variables: Any, windows: jax.Array) -> jax.Array:
    """Returns the mean cross-entropy."""
    logits: Any = model.apply(variables, windows[:, :4])
    return optax.softmax_cross_entropy_with_integer_labels(logits, windows[:, 4]).mean()


@jax.jit(static_argnums=0)
def take_step(model: Model, state: TrainState, windows: jax.Array) -> TrainState:
    """Takes an ordinary step of Flax."""
    grads = jax.grad(loss_of, 1)(model, state.params, windows)
    return state.apply_gradients(grads=grads)


def first_state(
    model: Model, tx: optax.GradientTransformation, seed: int
) -> TrainState:
    """Returns a new state, for which the step has been compiled."""
    variables = model.init(jax.random.key(seed), TEST[:1, :4])
    state = TrainState.create(apply_fn=None, params=variables, tx=tx)
    take_step(model, state, TEST[:BATCH_SIZE])
    return state


def alone(model: Model, tx: optax.GradientTransformation, seed: int) -> float:
    """Returns the test loss of one machine, evaluated as optax says."""
    state, rng = first_state(model, tx, seed), np.random.default_rng(seed)
    for _ in range(STEPS):
        state = take_step(model, state, rng.choice(TRAINING, BATCH_SIZE))
    variables = state.params
    if isinstance(state.opt_state, optax.contrib.ScheduleFreeState):
        variables = optax.contrib.schedule_free_eval_params(state.opt_state, variables)
    return float(loss_of(model, variables, TEST))


def at_sites(
    model: Model,
    tx: optax.GradientTransformation,
    seed: int,
    *,
    untrained: Any = False,
    last_joins_at: int = 0,
) -> float:
    """Returns the test loss of the sites' final common model."""
    states = [first_state(model, tx, seed + 100 * k) for k in range(SITES)]
    has_begun, is_late = threading.Event(), threading.Event()

    def train(folder: str, number: int) -> float:
        state, rng = states[number], np.random.default_rng([seed, number])
        if number:
            (is_late if number == SITES - 1 else has_begun).wait(600)
        options = {"num_steps": STEPS, "untrained": untrained, "outer": "adaptive"}
        with dj.sites.trainers.Guest(folder, **options) as guest:
            while state.step < STEPS:
                end = time.monotonic() + STEP_SECONDS
                state = guest.before_step(state)
                has_begun.set()
                if guest.step >= last_joins_at:
                    is_late.set()
                state = take_step(model, state, rng.choice(TRAINING, BATCH_SIZE))
                time.sleep(max(end - time.monotonic(), 0))
                state = guest.after_step(state)
        return float(loss_of(model, state.params, TEST))

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(SITES) as pool:
        return max(pool.map(functools.partial(train, folder), range(SITES)))


def row(name: str, seeds: int) -> list[str]:
    """Returns the rate that is best for one machine, and the losses at that rate."""
    model, optimizer = CASES[name]
    optimizers = {rate: optimizer(rate) for rate in RATES}
    tuned = {
        k: [alone(model, tx, x) for x in range(seeds)] for k, tx in optimizers.items()
    }
    rate = min(RATES, key=lambda rate: np.mean(tuned[rate]))
    tx = optimizers[rate]
    if model.has_fp8:
        untrained = {"params": False, OVERWRITE_WITH_GRADIENT: True}
        cured = functools.partial(at_sites, model, tx, untrained=untrained)
    else:
        cured = functools.partial(at_sites, model, dj.follow_exchanges(tx))
    runs = (
        functools.partial(at_sites, model, tx),
        cured,
        functools.partial(cured, last_joins_at=STEPS // 3),
    )
    losses = [tuned[rate], *([run(seed) for seed in range(seeds)] for run in runs)]
    edge = "*" * (rate in (RATES[0], RATES[-1]))
    return [
        name,
        f"{rate}{edge}",
        *(f"{np.mean(x):.3f} ± {np.std(x):.3f}" for x in losses),
    ]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    # The runs without a remedy are told of it.
    logging.getLogger("decentral_jax").setLevel(logging.ERROR)

    def rows() -> Iterator[list[str]]:
        for name in options.cases:
            yield row(name, options.seeds)

    print_table(
        f"Test loss after {STEPS} steps",
        [
            "case",
            "rate",
            "one machine",
            "three sites",
            "with the remedy",
            "one of them late",
        ],
        rows(),
        [f"Mean ± standard deviation of {options.seeds} seeds."],
    )


if __name__ == "__main__":
    command.run(main)
