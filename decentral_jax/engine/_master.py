"""The master: applies gradients as they arrive, and sends parameters to the workers."""

import logging
import queue
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.wording import counted
from decentral_jax._evaluation.models import evaluated
from decentral_jax.engine._actors import Actors
from decentral_jax.engine._programs import NO_MESH, step_of
from decentral_jax.engine._progress import Progress
from decentral_jax.engine._state import Column, Saver, State
from decentral_jax.engine._threads import Threads
from decentral_jax.engine._worker import (
    Ended,
    Failed,
    Gradient,
    Ready,
    Report,
    Skipping,
)
from decentral_jax.traces import Trace
from decentral_jax.transforms._asynchronous._weight_prediction import (
    WeightPredictionState,
)
from decentral_jax.transforms._base._checked import states_in

logger = logging.getLogger(__name__)
_evaluated = jax.jit(evaluated)

# Times that a worker may fail with one batch. The others would train on without it.
TRIES = 3


class Run(NamedTuple):
    """The result of training with `dj.engine.run`.

    Below, K is the number of gradients that the master has applied.
    """

    # The master's final parameters, in the dtypes of the initial ones. With
    # `dj.weight_prediction`, they are its prediction; `eval_params` is its own model.
    params: Any
    opt_state: optax.OptState  # The final state of the optimizer.
    model_state: Any  # The final model state, such as batch statistics, or None.
    # The loss and the other metrics by name, or an empty dictionary unless you passed
    # `has_aux=True`. Each value is an array [K, ...] with one row per applied gradient.
    metrics: dict[str, np.ndarray]
    # Records which worker sent each applied gradient, and the gradient's staleness: the
    # number of updates by which it was out of date. To replay the run, pass the trace
    # to `dj.asynchronous`. The trace is None with `synchronous=True`.
    trace: Trace | None
    # For each applied gradient, the index of its batch among the batches of the worker
    # that sent it. The shape is [K].
    batch_indices: np.ndarray
    # A histogram: entry s is the number of applied gradients whose staleness was s.
    staleness_counts: np.ndarray
    refused: int  # Number of gradients that were not applied because of NaN or inf.
    # One entry for each time that a failed worker was replaced. An entry is a pair: the
    # worker's index, and the number of gradients that the master had applied before the
    # replacement.
    replaced: list[tuple[int, int]]
    # Duration of training. It excludes the setup: loading each worker's first batch,
    # and compiling the gradient function and the master's update.
    seconds: float
    gradients_per_second: float  # Number of applied gradients divided by `seconds`.
    master_seconds: float  # Part of `seconds` that the master spent on updates.

    @property
    def eval_params(self) -> Any:
        """The model to evaluate, which an optimizer may keep apart from `params`."""
        with jax.set_mesh(NO_MESH):
            return evaluated(self.opt_state, self.params)


class Options(NamedTuple):
    """Arguments of `run` that only the master uses."""

    num_gradients: int
    num_workers: int
    synchronous: bool
    has_loss: bool  # whether each gradient arrives with its loss
    max_staleness: float  # infinite if unbounded
    timeout: float
    max_failures: int
    max_refused: int
    checkpoint_every: int
    on_progress: Callable[[Progress], Any] | None
    mesh: jax.sharding.Mesh  # that of the caller, for `on_progress`


class Master:
    """The master's model, and its view of the workers.

    It changes the `state` in place. Each call of `workers.start` and `workers.send`
    results in exactly one report, after any number of `Skipping`.
    """

    def __init__(
        self,
        state: State,
        optimizer: optax.GradientTransformation,
        workers: Threads | Actors,
        saver: Saver | None,
        options: Options,
    ):
        self._state = state
        self._step = step_of(
            optimizer,
            state.model,
            state.master,
            state.opt_state,
            # One worker's model state counts as much as in a mean over all workers.
            share=1.0 if options.synchronous else 1 / options.num_workers,
            num_workers=options.num_workers,
            has_loss=options.has_loss,
        )
        self._workers = workers
        self._saver = saver
        self._options = options
        self._alive = set(range(options.num_workers))  # workers with batches left
        self._given: dict[int, int] = {}  # number of updates in each worker's params
        self._arrived: dict[int, Gradient] = {}  # not yet applied, the oldest first
        self._updates = 0  # number of steps since the start or the resume
        # By worker: refusals since its last finite gradient, and failures of its batch.
        self._refused_in_row: Counter[int] = Counter()
        self._failed_in_row: Counter[int] = Counter()
        self._predicts = bool(states_in(state.opt_state, WeightPredictionState))

    def prepare(self, check: Callable[[int, Any], None]) -> None:
        """Starts the workers and compiles their programs, which is not timed.

        `check` checks the gradient of a worker for the types of its first batch.
        """
        for worker in sorted(self._alive):
            self._workers.start(worker)
        starting = set(self._alive)
        while starting:
            # Each worker reports its first batch, for which its gradient is compiled.
            match report := self._receive(starting):
                case Ready(worker, batch):
                    check(worker, batch)
                    self._workers.prepare(worker, self._state.model, batch)
                    starting.discard(worker)
                case Ended(worker) if not self._state.next_batches[worker]:
                    raise ValueError(
                        f"batches({worker}) must have at least one batch for worker "
                        f"{worker}, got none."
                    )
                case _:
                    # A resumed run may have used all batches of a worker.
                    self._take(report)
                    starting &= self._alive
        # Compile the usual step. The last synchronous step may have fewer gradients.
        options = self._options
        self._step(options.num_workers if options.synchronous else 1)

    def train(self) -> Run:
        """Applies `num_gradients` gradients, and measures the time."""
        options, state = self._options, self._state
        start = time.perf_counter() - state.seconds
        for worker in sorted(self._alive):
            self._send(worker)
        # Apply gradients that are due; if there are none, wait for the next report.
        while (before := len(state.applied)) < options.num_gradients:
            due = self._due()
            if not due:
                self._take(self._receive(self._alive - set(self._arrived)))
                continue
            began = time.perf_counter()
            self._apply(due)
            now = time.perf_counter()
            state.master_seconds += now - began
            state.seconds = now - start
            # Save after each period between checkpoints, and after the last step.
            count, every = len(state.applied), options.checkpoint_every
            complete = count // every > before // every
            if self._saver is not None and (complete or count == options.num_gradients):
                self._saver.save(state)
            if options.on_progress is not None:
                progress = Progress(
                    applied=count,
                    num_gradients=options.num_gradients,
                    seconds=state.seconds,
                    staleness=int(state.applied.rows[-1, 1]),
                    refused=state.refused,
                    replaced=len(state.replaced),
                    params=self._own_params(),
                    model_state=state.model.state,
                    metrics=state.last_metrics,
                )
                with jax.set_mesh(options.mesh):
                    options.on_progress(progress)
        return result_of(state, options)

    def _own_params(self) -> Any:
        """Returns the master's model, even if the workers get a prediction of it."""
        opt_state, params = self._state.opt_state, self._state.model.params
        return _evaluated(opt_state, params) if self._predicts else params

    def _due(self) -> list[int]:
        """Returns the workers whose gradients the master must apply now, if any."""
        # Synchronous: wait for all workers, or for as many as the last step needs.
        # Sort them, so that the order of the sum does not depend on arrivals.
        if self._options.synchronous:
            left = self._options.num_gradients - len(self._state.applied)
            count = min(len(self._alive), left)
            enough = len(self._arrived) >= count
            return sorted(self._arrived)[:count] if enough else []
        bound = self._options.max_staleness
        for worker in self._arrived:
            # Apply this gradient only if all others can still be applied afterward
            # within the bound, one per tick, the stalest first.
            others = sorted(self._given[v] for v in self._given if v != worker)
            ticks = range(self._updates + 1, self._updates + 1 + len(others))
            if all(k - x <= bound for k, x in zip(ticks, others, strict=True)):
                return [worker]
        return []

    def _apply(self, due: list[int]) -> None:
        """Takes one step with the mean of these workers' gradients."""
        # Average the gradients and update the model in one compiled program.
        options, state = self._options, self._state
        gradients = [self._arrived.pop(worker) for worker in due]
        step = self._step(len(due))
        # In a synchronous run, no gradient is stale.
        staleness = self._updates - self._given[due[0]]
        extra_args: dict[str, Any] = {"staleness": np.int32(staleness)}
        if len(due) == 1:
            extra_args["worker"] = np.int32(due[0])
        if options.has_loss:
            losses = [gradient.metrics["loss"] for gradient in gradients]
            extra_args["value"] = np.mean(losses, dtype=jnp.result_type(float))
        results = [gradient.value for gradient in gradients]
        sent, state.master, state.opt_state = step(
            state.master, state.opt_state, results, extra_args
        )
        state.model = sent or state.master
        # Record each gradient with its staleness and metrics.
        for gradient in gradients:
            self._check_metrics(gradient)
            worker, index = gradient.worker, gradient.batch_index
            del self._given[worker]
            state.applied.append((worker, staleness, index))
            state.next_batches[worker] = index + 1
            for name, value in gradient.metrics.items():
                first = np.empty((0, *value.shape), value.dtype)
                state.metrics.setdefault(name, Column(first)).append(value)
        self._updates += 1
        if len(state.applied) < options.num_gradients:
            for worker in due:
                self._send(worker)
        # Wait only after sending, so that the workers start as early as possible.
        jax.block_until_ready((state.model, state.opt_state))

    def _take(self, report: Report) -> None:
        """Processes a worker's report."""
        match report:
            case Skipping():
                pass  # The timeout begins again.
            case Ready(worker):
                self._send(worker)
            case Gradient(worker, finite=True):
                del self._failed_in_row[worker], self._refused_in_row[worker]
                self._arrived[worker] = report
            case Gradient(worker):  # Not finite.
                del self._failed_in_row[worker]
                self._refuse(report)
            case Ended(worker):
                self._end(worker)
            case Failed(worker, error):
                self._given.pop(worker, None)
                self._replace(worker, error)

    def _end(self, worker: int) -> None:
        """Continues without a worker, or raises an error if it was the last one."""
        self._alive.discard(worker)
        self._given.pop(worker, None)
        if not self._alive:
            raise ValueError(
                f"batches must last for num_gradients={self._options.num_gradients} "
                "gradients, but all workers' batches ended after "
                f"{len(self._state.applied)} were applied."
            )

    def _check_metrics(self, report: Gradient) -> None:
        """Checks that metrics have the names and shapes of earlier ones."""
        before, now = (
            {name: f"{x.dtype}{list(x.shape)}" for name, x in metrics.items()}
            for metrics in (self._state.last_metrics, report.metrics)
        )
        if self._state.applied and now != before:
            raise ValueError(
                "gradient must return metrics of the same names and types in each "
                f"call, {before}, got {now} with batch {report.batch_index} of "
                f"worker {report.worker}: return numbers, such as means over the batch."
            )

    def _send(self, worker: int) -> None:
        """Sends the current model to a worker."""
        self._given[worker] = self._updates
        self._workers.send(worker, self._state.model)

    def _receive(self, waited_for: set[int]) -> Report:
        """Returns the next report, or raises an error with the missing workers."""
        timeout = self._options.timeout
        try:
            return self._workers.next_report(timeout)
        except queue.Empty:
            raise TimeoutError(
                f"nothing arrived within timeout={timeout} seconds; waiting for "
                f"workers {sorted(waited_for)}, {len(self._state.applied)} of "
                f"{self._options.num_gradients} gradients were applied."
            ) from None

    def _replace(self, worker: int, error: BaseException) -> None:
        """Restarts a worker that failed, or raises an error after too many failures."""
        limit, state = self._options.max_failures, self._state
        if len(state.replaced) >= limit:
            raise RuntimeError(
                f"worker {worker} failed with {type(error).__name__} after "
                f"max_failures={limit} replacements, with "
                f"{counted(len(state.applied), 'gradient')} applied."
            ) from error
        self._failed_in_row[worker] += 1
        if self._failed_in_row[worker] >= TRIES:
            raise RuntimeError(
                f"worker {worker} failed with {type(error).__name__} in {TRIES} tries "
                f"of its batch {state.next_batches[worker]}, with "
                f"{counted(len(state.applied), 'gradient')} applied: correct the "
                "cause above, or let batches leave out that batch."
            ) from error
        # `start` reports again, and the worker then receives the current parameters.
        tick = len(state.applied)
        state.replaced.append((worker, tick))
        logger.info(
            "worker %d failed at tick %d and is replaced: %r", worker, tick, error
        )
        self._workers.start(worker)

    def _refuse(self, report: Gradient) -> None:
        """Refuses a worker's non-finite gradient, and sends the new model to it."""
        worker = report.worker
        self._state.next_batches[worker] = report.batch_index + 1
        self._state.refused += 1
        self._refused_in_row[worker] += 1
        limit = self._options.max_refused
        if self._refused_in_row[worker] > limit:
            raise FloatingPointError(
                f"more than max_refused={limit} gradients of worker {worker} in a row "
                f"were not finite; {len(self._state.applied)} were applied: check that "
                "worker's batches, or lower the learning rate."
            )
        if self._refused_in_row[worker] == 1:
            logger.warning(
                "a gradient of worker %d is not finite and is refused", worker
            )
        self._send(worker)


def result_of(state: State, options: Options) -> Run:
    """Returns the result of a run in its final state."""
    # Columns of the applied gradients, each of shape [K].
    workers, staleness, batches = state.applied.rows.T
    trace = Trace(workers, staleness, options.num_workers)
    return Run(
        params=state.model.params,
        opt_state=state.opt_state,
        model_state=state.model.state,
        metrics={name: column.rows for name, column in state.metrics.items()},
        trace=None if options.synchronous else trace,
        batch_indices=batches,
        staleness_counts=np.bincount(staleness),
        refused=state.refused,
        replaced=state.replaced,
        seconds=state.seconds,
        gradients_per_second=options.num_gradients / state.seconds,
        master_seconds=state.master_seconds,
    )
