"""A message of its own for each neighbor.

The edges of the graph are split into *turns*, in each of which a worker sends at most
one message, and receives at most one. A turn is thus a gossip round with weights of 0
and 1, and travels by the same plans and the same transport.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._collectives.messages import send
from decentral_jax._collectives.packing import copied_below, packed
from decentral_jax._collectives.plans import Edge, cached_plan, partial_permutations
from decentral_jax._core.numbers import PyTree


def send_rows(tree: PyTree, edges: list[Edge], axis: WorkerAxis) -> PyTree:
    """Performs `dj.send_to_neighbors` on a checked tree."""
    turns = partial_permutations(edges, axis.size)
    if not turns:
        return axis.varying(tree)
    backward = [[(receiver, sender) for sender, receiver in turn] for turn in turns]
    row_of_turn = jnp.asarray(_turns_of_rows(turns, axis.size).argsort(1))[axis.index]
    turn_of_row = jnp.asarray(_turns_of_rows(backward, axis.size))[axis.index]
    tree = axis.varying(tree)
    arrived = [
        _permuted(jax.tree.map(lambda x, t=t: x[row_of_turn[t]], tree), turn, axis)
        for t, turn in enumerate(turns)
    ]
    return jax.tree.map(lambda *rows: jnp.stack(rows)[turn_of_row], *arrived)


def _turns_of_rows(turns: Sequence[list[Edge]], num_workers: int) -> np.ndarray:
    """Returns each worker's turns by ascending receiver, and then its idle turns."""
    receivers = np.full((num_workers, len(turns)), num_workers)
    for t, turn in enumerate(turns):
        for sender, receiver in turn:
            receivers[sender, t] = receiver
    return receivers.argsort(1)


def _permuted(tree: PyTree, turn: list[Edge], axis: WorkerAxis) -> PyTree:
    """Returns the tree of this worker's sender in a turn, or zeros if it has none."""
    matrix = np.zeros((axis.size, axis.size))
    for sender, receiver in turn:
        matrix[receiver, sender] = 1
    plan = cached_plan(matrix, axis.num_devices)
    arrays, unpack = packed(tree, axis, copied_below())
    blocks = [[*map(axis.of_device, arrays)], *send(arrays, [plan], axis, None)]
    sources = [plan.local, *(each.source for each in plan.rounds)]

    # Select instead of weighing, which keeps integers, and all bits of floats.
    received = [*map(jnp.zeros_like, arrays)]
    for block, source in zip(blocks, sources, strict=True):
        if source.index.size:
            row = jnp.asarray(source.index[:, 0])[axis.index]
            is_here = jnp.asarray(source.weight[:, 0] != 0)[axis.index]
            pairs = zip(block, received, strict=True)
            received = [jnp.where(is_here, rows[row], x) for rows, x in pairs]
    return unpack(received)
