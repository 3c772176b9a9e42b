"""This module constructs graphs of workers, and the weights that gossip uses.

In a round of gossip, each worker replaces its value, such as its model, by a weighted
average of its own value and its neighbors' values. This averaging is also called
*mixing*. The descriptions use these terms:

- `n` is the number of workers.
- The *mixing matrix* :math:`W` holds the weights. :math:`W_{ij}` is the weight that
  worker :math:`i` gives to the value of worker :math:`j`. If row :math:`i` does not sum
  to one, worker :math:`i` gets a weighted sum instead of an average.
- A matrix is *doubly stochastic* if no weight is negative, and every row and every
  column sums to one. Gossip with such a matrix does not change the mean of all values.
- A *static* topology has the same matrix in every round. A *schedule* is a topology
  that cycles through several matrices, one per round. The number of these matrices is
  the schedule's *period*.
- The *degree* of a worker is its number of neighbors. In a directed graph, sending and
  receiving are counted separately, and the larger count is used: a worker that sends to
  3 neighbors and receives from 1 has degree 3.
- The *spectral gap* is a number from 0 to 1. With a doubly stochastic matrix, a larger
  gap means that gossip brings the values together faster in the long run.
- :math:`I` is the identity matrix. :math:`11^T/n` is the matrix whose entries are all
  :math:`1/n`. One round with that matrix gives every worker the exact mean.
"""

from decentral_jax.topology._arranging import arranged
from decentral_jax.topology._checks import check_topology
from decentral_jax.topology._core import AnyTopology, Topology, TopologySchedule
from decentral_jax.topology._custom import from_graph, from_matrix
from decentral_jax.topology._equitopo import equi_static, one_peer_equi
from decentral_jax.topology._factors import exact_factors
from decentral_jax.topology._graphs import (
    complete,
    erdos_renyi,
    exponential,
    grid,
    hypercube,
    path,
    ring,
    star,
    torus,
)
from decentral_jax.topology._time_varying import (
    base_graph,
    one_peer_exponential,
    one_peer_ring,
    random_matching,
    schedule,
)
from decentral_jax.topology._weights import fastest_mixing, reweighted

__all__ = [
    "AnyTopology",
    "Topology",
    "TopologySchedule",
    "arranged",
    "base_graph",
    "check_topology",
    "complete",
    "equi_static",
    "erdos_renyi",
    "exact_factors",
    "exponential",
    "fastest_mixing",
    "from_graph",
    "from_matrix",
    "grid",
    "hypercube",
    "one_peer_equi",
    "one_peer_exponential",
    "one_peer_ring",
    "path",
    "random_matching",
    "reweighted",
    "ring",
    "schedule",
    "star",
    "torus",
]
