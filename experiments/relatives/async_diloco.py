"""Asynchronous DiLoCo: workers of unequal speed, and a server that waits for none.

Each worker takes 20 local steps of AdamW from the server's model, and sends how far it
has moved. The server takes an outer step with this difference as its gradient.

With "Asynchronous Local-SGD Training for Language Modeling" (Liu et al., 2024), the
authors published a program and its losses on a mixture of Gaussians. This experiment
has the same data, batches, and arrivals, but its own initial models.
"""

import dataclasses
import random
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import report
from experiments.settings import RunOptions, check_at_least
from experiments.training import resuming

SECONDS = 0.58, 0.75, 1.51, 3.33  # per local step of each worker
STEPS, BATCH = 20, 32  # local steps per task, examples per step
DIMENSION, CLASSES, CLUSTERS, EXAMPLES = 512, 4, 32, 128_000
MEASURED = 10_000  # examples of which the loss is measured
SEED = 42  # of the published program: data, batches, and shards
PEAK, FLOOR = 2e-4, 1e-6  # local learning rates


class Case(NamedTuple):
    """A run of the published program."""

    outer: optax.GradientTransformation
    decay: float  # AdamW's weight decay
    grace: float  # seconds for which the server collects arrivals
    tasks: int
    measured: int  # number of tasks between measurements
    published: tuple[float, ...]


CASES = {
    # The mean of all workers, as in DiLoCo: one outer step per four tasks.
    "synchronous": Case(
        optax.MultiSteps(optax.sgd(0.5), len(SECONDS)).gradient_transformation(),
        *(1e-3, np.inf, 20, 4),
        (1.391600, 1.357046, 1.325124, 1.307899, 1.300403, 1.298819),
    ),
    "asynchronous": Case(
        optax.chain(optax.scale(len(SECONDS) ** -0.5), optax.sgd(0.07, momentum=0.9)),
        *(1e-2, 0.5, 400, 40),
        (
            *(1.391600, 1.305282, 1.265529, 1.231499, 1.202272, 1.215382),
            *(1.173252, 1.140857, 1.123759, 1.116622, 1.125141),
        ),
    ),
}


@dataclasses.dataclass
class AsyncDiLoCo(RunOptions):
    """Repeats published runs of DiLoCo and asynchronous DiLoCo on a toy problem."""

    hidden: int = 65_000
    """Number of hidden units of the model."""
    measurements: int = 10
    """Number of published losses to repeat, at most."""
    seeds: int = 1
    """Number of seeds of the initial model."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_at_least(self, 1, "hidden", "measurements")


class Arrivals(NamedTuple):
    """The tasks of a run, in the order in which the server receives them."""

    trace: dj.traces.Trace  # as of one worker, whose models are old
    seconds: np.ndarray
    shards: np.ndarray  # part of the data
    begins: np.ndarray  # number of earlier local steps on this part


def arrivals(grace: float, tasks: int) -> Arrivals:
    """Simulates the workers.

    After an arrival, the server also waits for those that follow within `grace`
    seconds. Then it sends all of them its model.
    """
    rng = np.random.RandomState(SEED)
    workers = range(len(SECONDS))
    visits = np.zeros(len(SECONDS), int)
    rows: list[tuple[int, float, int, int]] = []
    running: dict[int, tuple[float, int, int, int]] = {}
    idle, now, first = list(workers), 0.0, 0.0
    while len(rows) < tasks:
        following = min(running, key=lambda i: running[i][0], default=None)
        if idle and (following is None or running[following][0] - first > grace):
            for worker in sorted(idle):
                # The next part is drawn from those that were used least.
                shard = int(rng.choice(np.flatnonzero(visits == visits.min())))
                end = now + STEPS * SECONDS[worker]
                running[worker] = end, len(rows), shard, STEPS * visits[shard]
                visits[shard] += 1
            idle = []
            continue
        assert following is not None
        end, received, shard, begin = running.pop(following)
        now = max(now, end)
        first = first if idle else now
        idle.append(following)
        rows.append((len(rows) - received, now, shard, begin))
    staleness, seconds, shards, begins = map(np.array, zip(*rows, strict=True))
    trace = dj.traces.Trace(np.zeros(tasks, int), staleness, num_workers=1)
    return Arrivals(trace, seconds, shards, begins)


def data(steps: int) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Returns all examples, those to measure, and the batches of each part.

    Returns:
      Inputs `[EXAMPLES, DIMENSION]`; labels `[EXAMPLES]`; indices of the examples to
      measure; and indices of the examples of all local steps, `[parts, steps, BATCH]`.
    """
    rng, shuffler = np.random.RandomState(SEED), random.Random(SEED)
    centers = rng.randn(CLUSTERS, DIMENSION)
    centers /= np.linalg.norm(centers, axis=1, keepdims=True)
    size = EXAMPLES // CLUSTERS
    x = np.concatenate(
        [(center + rng.randn(size, DIMENSION) / 2).astype("f4") for center in centers]
    )
    y = np.repeat(np.arange(CLASSES), EXAMPLES // CLASSES)
    order = list(range(EXAMPLES))
    shuffler.shuffle(order)
    measured = np.array(shuffler.sample(range(EXAMPLES), MEASURED))
    shuffler.seed(SEED)
    parts = np.array(order).reshape(len(SECONDS), -1)
    each = parts.shape[1]
    passes = max(steps * BATCH // each * 2, 1)
    batches = []
    for part in parts:
        chosen = []
        for _ in range(passes):
            positions = list(range(each))
            shuffler.shuffle(positions)
            chosen.append(part[positions])
        batches.append(np.concatenate(chosen)[: steps * BATCH])
    return x, y, measured, np.array(batches).reshape(len(parts), steps, BATCH)


def loss(params: Any, x: jax.Array, y: jax.Array) -> jax.Array:
    """Returns the mean loss of a network with one hidden layer."""
    (w1, b1), (w2, b2) = params
    logits = jax.nn.relu(x @ w1 + b1) @ w2 + b2
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()


def initial(hidden: int, seed: int) -> optax.Params:
    """Draws the weights and biases of both layers, uniform up to `fan_in ** -0.5`."""
    rng = np.random.default_rng(seed)
    return [
        tuple(
            rng.uniform(-(n**-0.5), n**-0.5, shape).astype(np.float32)
            for shape in ((n, m), (m,))
        )
        for n, m in ((DIMENSION, hidden), (hidden, CLASSES))
    ]


def moved(params: optax.Params, batches, rates: jax.Array, decay: float):
    """Takes local steps, and returns how far they lead away, as a gradient."""
    tx = optax.adamw(lambda step: rates[step], weight_decay=decay)

    def step(carry, batch):
        params, state = carry
        updates, state = tx.update(jax.grad(loss)(params, *batch), state, params)
        return (optax.apply_updates(params, updates), state), None

    (local, _), _ = lax.scan(step, (params, tx.init(params)), batches)
    return jax.tree.map(jnp.subtract, params, local)


def train(case: Case, hidden: int, measurements: int, seed: int) -> np.ndarray:
    """Returns the losses of the server's model, from the initial one on."""
    steps = STEPS * case.tasks // len(SECONDS)  # on each part of the data
    x, y, measured, batches = data(steps)
    found = arrivals(case.grace, case.tasks)
    schedule = optax.cosine_decay_schedule(PEAK, steps, FLOOR / PEAK)
    workers = dj.Workers(1)
    tx = dj.asynchronous(case.outer, found.trace)

    def task(params, state, batches, rates):
        grads = moved(params, batches, rates, case.decay)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    def measure(state, params, x, y):
        model = dj.eval_params(state, params)
        return lax.map(lambda batch: loss(model, *batch), (x, y)).mean()

    run = workers.spmd(task, donate_argnums=(0, 1))
    test = workers.spmd(measure)
    parts = 20, -1
    examples = workers.shard(
        (x[measured].reshape(1, *parts, DIMENSION), y[measured].reshape(1, *parts))
    )
    params = workers.replicate(initial(hidden, seed))
    state = workers.spmd(tx.init)(params)
    losses = [test(state, params, *examples)[0]]
    for k in range(min(case.tasks, measurements * case.measured)):
        # The published program takes the first step of a task at the highest rate.
        begin = found.begins[k]
        rates = np.array(schedule(np.arange(begin, begin + STEPS)), np.float32)
        rates[0] = PEAK
        chosen = batches[found.shards[k], begin : begin + STEPS]
        given = workers.shard(((x[chosen][None], y[chosen][None]), rates[None]))
        params, state = run(params, state, *given)
        if (k + 1) % case.measured == 0:
            losses.append(test(state, params, *examples)[0])
    return np.array(losses)


def run(options: AsyncDiLoCo, output: report.Output) -> dict[str, np.ndarray]:
    """Prints a table, writes it, and returns the losses `[seeds, measurements + 1]`."""
    memory = resuming.memory(options)
    lines, rows, results = [], [], {}
    for name, case in CASES.items():
        losses = []
        for seed in range(options.seeds):
            title = f"{name}, seed {seed}"

            def compute(case=case, seed=seed):
                found = train(case, options.hidden, options.measurements, seed)
                return {"losses": found}

            with output.progress.status(title):
                losses.append(memory.recall(title, compute)["losses"])
        results[name] = np.array(losses)
        seconds = np.append(0.0, arrivals(case.grace, case.tasks).seconds)
        for i, values in enumerate(results[name].T):
            task = i * case.measured
            shown = str(STEPS * task), f"{seconds[task]:.1f}"
            published = case.published[i]
            lines.append((name, *shown, f"{published:.4f}", report.spread(values, 4)))
            rows += [
                {
                    "run": name,
                    "local_steps": STEPS * task,
                    "seconds": seconds[task],
                    "seed": seed,
                    "loss": value,
                    "published": published,
                }
                for seed, value in enumerate(values)
            ]
    title = f"DiLoCo on a mixture of Gaussians, {counted(options.seeds, 'seed')}"
    columns = "run", "local steps", "simulated s", "published loss", "loss"
    output.table("async_diloco", report.Table(title, columns, lines))
    output.csv("async_diloco", rows)
    return results
