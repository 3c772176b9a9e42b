"""`dj.compare`: checks its arguments, and takes the runs in turn."""

import functools
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import numpy as np
import optax

from decentral_jax import topology
from decentral_jax._core.checks import check_int, check_interval, check_optimizer
from decentral_jax.algorithms import all_reduce_sgd, detag, send_less
from decentral_jax.communication import CommunicationCost
from decentral_jax.comparison._results import ALL_REDUCE, ALONE, Comparison, Run
from decentral_jax.comparison._training import Program, Trainer, check_enough_batches
from decentral_jax.traffic import CommunicationCosts
from decentral_jax.workers._workers import Workers, check_workers

FromRate = Callable[[float], optax.GradientTransformation]


def compare(
    init: Callable[[optax.GradientTransformation, int], Any],
    step: Callable[..., Any],
    batches: Sequence[Any] | Callable[[int], Iterable[Any]],
    evaluate: Callable[[Any], Any],
    *,
    optimizer: FromRate,
    methods: Mapping[str, FromRate],
    rates: Sequence[float],
    workers: Workers | None = None,
    steps: int | None = None,
    seeds: int = 3,
    evaluations: int = 10,
) -> Comparison:
    """Trains your program with several algorithms, and prints their losses and bytes.

    Two baselines run first: your `optimizer` on one worker, and after an all-reduce. A
    method's *share* is the part of the all-reduce's gain over one worker that it keeps.
    All runs of a seed have the same start and the same batches. A run that diverges
    becomes a row of the table, and Ctrl-C returns the runs that have finished. Progress
    goes to `sys.stderr`. :doc:`/compare` has whole programs in linen and nnx.

    Args:
      init: `init(tx, seed)` returns the arguments of `step` before its batch, for the
        optax transformation `tx`: a Flax `TrainState`, or a tuple that begins with
        `model, optimizer` of nnx, or with `params, opt_state`.
      step: Your training step for one worker, which takes these arguments and a batch.
        It must not average gradients. With an `nnx.Optimizer`, it changes its arguments
        in place. Otherwise, it returns their new values, and after them anything else.
        Each worker gets its own PRNG keys, as from `Workers.replicate`.
      batches: A list of batches, or a function from a seed to an iterable of them,
        which must be the same for the same seed. A batch is a pytree of arrays
        `[examples, ...]`, of which each of n workers gets a consecutive part. One
        worker alone gets every n-th example.
      evaluate: Returns the held-out loss of one model, as `Workers.model` gives it: the
        `TrainState`, the nnx model, or the parameters.
      optimizer: A function from a learning rate to your ordinary optimizer, such as
        `optax.adamw`.
      methods: By name, functions from a learning rate to an algorithm, such as those
        of `dj.comparison.recommended`.
      rates: The learning rates. Each has its own baselines.
      workers: The workers. The default is `dj.Workers(8)`.
      steps: Number of steps in a run. The default is the length of a list of batches.
      seeds: Number of seeds, which count from 0.
      evaluations: Number of points on a curve, at most.

    Returns:
      The runs, with their table and their plot.

    Raises:
      TypeError, ValueError: If an argument is invalid. Each method's step is traced
        before the first run, so that its errors cost no training.

    Example:
      >>> import decentral_jax as dj, jax, numpy as np, optax
      >>> def init(tx, seed):
      ...     params = jax.numpy.ones(20)
      ...     return params, tx.init(params), jax.tree_util.Partial(tx.update)
      >>> def step(params, opt_state, update, batch):  # the loss is a squared distance
      ...     updates, opt_state = update(params - batch.mean(0), opt_state, params)
      ...     return params + updates, opt_state, update
      >>> noise = np.random.default_rng(0).standard_normal((50, 4, 20), np.float32)
      >>> result = dj.compare(
      ...     init, step, list(noise), lambda params: params @ params,
      ...     workers=dj.Workers(4), optimizer=optax.sgd, rates=[0.2],
      ...     methods={"local": lambda rate: dj.local_sgd(rate, period=5)}, seeds=1,
      ... )  # doctest: +ELLIPSIS
      method      rate    loss  share  bytes per step
      one worker   0.2  ...     0%               0
      all-reduce   0.2  ...   100%             120
      local        0.2  ...   100%              24
      ...
    """
    program = _checked_program(init, step, batches, evaluate)
    workers = Workers(8) if workers is None else check_workers(workers)
    steps = _checked_steps(steps, batches)
    seeds = check_int("seeds", seeds, minimum=1)
    points = min(check_int("evaluations", evaluations, minimum=1), steps)
    evaluated = [steps * point // points for point in range(1, points + 1)]
    _check_methods(methods)
    trainers = {}
    for rate in _checked_rates(rates):
        plain = _built("optimizer", optimizer, rate)
        averaged = all_reduce_sgd(plain, axis_name=workers.axis_name)
        built = {x: _built(f"methods[{x!r}]", methods[x], rate) for x in methods}
        for name, tx in ({ALONE: plain, ALL_REDUCE: averaged} | built).items():
            trainers[name, rate] = Trainer(program, tx, workers, steps, name == ALONE)

    runs, total = [], len(trainers) * seeds
    try:
        for run in _runs(trainers, seeds, evaluated):
            runs.append(run)
    except KeyboardInterrupt:
        print(file=sys.stderr)
    comparison = Comparison(tuple(runs), is_complete=len(runs) == total)
    print(comparison)
    return comparison


def recommended(optimizer: FromRate, num_workers: int = 8) -> dict[str, FromRate]:
    """Returns two calls of :doc:`/choosing`, as `methods` for `dj.compare`.

    "DeTAG" is `dj.detag` on a ring, with `local_steps=2`. "send_less" is `dj.send_less`
    with `ratio=30` and `outer="mean"`. Add your own to the dictionary.

    Args:
      optimizer: A function from a learning rate to each worker's optimizer. In place of
        Adam or AdamW, take `dj.worker_adamw`; SGD stays as it is.
      num_workers: Number of workers.

    Example:
      >>> import decentral_jax as dj, functools
      >>> adamw = functools.partial(dj.worker_adamw, num_workers=8)
      >>> list(dj.comparison.recommended(adamw))
      ['DeTAG', 'send_less']
    """
    local = functools.partial(_built, "optimizer", optimizer)
    graph = topology.ring(check_int("num_workers", num_workers, minimum=1))
    return {
        "DeTAG": lambda rate: detag(local(rate), graph, local_steps=2),
        "send_less": lambda rate: send_less(
            local(rate), ratio=30, num_steps=None, outer="mean"
        ),
    }


def _runs(
    trainers: dict[tuple[str, float], Trainer], seeds: int, evaluated: list[int]
) -> Iterator[Run]:
    """Counts the bytes of each method, and then trains. It empties `trainers`."""
    progress = _Progress(len(trainers) * seeds, evaluated[-1])
    sent = {}
    for (name, _), trainer in trainers.items():
        if name not in sent:
            progress.show(f"tracing {name}")
            sent[name] = _bytes_by_axis(name, trainer.costs)
    next(iter(trainers.values())).check_evaluation()
    for name, rate in list(trainers):
        trainer = trainers.pop((name, rate))  # Its compiled programs end with it.
        for seed in range(seeds):
            report = progress.begin(f"{name}, rate {rate:g}, seed {seed}")
            curve = trainer.curve(seed, evaluated, report)
            yield Run(name, rate, seed, curve, sent[name])


def _bytes_by_axis(
    name: str, costs: Callable[[], list[CommunicationCost]]
) -> dict[str, float]:
    try:
        return CommunicationCosts(tuple(costs()), period=None).bytes_by_axis
    except Exception as error:
        error.add_note(f"dj.compare was trying the step with {name!r}.")
        raise


class _Progress:
    """One line for each run. On a terminal, it also shows the run's steps."""

    def __init__(self, runs: int, steps: int):
        self._runs = runs
        self._steps = steps
        self._begun = 0
        self._start = time.monotonic()

    def show(self, text: str, stays: bool = False) -> None:
        """Writes a line, which the next one replaces unless it stays."""
        line = f"[{time.monotonic() - self._start:4.0f} s] {text}"
        if sys.stderr.isatty():
            print(f"\r\x1b[K{line}", end="\n" * stays, file=sys.stderr, flush=True)
        elif stays:
            print(line, file=sys.stderr, flush=True)

    def begin(self, name: str) -> Callable[[int, float], None]:
        """Announces a run, and returns the function that takes its evaluations."""
        self._begun += 1
        title = f"run {self._begun} of {self._runs}: {name}"
        self.show(title)
        return functools.partial(self._report, title)

    def _report(self, title: str, step: int, loss: float) -> None:
        has_ended = step == self._steps or not math.isfinite(loss)
        self.show(f"{title}: loss {loss:.4g} after {step} steps", stays=has_ended)


def _checked_program(init: Any, step: Any, batches: Any, evaluate: Any) -> Program:
    functions = {"init(tx, seed)": init, "step": step, "evaluate(model)": evaluate}
    for name, function in functions.items():
        if not callable(function):
            raise TypeError(
                f"{name} must be a function, got a {type(function).__name__}: call "
                "dj.compare(init, step, batches, evaluate, ...)."
            )
    if callable(batches):
        return Program(init, step, cast(Any, batches), evaluate)
    if not isinstance(batches, Sequence):
        raise TypeError(
            "batches must be a list or a function, because every run reads them again, "
            f"got a {type(batches).__name__}: pass a list of the batches, or a "
            "function from a seed to an iterator over them."
        )
    return Program(init, step, lambda seed: batches, evaluate)


def _checked_steps(steps: int | None, batches: Any) -> int:
    if steps is None and callable(batches):
        raise TypeError(
            "steps is needed if batches is a function: pass the length of a run."
        )
    steps = check_int("steps", len(batches) if steps is None else steps, minimum=1)
    if not callable(batches):
        check_enough_batches(len(batches), steps)
    return steps


def _check_methods(methods: Any) -> None:
    if not isinstance(methods, Mapping) or not all(isinstance(x, str) for x in methods):
        raise TypeError(
            f"methods must map names to functions, got {methods!r}: pass, for example, "
            '{"local": lambda rate: dj.local_sgd(rate, period=4)}.'
        )
    if taken := sorted({ALONE, ALL_REDUCE} & methods.keys()):
        raise ValueError(
            f"methods must not have the name {taken[0]!r}, which is that of a baseline "
            "that always runs: leave that method out, or rename it."
        )


def _checked_rates(rates: Any) -> list[float]:
    if isinstance(rates, str) or not isinstance(rates, Iterable) or not np.size(rates):
        raise TypeError(
            f"rates must be a list of learning rates, got {rates!r}: pass, for "
            "example, [1e-3]. Build a schedule from the rate in optimizer and methods."
        )
    checked = [float(check_interval("rates", x, 0.0, math.inf, "left")) for x in rates]
    return list(dict.fromkeys(checked))


def _built(name: str, from_rate: Any, rate: float) -> optax.GradientTransformation:
    """Returns the transformation of an argument, for one learning rate."""
    if not callable(from_rate):
        raise TypeError(
            f"{name} must be a function of the learning rate, got a "
            f"{type(from_rate).__name__}: write lambda rate: before it, and use rate "
            "in it."
        )
    tx: Any = from_rate(rate)
    check_optimizer(f"the result of {name}", tx)
    return tx
