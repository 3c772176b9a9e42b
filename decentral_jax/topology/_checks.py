"""What algorithms require of a topology."""

from decentral_jax.topology._core import Topology, TopologySchedule


def check_topology(
    topology: object,
    *,
    doubly_stochastic: bool = True,
    nonnegative: bool = False,
    symmetric: bool = False,
    static: bool = False,
    connected: bool = True,
) -> None:
    """Raises an error unless a topology has the properties that an algorithm needs.

    Args:
      topology: The topology or schedule to check.
      doubly_stochastic: Whether to require that each row and each column of the mixing
        matrix sums to one, and that gossip never increases the variance of the workers'
        values. Despite the option's name, some matrices with negative weights pass.
        Gossip with any matrix that passes preserves the mean of the values.
        `Topology.is_stable` tests the same condition.
      nonnegative: Whether to require that no weight is negative, and that every row and
        every column sums to one. This option is stricter than the option
        `doubly_stochastic`, which allows some negative weights.
      symmetric: Whether to require a matrix that equals its transpose.
      static: Whether to reject a `TopologySchedule`.
      connected: Whether to require that the value of each worker can reach all other
        workers. For a schedule, the check combines the edges of all rounds into one
        graph.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.check_topology(dj.topology.ring(8), symmetric=True)
    """
    if not isinstance(topology, (Topology, TopologySchedule)):
        raise TypeError(
            f"topology must come from dj.topology, got {topology!r}: pass, for "
            "example, dj.topology.ring(8), or dj.topology.from_matrix(W) for a custom "
            "matrix."
        )
    if static and isinstance(topology, TopologySchedule):
        raise TypeError(
            f"topology must be static here, got the schedule {topology!r}: pass one "
            "Topology, such as dj.topology.ring(n)."
        )
    if doubly_stochastic and not topology.is_stable:
        raise ValueError(
            f"topology must be doubly stochastic, got {topology!r}, which has rows or "
            "columns that do not sum to one, or negative weights that move workers "
            "apart: use Metropolis-Hastings weights (dj.topology.from_graph)."
        )
    if nonnegative and not topology.is_doubly_stochastic:
        raise ValueError(
            "topology must not have negative weights here, and its rows and columns "
            f"must sum to one, got {topology!r}: use Metropolis-Hastings weights "
            "(dj.topology.from_graph)."
        )
    if symmetric and not topology.is_symmetric:
        raise ValueError(
            f"topology must be symmetric, got {topology!r}: use an undirected graph "
            "with Metropolis-Hastings weights, such as dj.topology.ring(n)."
        )
    if connected and not topology.is_connected:
        raise ValueError(
            f"topology must be connected, got {topology!r}: some workers would never "
            "receive the values of some others; add edges, or a round to a schedule."
        )
