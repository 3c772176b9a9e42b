"""The links between chips that messages pass, and how many messages share each link."""

import collections
from collections.abc import Hashable, Iterable

from decentral_jax._collectives.plans import Edge
from decentral_jax._workers._placement import Network

# A directed link: the two chips, or a host and the network between the hosts.
Link = tuple[Hashable, Hashable]

# The network between the hosts, as one end of a link.
NETWORK = "network"


def route(network: Network, sender: int, receiver: int) -> list[Link]:
    """Returns the links that a message passes, from device to device.

    Within a slice, a message follows one axis after the other, in the shorter
    direction.
    """
    source_slice, place = network.chips[sender]
    target_slice, target = network.chips[receiver]
    if source_slice != target_slice:
        out = network.hosts[sender]
        into = network.hosts[receiver]
        return [(("host", out), NETWORK), (NETWORK, ("host", into))]
    links = []
    for axis, ring in enumerate(network.rings):
        distance = target[axis] - place[axis]
        if 2 * abs(distance) > ring > 0:
            distance -= ring if distance > 0 else -ring
        for _ in range(abs(distance)):
            step = place[axis] + (1 if distance > 0 else -1)
            step = step % ring if ring else step
            following = (*place[:axis], step, *place[axis + 1 :])
            links.append(((source_slice, place), (source_slice, following)))
            place = following
    return links


def loads(network: Network, pairs: Iterable[Edge]) -> "collections.Counter[Link]":
    """Counts the messages that pass each link.

    Args:
      network: The network.
      pairs: Positions of the sender and the receiver of each message in the list of
        devices, such as the pairs of a `ppermute`.

    Returns:
      The number of messages for each link in use. The largest one bounds how long
      messages of equal size take if all of them are sent at once.
    """
    return collections.Counter(link for pair in pairs for link in route(network, *pair))
