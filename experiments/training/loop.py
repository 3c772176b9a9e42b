"""The training loop that most experiments share.

One compiled program trains an algorithm with all learning rates and all seeds: outer
`vmap`s over the runs enclose the worker axes, and a scan runs over iterations. With
`Setting.sequential`, they become loops.
"""

import functools
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from decentral_jax._core.bounded_json import MIB
from decentral_jax._core.bounded_npz import open_npz
from decentral_jax._core.files import replacing
from decentral_jax._core.keys import is_key
from experiments.data.images import Dataset
from experiments.limits import MAX_RESULT_BYTES, within_limit

logger = logging.getLogger(__name__)

AXIS = "workers"
# Most iterations in a call of the compiled program. XLA on CPU frees some memory of a
# loop only when the program ends, a megabyte per gradient of a convolutional network.
LONGEST = 100
# Seconds of training after which to save the state at the next evaluation.
SAVE_AFTER = 60.0


class Setting(NamedTuple):
    """Data, model, and schedule that all algorithms of a comparison share."""

    dataset: Dataset
    parts: np.ndarray  # shape=[n, m]: indices of each worker's examples
    model: nn.Module
    batch_size: int  # examples per worker per iteration
    iterations: int
    evaluations: int  # evenly spaced over the iterations; must divide them
    rates: tuple[float, ...]  # learning rates
    seeds: tuple[int, ...]
    # Whether to compute the runs, and the gradients of their workers, one after the
    # other. On a CPU, this is faster for convolutions, and if one run fills the caches.
    sequential: bool = False
    # Number of training examples of which to measure the loss, from the first on. None
    # means all.
    measured: int | None = None
    # Numbers of the workers whose models the measurements leave out.
    hostile: tuple[int, ...] = ()
    # A test accuracy. Training ends early once all seeds of one rate have reached it.
    goal: float | None = None

    @property
    def num_workers(self) -> int:
        """The number of workers n."""
        return len(self.parts)


class Curves(NamedTuple):
    """Measurements at each evaluation, for each rate and seed."""

    iteration: np.ndarray  # shape=[E]: completed iterations (gradients per worker)
    train_loss: np.ndarray  # shape=[rates, seeds, E]: averaged model, all examples
    test_loss: np.ndarray  # shape=[rates, seeds, E]: averaged model
    test_accuracy: np.ndarray  # shape=[rates, seeds, E]: averaged model
    consensus: np.ndarray  # shape=[rates, seeds, E]: consensus distance
    seconds: float  # run time of all rates and seeds together, without compilation


def train(
    make: Callable[..., optax.GradientTransformation],
    setting: Setting,
    on_progress: Callable[[float], None] = lambda share: None,
    levels: Mapping[str, int] | None = None,
    unfinished: Path | None = None,
) -> Curves:
    """Trains one algorithm with every rate and seed of a setting.

    The initial model and the batches depend only on the seed, so that they are the same
    for all rates and all algorithms.

    Args:
      make: Function from a learning rate to the algorithm.
      setting: Data, model, and schedule.
      on_progress: Function that is called after each evaluation with the fraction of
        all iterations completed since the previous call.
      levels: Names and sizes of the worker axes, outermost first. If None, there is a
        single axis.
      unfinished: File for the state of long training. If it exists, training continues
        from it.

    Returns:
      The measurements.
    """
    return train_alike([make], setting, on_progress, levels, unfinished)[0]


def train_alike(
    makes: Sequence[Callable[..., optax.GradientTransformation]],
    setting: Setting,
    on_progress: Callable[[float], None] = lambda share: None,
    levels: Mapping[str, int] | None = None,
    unfinished: Path | None = None,
) -> list[Curves]:
    """Trains once, and measures algorithms that differ only in what they evaluate.

    The states of all `makes` must have the same leaves at every step. The other
    arguments are those of `train`. The seconds count for the first algorithm only.
    """
    rates = jnp.asarray(setting.rates, jnp.float32)
    keys = jnp.stack([jax.random.key(seed) for seed in setting.seeds])
    # Pass the data as arguments of the program: XLA would try to fold constants.
    x_train, y_train, x_test, y_test = map(jnp.asarray, setting.dataset[:4])
    data = _as_bytes(x_train), y_train, x_test, y_test
    start, advance, averaged = _programs(makes[0], setting, levels)
    initial = _initial(setting.model, keys, x_train[:1])
    runs = jax.jit(start)(rates, initial)
    # The classes in a state determine which model `dj.eval_params` returns.
    structures = [jax.tree.structure(runs)]
    for make in makes[1:]:
        other_start, _, _ = _programs(make, setting, levels)
        shapes = jax.eval_shape(other_start, rates, initial)
        structures.append(jax.tree.structure(shapes))
    curves, seconds = [], 0.0
    if unfinished is not None and unfinished.exists():
        runs, curves, seconds = _load(unfinished, runs)
        on_progress(len(curves) / setting.evaluations)
    batches = itertools.islice(_batches(setting), len(curves), None)
    calls = next(batches)
    averaged = jax.jit(averaged)
    axes = tuple(worker_axes(levels, setting.num_workers))

    def quality(runs):
        return _quality(
            setting.model, setting.measured, setting.sequential, averaged(runs), data
        )

    def measure(runs):
        params, _ = runs
        consensus = _consensus(setting.hostile, axes, params)
        variants = (
            jax.tree.unflatten(structure, jax.tree.leaves(runs))
            for structure in structures
        )
        return jax.device_get([(*quality(each), consensus) for each in variants])

    # Compile before the clock starts.
    advance = jax.jit(advance, donate_argnums=2)
    advance = advance.lower(rates, calls[0], runs, data).compile()
    measure(runs)
    begin = time.perf_counter() - seconds
    while len(curves) < setting.evaluations and not _is_at_goal(curves, setting.goal):
        for batch in calls:
            runs = advance(rates, batch, runs, data)
        calls = next(batches)
        curves.append(measure(runs))
        on_progress(1 / setting.evaluations)
        now = time.perf_counter() - begin
        if unfinished is not None and now - seconds > SAVE_AFTER:
            seconds = now
            _save(unfinished, runs, curves, seconds)
    seconds = time.perf_counter() - begin
    each = setting.iterations // setting.evaluations
    iteration = np.arange(1, len(curves) + 1) * each
    # The stack has the shape [algorithms, measurements, rates, seeds, E].
    measurements = np.stack(curves, -1)
    return [
        Curves(iteration, loss, test_loss, accuracy, consensus, 0.0 if i else seconds)
        for i, (loss, test_loss, accuracy, consensus) in enumerate(measurements)
    ]


def _is_at_goal(curves: list, goal: float | None) -> bool:
    """Returns whether the first algorithm has had this accuracy with every seed."""
    if goal is None or not curves:
        return False
    best = np.max([accuracy for (_, _, accuracy, _), *_ in curves], axis=0)
    return bool((best >= goal).all(axis=-1).any())


def _save(path: Path, runs: Any, curves: list, seconds: float) -> None:
    """Writes the state of training, from which `train` continues."""
    leaves = [np.asarray(_key_data(leaf)) for leaf in jax.tree.leaves(runs)]
    if sum(leaf.nbytes for leaf in leaves) > MAX_RESULT_BYTES - MIB:
        logger.warning("training goes on, but its state is too large for %s", path)
        return
    # As bytes, because NumPy's format lacks dtypes such as bfloat16.
    contents = [np.frombuffer(leaf.tobytes(), np.uint8) for leaf in leaves]
    with replacing(path) as partial, partial.open("wb") as file:
        np.savez(file, *contents, curves=np.array(curves), seconds=seconds)


def _load(path: Path, like: Any) -> tuple[Any, list, float]:
    """Returns what `_save` has written of runs that have the types of `like`."""
    leaves, structure = jax.tree.flatten(like)
    remedy = "delete it, so that this part begins again"
    with within_limit(path, remedy), open_npz(path, MAX_RESULT_BYTES) as file:
        for index, leaf in enumerate(leaves):
            data = _key_data(leaf)
            entries = file[f"arr_{index}"].view(data.dtype)
            array = jnp.asarray(entries.reshape(data.shape))
            if is_key(leaf):
                array = jax.random.wrap_key_data(array, impl=jax.random.key_impl(leaf))
            leaves[index] = array
        return structure.unflatten(leaves), [*file["curves"]], float(file["seconds"])


def _key_data(x: jax.Array) -> jax.Array:
    """Returns the integers of a random key, and any other array as it is."""
    return jax.random.key_data(x) if is_key(x) else x


def step_log(
    make: Callable[..., optax.GradientTransformation],
    setting: Setting,
    levels: Mapping[str, int] | None = None,
) -> dj.CommunicationCosts:
    """Counts the bytes sent per worker in each iteration of one period.

    Args:
      make: Function from a learning rate to the algorithm.
      setting: Model and number of workers.
      levels: Names and sizes of the worker axes, outermost first. If None, there is a
        single axis.

    Returns:
      One cost per iteration of the period.
    """
    example = jnp.asarray(setting.dataset.x_train[:1])
    key = jax.random.key(0)
    params = jax.eval_shape(setting.model.init, key, example)["params"]
    sizes = worker_axes(levels, setting.num_workers)
    return dj.communication_costs(make(0.1), params, axis_sizes=sizes)


def bytes_sent(log: dj.CommunicationCosts, iterations: int) -> np.ndarray:
    """Returns cumulative bytes sent per worker, `[iterations + 1]`, starting at 0."""
    each = np.resize(log.bytes_sent, iterations)
    return np.concatenate([[0.0], np.cumsum(each)])


def _as_bytes(x: jax.Array) -> tuple[jax.Array, float | None]:
    """Returns images and the value to divide them by: as bytes if that is exact.

    Gathering bytes is faster than gathering floats. Tokens, which are integers, stay as
    they are, with None.
    """
    if jnp.issubdtype(x.dtype, jnp.integer):
        return x, None
    for scale in (255.0, 16.0):
        levels = jnp.round(x * scale)
        if jnp.array_equal(levels / scale, x) and levels.min() >= 0:
            return levels.astype(jnp.uint8), scale
    return x, 1.0


def _inputs(x: jax.Array, scale: float | None) -> jax.Array:
    """Returns what `_as_bytes` encoded."""
    return x if scale is None else x.astype(jnp.float32) / scale


@functools.partial(jax.jit, static_argnums=0)
def _initial(model: nn.Module, keys: jax.Array, example: jax.Array) -> Any:
    """Returns the initial model of every seed, stacked along a leading axis."""
    return jax.vmap(lambda key: model.init(key, example)["params"])(keys)


def _batches(setting: Setting) -> Iterator[list[jax.Array]]:
    """Yields the example indices from one evaluation to the next.

    They are a list of equal arrays, `[seeds, n, T, batch]`, one for each call of the
    program. The host draws them, because random bits inside the program would take most
    of its compilation time.
    """
    rngs = [np.random.default_rng(seed) for seed in setting.seeds]
    n, m = setting.parts.shape
    each = setting.iterations // setting.evaluations
    calls = next(k for k in range(-(-each // LONGEST), each + 1) if each % k == 0)
    shape = (n, each, setting.batch_size)
    workers = np.arange(n)[:, None, None]
    while True:
        drawn = [setting.parts[workers, rng.integers(m, size=shape)] for rng in rngs]
        drawn = np.stack(drawn).astype(np.int32)
        yield [jnp.asarray(part) for part in np.split(drawn, calls, axis=2)]


def _without(hostile: tuple[int, ...], params: Any, axes: tuple[str, ...]) -> Any:
    """Gives hostile workers the mean of the other models, which keeps this mean."""
    if not hostile:
        return params
    n = math.prod(map(lax.axis_size, axes))
    correct = ~jnp.isin(dj.worker_index(axes), jnp.array(hostile, jnp.int32))
    share = n / (n - len(hostile))
    mean = dj.average(
        jax.tree.map(lambda x: jnp.where(correct, share * x, 0), params), axes
    )
    return jax.tree.map(lambda x, m: jnp.where(correct, x, m), params, mean)


def worker_axes(levels: Mapping[str, int] | None, num_workers: int) -> dict[str, int]:
    """Returns names and sizes of the worker axes: a single axis if `levels` is None."""
    return dict(levels) if levels else {AXIS: num_workers}


def _programs(
    make: Callable, setting: Setting, levels: Mapping[str, int] | None
) -> tuple[Callable, Callable, Callable]:
    """Builds three functions of all runs, which map over rates and seeds.

    They initialize the runs, train them, and return the model to evaluate of each.
    """
    model, n = setting.model, setting.num_workers
    levels = worker_axes(levels, n)
    axes, sizes = tuple(levels), tuple(levels.values())

    def gradient(params, batch, x_train, scale, y_train):
        x, y = _inputs(x_train[batch], scale), y_train[batch]
        # The batch, which is random, determines the random numbers.
        rngs = {"dropout": jax.random.fold_in(jax.random.key(0), batch[0])}
        return jax.grad(_loss)(params, model, x, y, train=True, rngs=rngs)

    if setting.sequential:
        gradient = jax.custom_batching.sequential_vmap(gradient)

    def start(rate, params):
        def replicate(x):
            return jnp.broadcast_to(x, (*sizes, *jnp.shape(x)))

        return jax.tree.map(replicate, (params, make(rate).init(params)))

    def advance(rate, batches, run, data):
        (x_train, scale), y_train, *_ = data
        tx = make(rate)

        def worker(batches, run):
            def iteration(run, batch):
                params, opt_state = run
                grads = gradient(params, batch, x_train, scale, y_train)
                updates, opt_state = tx.update(grads, opt_state, params)
                return (optax.apply_updates(params, updates), opt_state), None

            return lax.scan(iteration, run, batches)[0]

        # Map over the worker axes, innermost first.
        for axis in reversed(axes):
            worker = jax.vmap(worker, axis_name=axis)
        return worker(batches.reshape(*sizes, *batches.shape[1:]), run)

    def averaged(run):
        def worker(run):
            params, opt_state = run
            shown = _without(setting.hostile, params, axes)
            return dj.eval_params(opt_state, shown, axes)

        return _once(worker, axes)(run)

    if setting.sequential:
        advance = jax.custom_batching.sequential_vmap(advance)
    # Map over seeds, then over rates. All rates share initial models and batches.
    start = jax.vmap(jax.vmap(start, (None, 0)), (0, None))
    advance = jax.vmap(jax.vmap(advance, (None, 0, 0, None)), (0, None, 0, None))
    return start, advance, jax.vmap(jax.vmap(averaged))


@functools.partial(jax.jit, static_argnums=(0, 1, 2))
def _quality(
    model: nn.Module, measured: int | None, sequential: bool, params: Any, data: Any
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns train loss, test loss, and test accuracy of one model per rate and seed.

    Like `_consensus`, it does not depend on the algorithm, so that a comparison
    compiles it only once. The first three arguments are fields of `Setting`.
    """

    def quality(params, data):
        (x_train, scale), y_train, x_test, y_test = data
        inputs = _inputs(x_train[:measured], scale)
        loss = _loss(params, model, inputs, y_train[:measured])
        test_loss = _loss(params, model, x_test, y_test)
        hits = _logits(params, model, x_test).argmax(-1) == y_test
        return loss, test_loss, hits.mean()

    each = jax.custom_batching.sequential_vmap(quality) if sequential else quality
    return jax.vmap(jax.vmap(each, (0, None)), (0, None))(params, data)


@functools.partial(jax.jit, static_argnums=(0, 1))
def _consensus(
    hostile: tuple[int, ...], axes: tuple[str, ...], params: Any
) -> jax.Array:
    """Returns the consensus distance of the workers, for each rate and seed."""

    def worker(params):
        n = math.prod(map(lax.axis_size, axes))
        distance = dj.consensus_distance(_without(hostile, params, axes), axes)
        # Hostile workers, which have the mean, have a distance of 0.
        return distance / math.sqrt(1 - len(hostile) / n)

    return jax.vmap(jax.vmap(_once(worker, axes)))(params)


def _once(worker: Callable, axes: tuple[str, ...]) -> Callable:
    """Maps a function over all workers, and returns their equal results only once."""
    for axis in reversed(axes):
        worker = jax.vmap(worker, axis_name=axis, out_axes=None)
    return worker


def _logits(params: Any, model: nn.Module, x: jax.Array, **options: Any) -> jax.Array:
    return cast(jax.Array, model.apply({"params": params}, x, **options))


def _loss(
    params: Any, model: nn.Module, x: jax.Array, y: jax.Array, **options: Any
) -> jax.Array:
    logits = _logits(params, model, x, **options)
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()
