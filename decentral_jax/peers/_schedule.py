"""Whose models a peer uses in each step, with which weights, and how old they may be.

`Graph` is for a fixed list of peers, and `Pairs` for peers that find each other. Their
methods take the other peers that are `present`, which only `Pairs` needs.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

LAST = 2**62  # above all steps, so that the latest model is the closest one
# Peers that find each other have random numbers from here on, so that `load_trace` can
# tell them from those of a fixed list.
FOUND = 2**30


class Tree(NamedTuple):
    """A peer's neighbors while all agree on one last model; see `_last_model`."""

    earlier: list[int]  # those that are closer to the root, the closest first
    later: list[int]
    num_peers: int
    rounds: int  # in which news from any peer reaches all others


class Graph:
    """Peers that mix with symmetric matrices, one per step, in turn.

    Args:
      matrices: The mixing matrices.
      staleness: See `Peer`.
    """

    def __init__(self, matrices: Sequence[np.ndarray], staleness: int | None):
        self.matrices = matrices
        self.staleness = staleness
        self.num_peers = len(matrices[0])
        self._edges = np.any(matrices, axis=0) & ~np.eye(self.num_peers, dtype=bool)

    def neighbors(self, peer: int) -> list[int]:
        """Returns the peers whose models a peer uses in any step."""
        return np.flatnonzero(self._edges[peer]).tolist()

    def weights(
        self, peer: int, step: int, present: Collection[int]
    ) -> dict[int, float]:
        """Returns the weights of a peer's partners in a step, by their numbers."""
        row = self._matrix(step)[peer]
        return {int(j): row[j] for j in np.flatnonzero(row) if j != peer}

    def usable(self, step: int) -> tuple[int, int]:
        """Returns the least and the best step of the models that a step may use."""
        if self.staleness is None:
            return 0, LAST
        # Equal steps make the exchange exact. If they may differ, newer is better.
        return max(0, step - self.staleness), LAST if self.staleness else step

    def is_behind(
        self,
        peer: int,
        step: int,
        neighbor: int,
        neighbor_step: int,
        present: Collection[int],
    ) -> bool:
        """Returns whether a neighbor's step shows that it no longer waits for a peer.

        A neighbor that waits is at most at the next step in which it needs a later
        model of the peer.
        """
        if self.staleness is None:
            return False
        needs = step + self.staleness + 1
        while not self._matrix(needs)[peer, neighbor]:
            needs += 1
        return neighbor_step > needs

    def is_average(self, peer: int, step: int) -> bool:
        """Returns whether a peer and its partners all compute the same average."""
        matrix = self._matrix(step)
        return np.allclose(matrix[matrix[peer] != 0], matrix[peer], atol=1e-6)

    def tree(self, peer: int, present: Collection[int]) -> Tree:
        """Orders the peers by their distance from the lowest one that they reach."""
        rank: dict[int, int] = {}
        for root in range(self.num_peers):
            queue = [root]
            for j in queue:
                if j not in rank:
                    rank[j] = len(rank)
                    queue += self.neighbors(j)
        ordered = sorted(self.neighbors(peer), key=rank.__getitem__)
        return Tree(
            earlier=[j for j in ordered if rank[j] < rank[peer]],
            later=[j for j in ordered if rank[j] > rank[peer]],
            num_peers=self.num_peers,
            rounds=self.num_peers - 1,
        )

    def _matrix(self, step: int) -> np.ndarray:
        return self.matrices[step % len(self.matrices)]


class Pairs:
    """Peers that average with one other peer in each step. See `Graph` for methods."""

    matrices: Sequence[np.ndarray] = ()
    staleness = 0

    def weights(
        self, peer: int, step: int, present: Collection[int]
    ) -> dict[int, float]:
        partner = pairs({peer, *present}, step).get(peer)
        return {} if partner is None else {partner: 0.5}

    def usable(self, step: int) -> tuple[int, int]:
        return step, step

    def is_behind(
        self,
        peer: int,
        step: int,
        neighbor: int,
        neighbor_step: int,
        present: Collection[int],
    ) -> bool:
        """Returns whether a neighbor has passed a step in which it needed a peer.

        If it knew of other peers, it had other partners, so a short lead says nothing.
        A long one does: waiting spreads from partner to partner within a few steps.
        """
        if neighbor_step - step < min(2 * len(present), 12):
            return False
        return any(
            neighbor in self.weights(peer, later, present)
            for later in range(step + 1, neighbor_step)
        )

    def is_average(self, peer: int, step: int) -> bool:
        return True

    def tree(self, peer: int, present: Collection[int]) -> Tree:
        """Arranges the peers as a hypercube, so that each has few neighbors."""
        peers = sorted({peer, *present})
        place = peers.index(peer)
        bits = (len(peers) - 1).bit_length()
        # Edges of a ring keep a cube that lacks corners connected if a peer fails.
        ring = {(place - 1) % len(peers), (place + 1) % len(peers)}
        places = sorted(ring | {place ^ (1 << bit) for bit in range(bits)})
        return Tree(
            earlier=[peers[k] for k in places if k < place],
            later=[peers[k] for k in places if place < k < len(peers)],
            num_peers=len(peers),
            rounds=2 * bits,
        )


Schedule = Graph | Pairs


def pairs(peers: Collection[int], step: int) -> dict[int, int]:
    """Returns the partners of a step by their numbers; one peer may have none.

    Each peer has a random path from the root of a binary tree, and its partner is the
    nearest one who is free. So if peers do not agree yet on who is there, most of them
    still choose each other.
    """
    partners: dict[int, int] = {}

    def unmatched(paths: dict[int, int]) -> dict[int, int]:
        """Matches the peers of a subtree, and returns the one who is left, if any."""
        if len(paths) < 2:
            return paths
        left = {}
        for side in (0, 1):
            left |= unmatched({j: x >> 1 for j, x in paths.items() if x & 1 == side})
        if len(left) < 2:
            return left
        a, b = left
        partners[a] = b
        partners[b] = a
        return {}

    hashes = {j: hashlib.sha256(f"{step} {j}".encode()).digest() for j in peers}
    unmatched({j: int.from_bytes(digest) for j, digest in hashes.items()})
    return partners


def weight_factors(
    own: float, others: Mapping[int, float], is_average: bool
) -> dict[int, float]:
    """Returns factors for the mixing weights of models that count differently.

    What two peers move toward each other, each times its model's weight, is equal. So
    the weighted mean of all models stays the same, and all models tend to it.

    Args:
      own: The weight of this peer's model.
      others: Those of the models that it uses, by the peers' numbers.
      is_average: See `Graph.is_average`. The result is then their weighted mean.
    """
    if is_average:
        mean = (own + sum(others.values())) / (1 + len(others))
        return {j: weight / mean for j, weight in others.items()}
    return {j: min(1.0, weight / own) for j, weight in others.items()}
