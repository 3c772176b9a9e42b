"""Topologies: mixing matrices and the properties derived from them.

A topology defines which workers exchange values, with which weights, how fast values
spread, and which algorithms may use it. This module uses only NumPy and networkx, and
JAX traces none of it. `decentral_jax._collectives.plans` turns a topology into
collectives.
"""

import dataclasses
import functools
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from decentral_jax._core.checks import check_interval
from decentral_jax._core.wording import counted, printable
from decentral_jax.topology._matrices import (
    TOLERANCE,
    as_mixing_matrix,
    contraction,
    shifted_rows,
)

if TYPE_CHECKING:
    import networkx as nx
    from matplotlib.axes import Axes

# Most workers for which `repr` shows the degree and the spectral gap. Eigenvalues of
# thousands of workers take minutes, and error messages show topologies, too.
DESCRIBED = 256
# The attribute in which a `circulant` topology has the first row of its matrix.
FIRST_ROW = "_first_row"


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Topology:
    r"""A graph of workers and its mixing matrix, which do not change between rounds.

    One gossip round replaces the value :math:`x_i` of each worker :math:`i` by the
    weighted sum :math:`\sum_j W_{ij} x_j`, where :math:`W` is the mixing matrix.

    Attributes:
      matrix: The mixing matrix `W`, a read-only float64 array of shape `[n, n]`. Row
        `i` holds the weights that worker `i` applies to each worker's value. Either
        every row or every column must sum to one, or both. The sums may be off by up to
        1e-6. The constructor then adjusts the weights so that the sums are exactly one,
        apart from float64 rounding.
      name: Name of the topology in `repr` and in plots.

    Example:
      >>> import decentral_jax as dj
      >>> ring = dj.topology.ring(8)
      >>> ring.max_degree, ring.diameter, round(ring.spectral_gap, 4)
      (2, 4, 0.1953)
    """

    matrix: np.ndarray
    name: str = "topology"

    def __post_init__(self):
        object.__setattr__(self, "matrix", as_mixing_matrix(self.matrix))

    if not TYPE_CHECKING:  # A type checker would accept any attribute.

        def __getattr__(self, name: str) -> np.ndarray:
            """Creates the matrix of a `circulant` topology at its first use."""
            if name != "matrix" or FIRST_ROW not in vars(self):
                return object.__getattribute__(self, name)
            matrix = as_mixing_matrix(shifted_rows(vars(self)[FIRST_ROW]))
            return vars(self).setdefault(name, matrix)

    def __repr__(self) -> str:
        shown = counted(self.num_workers, "worker")
        if self.num_workers <= DESCRIBED:
            shown += f", degree {self.max_degree}, spectral gap {self.spectral_gap:.3g}"
        return f"Topology({self.name}: {shown})"

    @property
    def num_workers(self) -> int:
        """Number of workers `n`."""
        row = vars(self).get(FIRST_ROW)
        return len(self.matrix if row is None else row)

    @functools.cached_property
    def is_symmetric(self) -> bool:
        """Whether the mixing matrix equals its transpose, to within 1e-6."""
        return bool(np.allclose(self.matrix, self.matrix.T, rtol=0, atol=TOLERANCE))

    @functools.cached_property
    def is_row_stochastic(self) -> bool:
        """Whether every row of the mixing matrix sums to one.

        If so, gossip changes nothing once all workers hold the same value.
        """
        return bool(np.allclose(self.matrix.sum(1), 1, rtol=0, atol=TOLERANCE))

    @functools.cached_property
    def is_column_stochastic(self) -> bool:
        """Whether every column of the mixing matrix sums to one.

        If so, gossip does not change the mean of the workers' values.
        """
        return bool(np.allclose(self.matrix.sum(0), 1, rtol=0, atol=TOLERANCE))

    @functools.cached_property
    def is_doubly_stochastic(self) -> bool:
        """Whether the mixing matrix is nonnegative, with row and column sums of one."""
        nonnegative = bool((self.matrix >= 0).all())
        return nonnegative and self.is_row_stochastic and self.is_column_stochastic

    @functools.cached_property
    def is_stable(self) -> bool:
        """Whether gossip keeps the mean, and never raises the variance across workers.

        Every doubly stochastic matrix is stable, and so are some matrices with negative
        weights. The exact condition is that each row and each column sums to one, and
        that the largest singular value is at most 1. `dj.topology.fastest_mixing` can
        return a stable matrix with negative weights.
        """
        if self.is_doubly_stochastic:
            return True
        preserves = self.is_row_stochastic and self.is_column_stochastic
        return preserves and float(np.linalg.norm(self.matrix, 2)) <= 1 + TOLERANCE

    @property
    def period(self) -> int:
        """Number of rounds after which the weights repeat; 1 for a static topology."""
        return 1

    @functools.cached_property
    def averages_exactly(self) -> bool:
        """Whether one round computes the exact mean, that is, all weights are 1/n."""
        return bool(np.allclose(self.matrix, 1 / self.num_workers, rtol=0, atol=1e-12))

    @functools.cached_property
    def is_connected(self) -> bool:
        """Whether the graph has a directed path from each worker to every other."""
        import networkx as nx

        return nx.is_strongly_connected(self.graph)

    @functools.cached_property
    def eigenvalues(self) -> np.ndarray:
        """Eigenvalues of the mixing matrix, in order of decreasing absolute value.

        They are real numbers if the matrix is symmetric.
        """
        solve = np.linalg.eigvalsh if self.is_symmetric else np.linalg.eigvals
        return _largest_first(solve(self.matrix))

    @functools.cached_property
    def second_eigenvalue(self) -> float:
        """The second largest absolute eigenvalue of the mixing matrix, capped at 1.

        Suppose that no weight is negative, and that every row and every column sums to
        one. Then a smaller `second_eigenvalue` means that the workers agree sooner. For
        example, 0.8 means that, in the long run, each round brings the workers' values
        about 20% closer to their mean. This is the worst case: depending on the values
        that the workers start with, they may agree sooner.
        """
        if self.num_workers == 1:
            return 0.0
        return float(np.clip(np.abs(self.eigenvalues[1]), 0.0, 1.0))

    @property
    def spectral_gap(self) -> float:
        """The spectral gap, which is one minus `second_eigenvalue`.

        Suppose that no weight is negative, and that every row and every column of the
        mixing matrix sums to one. Then the gap is 0 if gossip never brings the values
        together, and 1 if one round gives the exact mean.
        """
        return 1.0 - self.second_eigenvalue

    @functools.cached_property
    def graph(self) -> "nx.DiGraph":
        """The networkx graph with an edge from each sender to each of its receivers.

        It has no edges from a worker to itself.
        """
        import networkx as nx

        graph = nx.DiGraph()
        graph.add_nodes_from(range(self.num_workers))
        receivers, senders = np.nonzero(self.matrix)
        pairs = zip(senders.tolist(), receivers.tolist(), strict=True)
        graph.add_edges_from((s, r) for s, r in pairs if s != r)
        return graph

    @functools.cached_property
    def max_degree(self) -> int:
        """Largest in-degree or out-degree of any worker, not counting self-loops.

        For a worker that sends to 3 neighbors and receives from 1, the number is 3.
        """
        off_diagonal = (self.matrix != 0) & ~np.eye(self.num_workers, dtype=bool)
        return int(max(off_diagonal.sum(0).max(), off_diagonal.sum(1).max()))

    @functools.cached_property
    def diameter(self) -> int:
        """Number of edges on the shortest path between the workers farthest apart."""
        import networkx as nx

        if not self.is_connected:
            raise ValueError(f"{self.name} is not connected, so it has no diameter.")
        return nx.diameter(self.graph) if self.num_workers > 1 else 0

    def lazy(self, kappa: float) -> "Topology":
        r"""Returns a topology in which each worker keeps more of its own value.

        The weights that a worker gives to its neighbors are multiplied by `kappa`, a
        number :math:`\kappa` in (0, 1]. The mixing matrix :math:`W` becomes
        :math:`\kappa W + (1 - \kappa) I`, where :math:`I` is the identity matrix. With
        `kappa` near 0, gossip brings the values together very slowly.
        """
        check_interval("kappa", kappa, 0.0, 1.0, closed="right")
        n, name = self.num_workers, f"{self.name}.lazy({kappa:g})"
        if FIRST_ROW in vars(self):
            row = kappa * vars(self)[FIRST_ROW] + (1 - kappa) * np.eye(1, n)[0]
            return circulant(row, name)
        return Topology(kappa * self.matrix + (1 - kappa) * np.eye(n), name)

    def plot(
        self,
        ax: "Axes | None" = None,
        *,
        positions: Mapping[int, Collection[float]] | None = None,
    ) -> "Axes":
        """Draws the graph on matplotlib axes, or in a new figure, and returns the axes.

        `positions` maps each worker's index to its coordinates `(x, y)`. By default,
        the workers are drawn on a circle. This method needs the package matplotlib.

        Example:
          >>> import decentral_jax as dj
          >>> rows = {i: divmod(i, 3) for i in range(6)}
          >>> axes = dj.topology.grid(2, 3).plot(positions=rows)
        """
        # Import here, because matplotlib is an optional dependency.
        import matplotlib.pyplot as plt
        import networkx as nx

        if ax is None:
            ax = plt.figure(figsize=(4, 4), layout="constrained").subplots()
        # Without arrowheads if messages go both ways with equal weights.
        graph = self.graph.to_undirected() if self.is_symmetric else self.graph
        nx.draw_networkx(
            graph,
            nx.circular_layout(graph) if positions is None else positions,
            ax=ax,
            node_color="#dce9f7",
            edgecolors="#1f4e79",
            edge_color="#7f8c9a",
            font_size=8,
        )
        gap = f"gap {self.spectral_gap:.3g}"
        name = "\n".join(map(printable, str(self.name).split("\n")))
        ax.set_title(f"{name}\ndegree {self.max_degree}, {gap}", fontsize=9)
        ax.set_axis_off()
        return ax


def _largest_first(eigenvalues: np.ndarray) -> np.ndarray:
    return eigenvalues[np.argsort(-np.abs(eigenvalues), kind="stable")]


def circulant(row: np.ndarray, name: str) -> Topology:
    """Returns the topology in which worker `i` has these weights, shifted by `i`.

    The weights must be nonnegative, sum to one, and be equal for opposite shifts. What
    algorithms ask of a topology then follows from the row, in time linear in its
    length. The matrix would take quadratic time, and its eigenvalues cubic time.
    """
    n = len(row)
    # Weights near 0 may count as none.
    if n <= DESCRIBED or row[row > 0].min() < TOLERANCE:
        return Topology(shifted_rows(row), name)
    shifts = np.flatnonzero(row[1:]) + 1
    topology = object.__new__(Topology)
    vars(topology).update(
        {FIRST_ROW: row},
        name=name,
        is_symmetric=True,
        is_row_stochastic=True,
        is_column_stochastic=True,
        is_doubly_stochastic=True,
        averages_exactly=bool(np.allclose(row, 1 / n, rtol=0, atol=1e-12)),
        is_connected=math.gcd(n, *shifts.tolist()) == 1,
        eigenvalues=_largest_first(np.fft.fft(row).real),
        max_degree=len(shifts),
    )
    return topology


def variance_after_round(topology: "Topology | TopologySchedule") -> float:
    """Returns the variance that one round leaves of independent noise.

    It is in units of that of the workers' mean, and averaged over workers and rounds.
    """
    if isinstance(topology, TopologySchedule):
        return float(np.mean([variance_after_round(x) for x in topology]))
    if (row := vars(topology).get(FIRST_ROW)) is not None:
        return len(row) * float(row @ row)
    return float(np.vdot(topology.matrix, topology.matrix))


def has_eigenvalue_below(topology: Topology, bound: float) -> bool:
    """Returns whether the real part of some eigenvalue is below a bound."""
    # Those of a full matrix take cubic time, so try Gershgorin's bound first.
    if FIRST_ROW not in vars(topology):
        matrix = topology.matrix
        if (2 * matrix.diagonal() - abs(matrix).sum(1)).min() > bound:
            return False
    return bool(np.real(topology.eigenvalues).min() < bound)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class TopologySchedule:
    """A time-varying topology: round `t` uses `topologies[t % len(topologies)]`.

    The graph of a single round may be disconnected. But for use in an algorithm, the
    edges of all rounds must combine into a connected graph.

    Attributes:
      topologies: One topology per round, all with the same number of workers.
      name: Name of the schedule in `repr`.

    Example:
      >>> import decentral_jax as dj
      >>> schedule = dj.topology.one_peer_exponential(8)
      >>> schedule.period, schedule.max_degree, round(schedule.spectral_gap, 6)
      (3, 1, 1.0)
    """

    topologies: tuple[Topology, ...]
    name: str = "schedule"

    def __post_init__(self):
        object.__setattr__(self, "topologies", as_rounds(self.topologies))
        if not self.topologies:
            raise ValueError("topologies must hold at least one topology, got none.")
        for topology in self.topologies:
            if not isinstance(topology, Topology):
                raise TypeError(
                    f"topologies must hold Topology objects, got {topology!r}."
                )
        sizes = {topology.num_workers for topology in self.topologies}
        if len(sizes) > 1:
            raise ValueError(
                "topologies must all have the same number of workers, got "
                f"{sorted(sizes)}."
            )

    def __repr__(self) -> str:
        shown = f"{counted(self.num_workers, 'worker')}, period {self.period}"
        if self.num_workers <= DESCRIBED:
            shown += f", degree {self.max_degree}"
        return f"TopologySchedule({self.name}: {shown})"

    def __len__(self) -> int:
        return len(self.topologies)

    def __iter__(self) -> Iterator[Topology]:
        return iter(self.topologies)

    def __getitem__(self, step: int) -> Topology:
        return self.topologies[step % self.period]

    @property
    def period(self) -> int:
        """Number of rounds after which the schedule repeats."""
        return len(self.topologies)

    @property
    def num_workers(self) -> int:
        """Number of workers `n`."""
        return self.topologies[0].num_workers

    @property
    def max_degree(self) -> int:
        """Largest number of neighbors of any worker in any round.

        Sending and receiving are counted separately, and the larger count is used. For
        a worker that sends to 3 neighbors and receives from 1, the number is 3.
        """
        return max(topology.max_degree for topology in self.topologies)

    @property
    def is_symmetric(self) -> bool:
        """Whether the mixing matrix of every round is symmetric, to within 1e-6."""
        return all(topology.is_symmetric for topology in self.topologies)

    @property
    def is_row_stochastic(self) -> bool:
        """Whether every row of the mixing matrix sums to one, in every round."""
        return all(topology.is_row_stochastic for topology in self.topologies)

    @property
    def is_column_stochastic(self) -> bool:
        """Whether every column of the mixing matrix sums to one, in every round."""
        return all(topology.is_column_stochastic for topology in self.topologies)

    @property
    def is_doubly_stochastic(self) -> bool:
        """Whether every mixing matrix is nonnegative with row and column sums of 1."""
        return all(topology.is_doubly_stochastic for topology in self.topologies)

    @property
    def is_stable(self) -> bool:
        """Whether every round keeps the models' mean and never raises their variance.

        That is, `Topology.is_stable` is True for every round.
        """
        return all(topology.is_stable for topology in self.topologies)

    @functools.cached_property
    def is_connected(self) -> bool:
        """Whether the edges of all rounds together lead from each worker to all others.

        The path may pass through other workers.
        """
        import networkx as nx

        graphs = [topology.graph for topology in self.topologies]
        return nx.is_strongly_connected(nx.compose_all(graphs))

    @functools.cached_property
    def second_eigenvalue(self) -> float:
        r"""How slowly gossip brings the workers' values together, from 0 to 1.

        For doubly stochastic matrices :math:`W_1, \dots, W_P`, this is the worst-case
        factor per round by which one cycle multiplies the distance of the values from
        their mean:

        .. math:: \|W_P \cdots W_1 - 11^T/n\|_2^{1/P}

        For example, 0.8 means that the values come at least about 20% closer per round,
        and 0 means that one cycle gives the exact mean.

        If a matrix is not doubly stochastic, the factor is :math:`|\lambda_2|^{1/P}`,
        where :math:`\lambda_2` is the eigenvalue of :math:`W_P \cdots W_1` with the
        second largest absolute value. Either factor is capped at 1.
        """
        matrices = [topology.matrix for topology in self.topologies]
        if self.is_column_stochastic:
            factor = contraction(matrices, by_norm=self.is_doubly_stochastic)
        elif self.is_row_stochastic:
            transposed = [matrix.T for matrix in reversed(matrices)]
            factor = contraction(transposed, by_norm=False)
        else:
            product = functools.reduce(np.matmul, reversed(matrices))
            moduli = np.sort(np.abs(np.linalg.eigvals(product)))
            factor = float(moduli[-2] ** (1 / self.period))
        return min(factor, 1.0)

    @property
    def spectral_gap(self) -> float:
        """The spectral gap, which is one minus `second_eigenvalue`.

        The gap describes an average round, not a whole cycle of the schedule, so you
        can compare it with the gap of a static topology whose matrix is symmetric.
        """
        return 1.0 - self.second_eigenvalue

    def lazy(self, kappa: float) -> "TopologySchedule":
        """Returns a schedule whose weights for neighbors are multiplied by `kappa`.

        Each worker thus keeps more of its own value. Each mixing matrix `W` becomes
        `kappa * W + (1 - kappa) * I`, where `I` is the identity matrix, and `kappa` is
        in (0, 1].
        """
        rounds = tuple(topology.lazy(kappa) for topology in self.topologies)
        return TopologySchedule(rounds, f"{self.name}.lazy({kappa:g})")

    def plot(self, axes: "Sequence[Axes] | None" = None) -> "Sequence[Axes]":
        """Draws the graphs of all rounds side by side, and returns the axes.

        By default, it creates a new figure. To draw in your own figure, pass a list
        with one matplotlib `Axes` object per round as `axes`.
        """
        import matplotlib.pyplot as plt

        if axes is None:
            figure = plt.figure(figsize=(3 * self.period, 3), layout="constrained")
            axes = list(figure.subplots(1, self.period, squeeze=False)[0])
        pairs = zip(self.topologies, axes, strict=True)
        return [topology.plot(ax) for topology, ax in pairs]


#: A static topology or a schedule.
AnyTopology = Topology | TopologySchedule


def as_rounds(topologies: Iterable[Topology]) -> tuple[Topology, ...]:
    """Returns the rounds of a schedule as a tuple."""
    try:
        rounds = iter(topologies)
    except TypeError:
        raise TypeError(
            f"topologies must be a sequence of Topology, got {topologies!r}: pass a "
            "list with one topology per round."
        ) from None
    return tuple(rounds)
