"""`dj.compare`, and the checks of its arguments."""

import contextlib
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from decentral_jax._core.checks import check_bool, check_int, check_interval
from decentral_jax._core.jax_private import inside_jit
from decentral_jax._core.wording import counted
from decentral_jax._processes._interrupts import uninterrupted
from decentral_jax._workers._workers import Workers, check_workers
from decentral_jax.comparison import _methods
from decentral_jax.comparison._data import (
    check_examples,
    part_of,
    read_batches,
    with_merged_axes,
)
from decentral_jax.comparison._methods import Method, Optimizer, Rate
from decentral_jax.comparison._papers import paper_methods
from decentral_jax.comparison._program import Program
from decentral_jax.comparison._results import Comparison
from decentral_jax.comparison._schedule import Schedule
from decentral_jax.comparison._survey import surveys
from decentral_jax.comparison._training import Task, Trainer
from decentral_jax.planning._network import Network


def compare(
    init: Callable[[Any, int], Any],
    step: Callable[..., Any],
    batches: Iterable[Any] | Callable[[int], Iterable[Any]] | None,
    evaluate: Callable[..., Any],
    *,
    optimizer: Optimizer,
    methods: Mapping[str, Optimizer] | None = None,
    rates: Sequence[float] | None = None,
    papers: bool = False,
    examples: Any = None,
    higher_is_better: bool = False,
    network: Network | None = None,
    compute: float | None = None,
    workers: Workers | None = None,
    steps: int | None = None,
    seeds: int = 3,
    evaluations: int = 10,
) -> Comparison:
    """Trains your program with several algorithms, and prints their losses and bytes.

    Two baselines run first: your `optimizer` on one worker, and after an all-reduce. A
    method's *share* is its part of the all-reduce's loss reduction over one worker.
    All runs of a seed have the same start and the same batches. A run that diverges or
    fails becomes a row of the table, and Ctrl-C returns the runs that have ended.
    Progress goes to `sys.stderr`. :doc:`/compare` has whole programs.

    Args:
      init: `init(tx, seed)` returns the state: the first argument of `step`, or a tuple
        of its first arguments. These are any pytrees, in which all optimizers are built
        from the optax transformation `tx`. Each worker gets a copy, with its own PRNG
        keys, as from `Workers.replicate`.
      step: Your training step for one worker, which JAX can trace, and which does not
        average gradients. It takes the state, and then a batch, or the items of a batch
        that is a tuple. A further parameter named `tx` gets `tx`, and one named `key`
        or `rng` a new PRNG key. It returns the new value of each argument of the state,
        except for objects that it changes in place. Other results are ignored.
      batches: An iterable of batches, or a function from a seed to one, or None for a
        step that gathers its own data. A batch is a pytree of arrays `[examples, ...]`,
        of which each of n workers gets a consecutive part. One worker alone gets every
        n-th example. A list or a loader is repeated until the run has its `steps`. A
        stream is read once, into a temporary file.
      evaluate: Returns the held-out loss. It gets as many of the state's arguments as
        it requires, with the parameters of `dj.eval_params`, the workers' mean of other
        real numbers, and None in place of the states of `tx`.
      optimizer: The optax optimizer of your all-reduce. With `rates`, a function from a
        learning rate to it, such as `optax.adamw`. For several optimizers with
        different settings, pass a tuple or a dictionary; `tx` then has that form, too.
      methods: Algorithms by name, in the same form as `optimizer`. The default is
        `dj.comparison.recommended`.
      rates: Learning rates to try. The table shows each method at its best one.
      papers: Whether to add DeTAG, DEF-A, D-GraB, APAM, and Multi-Level Local SGD.
      examples: The whole training set, in the form of a batch, for D-GraB.
      higher_is_better: Whether `evaluate` returns a score, such as an accuracy.
      network: A `dj.planning.Network`. With it, the comparison also shows the time to
        the all-reduce's loss, and names one call. The default `methods` then include an
        all-reduce in bfloat16.
      compute: With `network`, the seconds that one worker computes per step.
      workers: The workers. The default is eight, or as many as `network` has.
      steps: Number of steps in a run. The default is the length of `batches`.
      seeds: Number of seeds, which count from 0.
      evaluations: Number of points on a curve, at most.

    Returns:
      The runs, with their tables and their plot.

    Raises:
      TypeError, ValueError: If an argument is invalid, or if the step does not train
        with `tx`. All batches are checked, and each method's step is traced, before the
        first run.

    Example:
      >>> import decentral_jax as dj, jax, numpy as np, optax
      >>> def init(tx, seed):
      ...     params = jax.numpy.ones(20)
      ...     return params, tx.init(params)
      >>> def step(params, opt_state, batch, tx):  # the loss is a squared distance
      ...     updates, opt_state = tx.update(params - batch.mean(0), opt_state, params)
      ...     return params + updates, opt_state
      >>> noise = np.random.default_rng(0).standard_normal((50, 4, 20), np.float32)
      >>> result = dj.compare(
      ...     init, step, noise, lambda params: params @ params,
      ...     workers=dj.Workers(4), optimizer=optax.sgd, rates=[0.2],
      ...     methods={"local": lambda rate: dj.local_sgd(rate, period=5)}, seeds=1,
      ... )  # doctest: +ELLIPSIS
      method      rate    loss  share  bytes per step
      one worker   0.2  ...     0%               0
      all-reduce   0.2  ...   100%             120
      local        0.2  ...   100%              24
      ...
    """
    if inside_jit():
        raise TypeError(
            "dj.compare must run outside of jax.jit, since it compiles each method "
            "itself: remove the jit around the function that calls it."
        )
    program = _checked_program(init, step, evaluate)
    link = _checked_link(network, compute)
    workers = _checked_workers(workers, network)
    seeds = check_int("seeds", seeds, minimum=1)
    evaluations = check_int("evaluations", evaluations, minimum=1)
    check_bool("higher_is_better", higher_is_better)
    if not check_bool("papers", papers) and examples is not None:
        raise ValueError(
            "examples are only for D-GraB: pass papers=True, or leave them out."
        )
    checked_rates = _checked_rates(rates)
    n = workers.num_workers
    required = _methods.baselines(optimizer, workers)
    alone = required[_methods.ALONE]
    if methods is not None:
        required |= _methods.own_methods(methods)
    optimizers = _checked_optimizers(required, checked_rates[0])
    rows: dict[str, Method | str] = dict(required)
    if methods is None and link is not None:  # Only its time is of interest.
        half = _methods.rounded_all_reduce(optimizer, "bfloat16", workers.axis_name)
        rows[f"{_methods.ALL_REDUCE} bfloat16"] = half
    if methods is None:
        rows |= _methods.recommended_on(
            optimizer, n, workers.axis_name, [_methods.RATIO]
        )

    schedule = Schedule(checked_rates, link)
    try:
        names = ", ".join(rows) + ", and the papers" * papers
        schedule.show(f"comparing on {counted(n, 'worker')}: {names}", stays=True)
        by_seed = read_batches(batches, steps, seeds, n)
        batch = by_seed[0][0]
        if examples is not None:
            check_examples(examples, batch)
        with _blaming_worker_axis(program, alone, checked_rates[0], batch, workers):
            found = [*surveys(program, optimizers, part_of(batch, n), workers, seeds)]
            task = Task(program, workers, by_seed, examples, found)
            if papers:
                added = paper_methods(optimizer, workers, found[0], batch, examples)
                rows |= {name: x for name, x in added.items() if name not in rows}
            rows = {
                k: _methods.with_call_for_each(x, optimizers) for k, x in rows.items()
            }
            schedule.prepare(task, rows, optional=rows.keys() - required.keys())
        points = min(evaluations, task.steps)
        schedule.run(seeds, [task.steps * k // points for k in range(1, points + 1)])
    except KeyboardInterrupt:
        print(file=sys.stderr)
    # Ctrl-C may still be on its way from the last step, or may come again.
    while True:
        with contextlib.suppress(KeyboardInterrupt):
            return _printed(schedule, higher_is_better)


@contextlib.contextmanager
def _blaming_worker_axis(
    program: Program,
    alone: Method,
    rate: Rate,
    batch: Any,
    workers: Workers,
) -> Iterator[None]:
    """Replaces an error of the step if its cause is an axis too many in the batch."""

    def takes(batch: Any) -> bool:
        part = part_of(batch, workers.num_workers)
        try:
            found = [*surveys(program, alone(rate), part, workers, seeds=1)]
            task = Task(program, workers, [[batch]], None, found)
            Trainer(task, alone, alone(rate), workers).costs()
        except Exception:
            return False
        return True

    try:
        yield
    except Exception as error:
        merged = with_merged_axes(batch)
        if merged is None or takes(batch) or not takes(merged):
            raise
        raise ValueError(
            "a batch must hold arrays [examples, ...] without an axis of workers, got "
            f"the shapes {jax.tree.map(np.shape, batch)}, which step takes only with "
            "the first two axes merged: reshape each array with "
            "x.reshape(-1, *x.shape[2:]), also those of a dj.data.Loader."
        ) from error


@uninterrupted
def _printed(schedule: Schedule, higher_is_better: bool) -> Comparison:
    comparison = schedule.result(higher_is_better)
    print(comparison)
    return comparison


def _checked_program(init: Any, step: Any, evaluate: Any) -> Program:
    functions = {"init(tx, seed)": init, "step": step, "evaluate(model)": evaluate}
    for name, function in functions.items():
        if not callable(function):
            raise TypeError(
                f"{name} must be a function, got a {type(function).__name__}: call "
                "dj.compare(init, step, batches, evaluate, ...)."
            )
    return Program(init, step, evaluate)


def _checked_optimizers(methods: Mapping[str, Method], rate: Rate) -> Any:
    """Returns the user's optimizers, of which each method must have as many."""
    optimizers = methods[_methods.ALONE](rate)
    expected = _methods.each(lambda _: "tx", optimizers)
    for name, method in methods.items():
        if (found := _methods.each(lambda _: "tx", method(rate))) != expected:
            raise TypeError(
                f"methods[{name!r}] must have the form of optimizer, {expected!r}, got "
                f"{found!r}: pass one algorithm for each optimizer."
            )
    return optimizers


def _checked_link(network: Any, compute: Any) -> tuple[Network, float] | None:
    if network is None and compute is None:
        return None
    if not isinstance(network, Network):
        raise TypeError(
            f"network must be a dj.planning.Network, got {network!r}: pass, for "
            "example, dj.planning.Network(bandwidth=125e6, num_workers=8)."
        )
    if compute is None:
        raise TypeError(
            "compute is needed with network: pass the seconds that one worker computes "
            "per step."
        )
    return network, float(check_interval("compute", compute, 0.0, math.inf, "left"))


def _checked_workers(workers: Any, network: Network | None) -> Workers:
    if workers is None:
        return Workers(8 if network is None else network.num_workers)
    n = check_workers(workers).num_workers
    if network is not None and network.num_workers != n:
        raise ValueError(
            f"network must have the {n} workers of the comparison, got "
            f"{network.num_workers}: pass num_workers={n}, or leave out workers."
        )
    return workers


def _checked_rates(rates: Any) -> list[Rate]:
    if rates is None:
        return [None]
    if isinstance(rates, str) or not isinstance(rates, Iterable) or not np.size(rates):
        raise TypeError(
            f"rates must be a list of learning rates, got {rates!r}: pass, for "
            "example, [1e-3]. Build a schedule from the rate in optimizer and methods."
        )
    checked = [float(check_interval("rates", x, 0.0, math.inf, "left")) for x in rates]
    return list(dict.fromkeys(checked))
