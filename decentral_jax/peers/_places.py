"""A peer's number and addresses, from its arguments and from the environment."""

import operator
import random
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from decentral_jax._processes._environment import (
    KEY,
    PEER,
    PEERS,
    address,
    host_and_port,
    peer_addresses,
    peer_index,
)
from decentral_jax._processes._rendezvous import is_loopback
from decentral_jax.peers._key import key_pair
from decentral_jax.peers._protocol import Protocol
from decentral_jax.peers._schedule import FOUND, Graph

if TYPE_CHECKING:
    from decentral_jax.peers._transport import Transport


class Place(NamedTuple):
    """Where a peer is, and where it finds others. See `Peer` for the fields."""

    index: int
    bind: str | None
    announce: str | None  # for a peer of a fixed list, its address there
    neighbors: Mapping[int, str]  # their addresses, if there is a fixed list
    seeds: Sequence[str]  # the addresses of `join`

    def start(self, protocol: Protocol) -> "Transport":
        """Listens, and begins to connect."""
        # Import here, because pyzmq is an optional dependency.
        from decentral_jax.peers._transport import Transport

        if self.seeds:
            return Transport.joining(protocol, self.seeds, self.bind, self.announce)
        assert self.announce
        addresses = {**self.neighbors, self.index: self.announce}
        return Transport.listed(protocol, addresses, self.bind)


def listed(
    graph: Graph,
    index: int | None,
    addresses: Sequence[str] | None,
    bind: str | None,
    announce: str | None,
) -> Place:
    """Returns the place of a peer of a fixed list."""
    if announce is not None:
        raise ValueError(
            "announce must be None without join: write the address at which others "
            "reach this peer into addresses."
        )
    addresses = peer_addresses(addresses)
    if graph.num_peers != len(addresses):
        raise ValueError(
            "addresses must have one entry per worker of the topology, "
            f"{graph.num_peers}, got {len(addresses)}: pass them, or set {PEERS}."
        )
    index = peer_index() if index is None else operator.index(index)
    if index is None or not 0 <= index < len(addresses):
        raise ValueError(
            "index must be the number of this peer, from 0 to "
            f"{len(addresses) - 1}, got {index}: pass it, or set {PEER}."
        )
    if bind == "":
        raise ValueError(
            'bind must not be "" without join, because a peer of a list needs a port: '
            "leave bind out, or pass join."
        )
    bind = _checked("bind", bind)
    neighbors = {j: addresses[j] for j in graph.neighbors(index)}
    _check_key([bind or addresses[index], *neighbors.values()])
    return Place(index, bind, addresses[index], neighbors, ())


def _check_key(addresses: Sequence[str]) -> None:
    """Raises if a peer without a key would listen or connect beyond loopback."""
    outside = [x for x in addresses if not is_loopback(host_and_port(x, "address")[0])]
    if outside and key_pair() is None:
        raise ValueError(
            f"peers need a key for {outside[0]}, which is not a loopback address, or "
            "anybody on the network could read and replace their models: on all "
            f"machines, set {KEY} to what one call of python -m decentral_jax.peers "
            "key prints."
        )


def joining(join: str | Sequence[str], bind: str | None, announce: str | None) -> Place:
    """Returns the place of a peer that finds the others, with a random number."""
    if key_pair() is None:
        raise ValueError(
            "join needs a key, because peers then connect to all that others name: "
            f"set {KEY} to what python -m decentral_jax.peers key prints."
        )
    seeds = peer_addresses([join] if isinstance(join, str) else join)
    if not seeds:
        raise ValueError("join must name at least one address, got none.")
    if announce is not None and not (announce and bind != ""):
        raise ValueError(
            'announce must be None with bind="", which opens no port, and must not be '
            "empty: leave it out."
        )
    index = FOUND + random.SystemRandom().getrandbits(30)
    bind = _checked("bind", bind)
    return Place(index, bind, _checked("announce", announce), {}, seeds)


def _checked(name: str, text: str | None) -> str | None:
    """Returns an address in the usual form, and None and "" as they are."""
    return address(*host_and_port(text, name)) if text else text
