"""Topologies whose edges change from round to round.

Each function returns a `TopologySchedule`.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from decentral_jax._core.checks import check_int
from decentral_jax.topology._checks import check_topology
from decentral_jax.topology._core import Topology, TopologySchedule, as_rounds
from decentral_jax.topology._matrices import fill_diagonal

# One round: the weight of each undirected edge.
Edges = dict[tuple[int, int], float]

# How often to draw random rounds until they connect all workers. Enough rounds do so
# within a few draws.
DRAWS = 100


def one_peer_exponential(n: int) -> TopologySchedule:
    """Returns a changing graph in which each worker sends one message per round.

    For `n > 1`, the schedule repeats after `K = ceil(log2 n)` rounds. In round `k` of
    these, counted from 0, worker `i` sends to worker `(i + 2**k) % n`. With 8 workers,
    for example, the offsets are 1, 2, 4, and then 1 again. Each worker takes the mean
    of its own value and the value that it receives. If `n` is a power of two, `K`
    rounds compute the exact mean (Assran et al., ICML 2019; Ying et al., NeurIPS 2021).

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.one_peer_exponential(8)
      TopologySchedule(one_peer_exponential(8): 8 workers, period 3, degree 1)
    """
    n = check_int("n", n, 1)
    rounds = max((n - 1).bit_length(), 1)
    shifts = [_shift(n, 2**k) for k in range(rounds)]
    return TopologySchedule(tuple(shifts), f"one_peer_exponential({n})")


def one_peer_ring(n: int) -> TopologySchedule:
    """Returns a ring on which the direction of sending reverses after every round.

    Worker `i` sends to worker `i + 1` in even rounds, and to worker `i - 1` in odd
    rounds, modulo `n`. Each worker takes the mean of its own value and the value that
    it receives.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.one_peer_ring(8)
      TopologySchedule(one_peer_ring(8): 8 workers, period 2, degree 1)
    """
    n = check_int("n", n, 1)
    return TopologySchedule((_shift(n, 1), _shift(n, -1)), f"one_peer_ring({n})")


def random_matching(n: int, rounds: int = 16, *, seed: int = 0) -> TopologySchedule:
    """Returns a changing graph in which a worker has at most one partner per round.

    In each round, the workers are divided into random pairs, and each pair averages its
    values with weights of 1/2. If `n` is odd, one worker keeps its own value.

    The schedule repeats after `rounds` rounds. The pairs of all rounds must combine
    into a connected graph; if they do not, the function samples new pairs for all
    rounds. After 100 failed attempts, it raises a ValueError. With more than two
    workers, `rounds` must be at least 2.

    References:
      Boyd et al., "Randomized Gossip Algorithms", IEEE Trans. Inf. Theory, 2006; Lian
      et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML
      2018.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.random_matching(8)
      TopologySchedule(random_matching(8): 8 workers, period 16, degree 1)
    """

    def draw(rng: np.random.Generator) -> np.ndarray:
        pairs = rng.permutation(n)[: n // 2 * 2].reshape(-1, 2)
        return _edges_to_matrix(n, _average_groups(pairs.tolist()))

    return random_rounds(draw, "random_matching", n, rounds, seed)


def base_graph(n: int, k: int) -> TopologySchedule:
    """Returns a sequence of graphs on which gossip averages `n` models exactly.

    The gossip rounds use the graphs in turn. Each worker has at most `k` neighbors per
    round. After one pass through the graphs, every worker has the exact mean of all
    workers' values, for any `n`. The number of graphs grows only logarithmically with
    `n`. The paper below calls this schedule the Base-(k+1) graph.

    References:
      Takezawa et al., "Beyond Exponential Graph: Communication-Efficient Topologies for
      Decentralized Learning via Finite-time Convergence", NeurIPS 2023, Algorithms 1-3.

    Example:
      >>> import decentral_jax as dj
      >>> schedule = dj.topology.base_graph(6, 1)
      >>> schedule.max_degree, schedule.spectral_gap
      (1, 1.0)
    """
    n, k = check_int("n", n, 1), check_int("k", k, 1)
    workers = list(range(n))
    simple = _simple_base(workers, k)
    smooth = _smooth_part(n, k)
    # The alternative schedule has `smooth` groups of n / smooth workers. The groups
    # average internally, in parallel. Then the means are averaged across groups, whose
    # number has only prime factors up to k + 1.
    size = n // smooth
    groups = [workers[g * size : (g + 1) * size] for g in range(smooth)]
    within = [_simple_base(group, k) for group in groups]
    columns = [_averaging_rounds(list(column), k) for column in zip(*groups)]  # noqa: B905
    split = _parallel(within) + _parallel(columns)
    # Take the shorter schedule; a single worker needs one empty round.
    rounds = min(simple, split, key=len) or [{}]
    topologies = [
        Topology(_edges_to_matrix(n, edges), f"base_graph({n}, {k})[{t}]")
        for t, edges in enumerate(rounds)
    ]
    return TopologySchedule(tuple(topologies), f"base_graph({n}, {k})")


def schedule(topologies: Sequence[Topology]) -> TopologySchedule:
    """Returns a schedule that cycles through your own topologies, one per round.

    Round `t` uses `topologies[t % len(topologies)]`. The edges of all rounds, taken
    together, must connect all workers. The graph of a single round may be disconnected.
    To create a disconnected graph from its mixing matrix, call `Topology(matrix)`. Do
    not use `from_matrix`, which rejects disconnected graphs.

    Example:
      >>> import decentral_jax as dj
      >>> pair = dj.topology.ring(4), dj.topology.star(4)
      >>> dj.topology.schedule(pair).period
      2
    """
    made = TopologySchedule(as_rounds(topologies))
    check_topology(made, doubly_stochastic=False)
    return made


def random_rounds(
    draw: Callable[[np.random.Generator], np.ndarray],
    name: str,
    n: int,
    rounds: int,
    seed: int,
) -> TopologySchedule:
    """Returns rounds with random matrices, drawn until they connect all workers."""
    n, rounds = check_int("n", n, 1), check_int("rounds", rounds, 1)
    rng = np.random.default_rng(check_int("seed", seed, 0))
    if rounds == 1 and n > 2:
        raise ValueError(
            f"rounds must be above 1 for n={n}, got 1: a single random round rarely "
            "connects all workers, which would then never agree."
        )
    name = f"{name}({n})"
    for _ in range(DRAWS):
        topologies = [Topology(draw(rng), f"{name}[{t}]") for t in range(rounds)]
        found = TopologySchedule(tuple(topologies), name)
        if found.is_connected:
            return found
    raise ValueError(
        f"rounds must be larger for {name}, got {rounds}: {DRAWS} random schedules did "
        "not connect all workers."
    )


def _shift(n: int, offset: int) -> Topology:
    """Returns the topology in which worker `i` sends to worker `i + offset` only."""
    matrix = (np.eye(n) + np.roll(np.eye(n), offset, axis=0)) / 2
    return Topology(matrix, f"shift({n}, {offset:+d})")


def _edges_to_matrix(n: int, edges: Edges) -> np.ndarray:
    """Returns the symmetric mixing matrix of one round, shape `[n, n]`."""
    matrix = np.zeros((n, n))
    for (i, j), weight in edges.items():
        matrix[i, j] = matrix[j, i] = weight
    return fill_diagonal(matrix)


def _average_groups(groups: Iterable[Sequence[int]]) -> Edges:
    """Returns the round in which each group averages its own values."""
    return {
        pair: 1 / len(group)
        for group in groups
        for pair in itertools.combinations(group, 2)
    }


def _parallel(schedules: Sequence[list[Edges]]) -> list[Edges]:
    """Merges schedules on disjoint workers, so that they run in parallel."""
    rounds = itertools.zip_longest(*schedules, fillvalue={})
    return [{pair: w for edges in one for pair, w in edges.items()} for one in rounds]


def _averaging_rounds(workers: list[int], k: int) -> list[Edges]:
    """Returns the rounds of a k-peer hyper-hypercube graph, an exact average.

    The number of workers must not have a prime factor above k + 1. Algorithm 1 of the
    paper.
    """
    # In the round of factor f, each group holds f workers that are `stride` apart.
    rounds, stride = [], 1
    for factor in _factors(len(workers), k):
        span = stride * factor
        groups = [
            [workers[start + low + stride * j] for j in range(factor)]
            for start in range(0, len(workers), span)
            for low in range(stride)
        ]
        rounds.append(_average_groups(groups))
        stride = span
    return rounds


def _simple_base(workers: list[int], k: int) -> list[Edges]:
    """Returns the rounds of the Simple Base-(k+1) graph, Algorithm 2 of the paper.

    The graph splits the number of workers into its digits in base k + 1.
    """
    if _smooth_part(len(workers), k) == len(workers):
        return _averaging_rounds(workers, k)
    # `power` starts at the largest power of k + 1 that fits.
    parts: list[list[list[int]]] = []  # blocks of workers
    rest, power = list(workers), 1
    while power * (k + 1) <= len(workers):
        power *= k + 1
    # One part per nonzero digit, the largest blocks first.
    while rest:
        digit = len(rest) // power
        if digit:
            parts.append([rest[b * power : (b + 1) * power] for b in range(digit)])
            rest = rest[digit * power :]
        power //= k + 1
    # First, every part averages internally, all parts in parallel.
    rounds = _parallel(
        [_averaging_rounds(list(itertools.chain(*part)), k) for part in parts]
    )
    # Then, in round start + l, part l exchanges with all later parts: each worker of a
    # later part meets one worker of every block of part l. The weight is chosen such
    # that the mean of the later workers and the mean of each block become the global
    # mean. Afterward, the blocks of part l average internally while the later parts
    # continue with the next level.
    start, later = len(rounds), workers
    for level, part in enumerate(parts[:-1]):
        size = sum(map(len, part))
        later = later[size:]
        weight = size / (len(part) * (size + len(later)))
        meeting = {
            (worker, block[index]): weight
            for index, worker in enumerate(later)
            for block in part
        }
        inside = _parallel([_averaging_rounds(block, k) for block in part])
        rounds = _parallel([rounds, [{}] * (start + level) + [meeting, *inside]])
    return rounds


def _smooth_part(n: int, k: int) -> int:
    """Returns the largest divisor of `n` whose prime factors are at most `k + 1`."""
    smooth, rest = 1, n
    for prime in range(2, k + 2):
        while rest % prime == 0:
            rest //= prime
            smooth *= prime
    return smooth


def _factors(n: int, k: int) -> list[int]:
    """Returns the shortest factorization of `n` into factors of at most `k + 1`."""
    if n == 1:
        return []
    options = [f for f in range(min(n, k + 1), 1, -1) if n % f == 0]
    return min(([f, *_factors(n // f, k)] for f in options), key=len)
