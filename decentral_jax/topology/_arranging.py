"""Reordering the workers of a graph to avoid slow network links."""

from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from decentral_jax._core.checks import check_int, check_unmasked
from decentral_jax.topology._checks import check_topology
from decentral_jax.topology._core import Topology

# Exponent of the seconds in the sum that the solver minimizes. A large one lets the
# slowest links dominate, as they do in a gossip round.
EMPHASIS = 4
RESTARTS = 20


def arranged(topology: Topology, seconds: ArrayLike, *, seed: int = 0) -> Topology:
    """Reorders the workers of a graph to avoid slow network links where possible.

    The workers only swap their places in the graph. For example, a ring stays a ring,
    with the workers in a new order. The spectral gap does not change.

    Args:
      topology: A static topology. It is returned unchanged if no better order of the
        workers is found.
      seconds: An `[n, n]` matrix whose entry `[i, j]` is the time that a message takes
        from worker `i` to worker `j`. The times must be positive, and the diagonal is
        ignored. If each process runs one worker, you can measure the times for messages
        of `size` bytes with `dj.planning.measure(workers).seconds(size)`.
      seed: Seed for the random search for an order of the workers. The search finds a
        good order, but not always the best one.

    Example:
      >>> import decentral_jax as dj, numpy as np
      >>> islands = np.arange(6) % 2  # workers 0, 2, 4 and 1, 3, 5 are close
      >>> seconds = np.where(islands[:, None] == islands, 0.1, 5.0)
      >>> ring = dj.topology.arranged(dj.topology.ring(6), seconds)
      >>> int(((ring.matrix > 0) & (seconds > 1)).sum()) // 2  # slow links in the ring
      2
    """
    from scipy.optimize import quadratic_assignment

    check_topology(topology, doubly_stochastic=False, static=True)
    n = topology.num_workers
    cost = np.array(seconds, np.float64)
    if cost.shape == (n, n):
        check_unmasked("seconds", np.ma.asarray(seconds)[~np.eye(n, dtype=bool)])
        np.fill_diagonal(cost, 1.0)
    if cost.shape != (n, n) or not (np.isfinite(cost) & (cost > 0)).all():
        raise ValueError(
            f"seconds must be a matrix of positive numbers of shape {(n, n)}, one per "
            f"pair of workers of {topology!r}, got shape {cost.shape}."
        )
    # sends[i, j]: whether worker i sends to worker j.
    sends = (topology.matrix.T != 0) & ~np.eye(n, dtype=bool)
    emphasized = (cost / cost.max()) ** EMPHASIS
    rng = np.random.default_rng(check_int("seed", seed, 0))

    def duration(place: np.ndarray) -> tuple[float, float]:
        """Returns how long the busiest worker, and all, send; worker i at place[i]."""
        sending = (sends * cost[np.ix_(place, place)]).sum(1)
        return float(sending.max()), float(sending.sum())

    def solved(method: str, **options: Any) -> np.ndarray:
        problem, options["rng"] = (sends.astype(float), emphasized), rng
        return quadratic_assignment(*problem, method, options).col_ind

    # Take the best of several approximate solutions, and improve it by swaps.
    best = np.arange(n)
    if n > 2:
        starts = [solved("faq", P0="randomized") for _ in range(RESTARTS)]
        best = min([best, *starts], key=duration)
        guess = np.stack([np.arange(n), best], axis=1)
        best = min(best, solved("2opt", partial_guess=guess), key=duration)
    if (best == np.arange(n)).all():
        return topology
    matrix = np.empty((n, n))
    matrix[np.ix_(best, best)] = topology.matrix
    return Topology(matrix, f"{topology.name}.arranged")
