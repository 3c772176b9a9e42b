"""A trace lists the order in which gradients arrive, and how out of date each is.

Each arrival of a gradient at the master is one *tick*. This module generates traces
from the speeds or delays that you specify, and `decentral_jax.engine` records those of
real runs. `dj.asynchronous` replays them; see :doc:`/reference/engine`.
"""

import dataclasses
import heapq
import math
import os
from fractions import Fraction

import numpy as np
from numpy.typing import ArrayLike

from decentral_jax._core.bounded_json import GIB, KIB, LimitError, check_size
from decentral_jax._core.bounded_npz import open_npz
from decentral_jax._core.checks import check_int, check_unmasked
from decentral_jax._core.files import replacing
from decentral_jax._core.wording import later_format

__all__ = ["Trace", "from_speeds", "load", "round_robin", "uniform_delay"]


_FORMAT = 1  # of the files; those without a number have format 1
_MAX_BYTES = 2 * GIB  # after decompression
_MAX_WORKERS = 2**31 - 1  # indices and the saved number are int32


@dataclasses.dataclass(frozen=True, eq=False)
class Trace:
    r"""The order in which the workers' gradients arrive in asynchronous training.

    A trace has :math:`K` ticks, numbered from 0. At tick :math:`k`, the master applies
    the gradient of worker :math:`w_k` to the current model :math:`x_k`. The worker
    computed this gradient at :math:`x_{k - \tau_k}`, the model of :math:`\tau_k` ticks
    earlier.

    Attributes:
      workers: Worker :math:`w_k` at each tick, shape `[K]`, int32.
      staleness: Staleness :math:`\tau_k` at each tick :math:`k`, with
        :math:`0 \le \tau_k \le k`. Shape `[K]`, int32.
      num_workers: Number of workers n.

    Example:
      >>> import decentral_jax as dj
      >>> trace = dj.traces.Trace([0, 1, 0], [0, 1, 1], num_workers=2)
      >>> len(trace)
      3
    """

    workers: np.ndarray
    staleness: np.ndarray
    num_workers: int

    def __post_init__(self):
        n = check_int("num_workers", self.num_workers, minimum=1)
        if n > _MAX_WORKERS:
            raise ValueError(
                f"num_workers must be at most {_MAX_WORKERS}, got {n}: number the "
                "workers consecutively from 0."
            )
        object.__setattr__(self, "num_workers", n)
        for name in ("workers", "staleness"):
            check_unmasked(name, getattr(self, name))
            value = np.asarray(getattr(self, name))
            if value.ndim != 1 or value.dtype.kind not in "iu" or not value.size:
                raise ValueError(
                    f"{name} must be a vector of at least one integer, with "
                    f"one entry per tick; got shape {value.shape}, dtype {value.dtype}."
                )
            object.__setattr__(self, name, value)
        if self.workers.shape != self.staleness.shape:
            raise ValueError(
                "staleness must have as many entries as workers, "
                f"{len(self.workers)}, got {len(self.staleness)}."
            )
        # Report the first tick with an invalid worker or staleness.
        unknown = (self.workers < 0) | (self.workers >= n)
        if unknown.any():
            k = int(np.argmax(unknown))
            raise ValueError(
                f"workers must be below num_workers={n}, got {self.workers[k]} at "
                f"tick {k}."
            )
        ticks = np.arange(len(self.workers))
        early = (self.staleness < 0) | (self.staleness > ticks)
        if early.any():
            k = int(np.argmax(early))
            raise ValueError(
                f"staleness at tick {k} must be from 0 to {k}, the number of updates "
                f"so far, got {self.staleness[k]}."
            )
        # Convert only after the checks, because numbers beyond int32 would wrap around.
        for name in ("workers", "staleness"):
            value = getattr(self, name).astype(np.int32)
            value.setflags(write=False)
            object.__setattr__(self, name, value)

    def __len__(self) -> int:
        """Returns the number of ticks K."""
        return len(self.workers)

    def save(self, path: str | os.PathLike) -> None:
        """Writes the trace to a NumPy `.npz` file. No extension is added to `path`.

        If writing fails, an earlier file stays as it is.

        Raises:
          ValueError: If the arrays of the trace take about 2 GiB or more, which is too
            large for `load`.
        """
        try:
            # The headers of the arrays and the two numbers take less than 1 KiB.
            check_size(self.workers.nbytes + self.staleness.nbytes + KIB, _MAX_BYTES)
        except LimitError as error:
            raise ValueError(
                f"the trace of {len(self):,} ticks cannot be saved, because {error}: "
                "save its arrays workers and staleness with np.save."
            ) from error
        # `savez` would append ".npz" to a path, but not to an open file.
        with replacing(path) as partial, partial.open("wb") as file:
            np.savez_compressed(
                file,
                format=np.int32(_FORMAT),
                workers=self.workers,
                staleness=self.staleness,
                num_workers=np.int32(self.num_workers),
            )


def load(path: str | os.PathLike) -> Trace:
    """Reads a trace that `Trace.save` wrote.

    Raises:
      FileNotFoundError: If the file does not exist.
      ValueError: If the file does not hold a valid trace, if it exceeds 2 GiB after
        decompression, or if its format is too new for this version of the library.

    Example:
      >>> import decentral_jax as dj, pathlib, tempfile
      >>> path = pathlib.Path(tempfile.mkdtemp()) / "trace.npz"
      >>> dj.traces.round_robin(4, 100).save(path)
      >>> dj.traces.load(path).num_workers
      4
    """
    try:
        with open_npz(os.path.expanduser(os.fsdecode(path)), _MAX_BYTES) as file:
            found = int(file.get("format", 1))
            if found <= _FORMAT:
                num_workers = int(file["num_workers"])
                return Trace(file["workers"], file["staleness"], num_workers)
    except FileNotFoundError:
        raise
    except LimitError as error:
        raise ValueError(
            f"{path} cannot be read, because {error}: if it is a trace, pass the "
            "arrays of np.load to Trace."
        ) from error
    except Exception as error:  # NumPy and zipfile raise many types for broken files.
        raise ValueError(f"{path} is not a trace: {error}.") from error
    raise ValueError(later_format(path, found, _FORMAT))


def round_robin(num_workers: int, num_ticks: int) -> Trace:
    """Returns the trace of equally fast workers, which deliver gradients in turn.

    The first gradient has a staleness of 0. The staleness then grows by 1 with each
    gradient until it reaches `num_workers - 1`, and stays at that value.

    Example:
      >>> import decentral_jax as dj
      >>> trace = dj.traces.round_robin(3, 5)
      >>> trace.workers.tolist(), trace.staleness.tolist()
      ([0, 1, 2, 0, 1], [0, 1, 2, 2, 2])
    """
    n = check_int("num_workers", num_workers, minimum=1)
    ticks = np.arange(check_int("num_ticks", num_ticks, minimum=1))
    return Trace(ticks % n, np.minimum(ticks, n - 1), n)


def from_speeds(
    seconds: ArrayLike, num_ticks: int, *, jitter: float = 0.0, seed: int = 0
) -> Trace:
    """Returns the trace of workers that compute gradients at given speeds.

    Each worker starts its next gradient as soon as its previous one has reached the
    master. Gradients that arrive at the same time are applied in the order of the
    workers' numbers.

    Args:
      seconds: One positive number per worker: the mean time that this worker needs for
        a gradient, in seconds.
      num_ticks: Total number of gradients that arrive at the master.
      jitter: Standard deviation of the logarithm of a worker's time per gradient. The
        times follow a log-normal distribution. With 0.1, their standard deviation is
        about 10% of the mean time. With 0, each gradient takes exactly the mean time.
      seed: Seed for the random numbers of the jitter.

    Example:
      >>> import decentral_jax as dj
      >>> trace = dj.traces.from_speeds([1.0, 2.5], 6)  # the second worker is slow
      >>> trace.workers.tolist(), trace.staleness.tolist()
      ([0, 0, 1, 0, 0, 0], [0, 0, 2, 1, 0, 0])
    """
    check_unmasked("seconds", seconds)
    means = np.asarray(seconds, np.float64)
    valid = np.isfinite(means) & (means > 0)
    if means.ndim != 1 or not means.size or not valid.all():
        raise ValueError(
            f"seconds must be positive, with one entry per worker, got {seconds!r}."
        )
    num_ticks = check_int("num_ticks", num_ticks, minimum=1)
    if not 0 <= jitter < np.inf:
        raise ValueError(f"jitter must be at least 0 and finite, got {jitter!r}.")
    rng = np.random.default_rng(check_int("seed", seed, minimum=0))

    # Exact times: sums of rounded ones would arrive before or after equal ones.
    # Integers, in a unit that divides all times, are faster than fractions.
    fractions = [Fraction(repr(float(mean))) for mean in means]
    unit = math.lcm(*(time.denominator for time in fractions))
    exact = [int(time * unit) for time in fractions]

    def duration(worker):
        if not jitter:
            return exact[worker]
        # A log-normal factor with mean 1.
        factor = np.exp(jitter * rng.standard_normal() - jitter**2 / 2)
        return means[worker] * factor

    # A heap of (time of arrival, worker).
    events = [(duration(worker), worker) for worker in range(len(means))]
    heapq.heapify(events)
    # received[i]: number of updates in the parameters that worker i computes with.
    received = np.zeros(len(means), int)
    workers, staleness = np.zeros((2, num_ticks), int)
    for k in range(num_ticks):
        now, worker = events[0]
        workers[k], staleness[k] = worker, k - received[worker]
        received[worker] = k + 1
        heapq.heapreplace(events, (now + duration(worker), worker))
    return Trace(workers, staleness, len(means))


def uniform_delay(
    max_delay: int, num_ticks: int, *, num_workers: int = 1, seed: int = 0
) -> Trace:
    r"""Returns a trace in which the staleness of each gradient is drawn at random.

    The workers take turns. The staleness in tick :math:`k` is drawn uniformly from
    :math:`0, \dots, \min(k, D)`, where :math:`D` is `max_delay`. It does not depend on
    `num_workers`, so a single worker is enough to study its effect. To replay the
    trace, `dj.asynchronous` stores up to :math:`D` past models.

    Example:
      >>> import decentral_jax as dj
      >>> trace = dj.traces.uniform_delay(3, 100, seed=1)
      >>> int(trace.staleness.max())
      3

    References:
      Xu et al., "Parallel and distributed asynchronous adaptive stochastic gradient
      methods", Mathematical Programming Computation 2023.
    """
    n = check_int("num_workers", num_workers, minimum=1)
    delay = check_int("max_delay", max_delay, minimum=0)
    ticks = np.arange(check_int("num_ticks", num_ticks, minimum=1))
    rng = np.random.default_rng(check_int("seed", seed, minimum=0))
    return Trace(ticks % n, rng.integers(np.minimum(ticks, delay) + 1), n)
