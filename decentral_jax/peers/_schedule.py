"""Whose models a peer uses in each step, and how old they may be."""

import hashlib
import operator
import random
from collections.abc import Callable, Collection, Sequence

import numpy as np

from decentral_jax._core.checks import check_int
from decentral_jax._exchange.gossip import topologies_of
from decentral_jax.peers._key import key_pair
from decentral_jax.peers._messages import LAST
from decentral_jax.peers._sockets import own_host
from decentral_jax.processes._environment import (
    KEY,
    PEER,
    PEERS,
    address,
    peer_addresses,
    peer_index,
)
from decentral_jax.topology import AnyTopology, check_topology


class Schedule:
    """The mixing matrices of all steps, and the `staleness` of `Peer`."""

    join: Sequence[str] = ()  # addresses at which to find others; see `Pairs`

    def __init__(self, topology: AnyTopology | None, staleness: int | None):
        check_topology(topology, nonnegative=True, symmetric=True)
        assert topology is not None
        if staleness is not None:
            check_int("staleness", staleness, 0)
        self.matrices = [each.matrix for each in topologies_of(topology)]
        self.num_peers, self.staleness = topology.num_workers, staleness

    def neighborhood(
        self, index: int | None, addresses: Sequence[str] | None
    ) -> tuple[int, dict[int, str]]:
        """Returns the number of this peer, and where it and its neighbors are.

        By default, both come from the environment.
        """
        addresses = peer_addresses(addresses)
        if self.num_peers != len(addresses):
            raise ValueError(
                "addresses must have one entry per worker of the topology, "
                f"{self.num_peers}, got {len(addresses)}: pass them, or set {PEERS}."
            )
        index = peer_index() if index is None else operator.index(index)
        if index is None or not 0 <= index < len(addresses):
            raise ValueError(
                "index must be the number of this peer, from 0 to "
                f"{len(addresses) - 1}, got {index}: pass it, or set {PEER}."
            )
        near = np.flatnonzero(np.any(self.matrices, 0)[index]).tolist()
        return index, {j: addresses[j] for j in {*near, index}}

    def weights(self, peer: int, step: int) -> dict[int, float]:
        """Returns the weights of a peer's neighbors in a step, by their numbers."""
        row = self.matrices[step % len(self.matrices)][peer]
        return {int(j): row[j] for j in np.flatnonzero(row) if j != peer}

    def usable(self, step: int) -> tuple[int, int]:
        """Returns the least and the best step of the models that a step may use."""
        if self.staleness is None:
            return 0, LAST
        # Equal steps make the exchange exact. If they may differ, newer is better.
        return max(0, step - self.staleness), LAST if self.staleness else step

    def is_behind(self, peer: int, step: int, neighbor: int, other: int) -> bool:
        """Returns whether a neighbor's step shows that it no longer waits for a peer.

        A neighbor that waits is at most at the next step in which it needs a later
        model of the peer.
        """
        if self.staleness is None:
            return False
        needs = step + self.staleness + 1
        while not self.matrices[needs % len(self.matrices)][peer, neighbor]:
            needs += 1
        return other > needs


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
        partners[a], partners[b] = b, a
        return {}

    hashes = {j: hashlib.sha256(f"{step} {j}".encode()).digest() for j in peers}
    unmatched({j: int.from_bytes(each) for j, each in hashes.items()})
    return partners


# Peers that find each other have random numbers from here on, so that `load_trace` can
# tell them from those of a fixed list.
FOUND = 2**30


class Pairs:
    """Lets a peer average with one of those present in each step; see `Schedule`.

    Simulated peers do not need to `join` others.
    """

    matrices: Sequence[np.ndarray] = ()
    join: Sequence[str] = ()
    staleness = 0

    def __init__(
        self,
        present: Callable[[], Collection[int]],
        join: str | Sequence[str] | None = None,
    ):
        self._present = present
        if join is None:
            return
        if key_pair() is None:
            raise ValueError(
                "join needs a key, because peers then connect to all that others name: "
                f"set {KEY} to what python -m decentral_jax.peers key prints."
            )
        self.join = peer_addresses([join] if isinstance(join, str) else join)
        if not self.join:
            raise ValueError("join must name at least one address, got none.")

    def neighborhood(self, *_: object) -> tuple[int, dict[int, str]]:
        """Returns a number for this peer, and its address, with any free port."""
        index = FOUND + random.SystemRandom().getrandbits(30)
        return index, {index: address(own_host(self.join[0]), 0)}

    def weights(self, peer: int, step: int) -> dict[int, float]:
        """Returns the weight of the peer's partner in a step by its number."""
        partner = pairs(self._present(), step).get(peer)
        return {} if partner is None else {partner: 0.5}

    def usable(self, step: int) -> tuple[int, int]:
        """Returns the least and the best step of the models that a step may use."""
        return step, step

    def is_behind(self, peer: int, step: int, neighbor: int, other: int) -> bool:
        """Returns whether a neighbor has passed a step in which it needed a peer.

        If it knew of other peers, it had other partners, so a short lead says nothing.
        A long one does: waiting spreads from partner to partner within a few steps.
        """
        present = self._present()
        if neighbor not in present or other - step < min(2 * len(present) - 2, 12):
            return False
        return any(
            pairs(present, each).get(peer) == neighbor
            for each in range(step + 1, other)
        )
