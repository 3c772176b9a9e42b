"""Checks that the processes of a job reach each other, and not only process 0.

Collectives connect processes directly, at the addresses that these see as their own.
Behind a router, those are private, and the first exchange would hang without a message.
"""

import contextlib
import socket
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from decentral_jax._processes._rendezvous import listening

SECONDS = 10.0  # for a connection

# Publishes this process's JSON value under a name, and returns those of some processes.
Share = Callable[[str, Any, Iterable[int]], dict[int, Any]]


def unreached(rank: int, processes: int, host: str, share: Share) -> dict[int, str]:
    """Returns the hosts of the adjacent processes that this one cannot connect to.

    All processes must call it. Each tries only the next and the previous one, so that
    the time does not grow with their number.
    """
    neighbors = sorted({(rank - 1) % processes, (rank + 1) % processes})
    # The system accepts connections by itself, as long as this socket listens.
    with listening(host, 0, processes) as server:
        places = share("address", [host, server.getsockname()[1]], neighbors)
        with ThreadPoolExecutor(len(neighbors)) as threads:
            results = list(threads.map(_connects, places.values()))
        share("tried", None, neighbors)
    pairs = zip(places.items(), results, strict=True)
    return {j: other_host for (j, (other_host, _)), works in pairs if not works}


def _connects(place: list[Any]) -> bool:
    host, port = place
    with contextlib.suppress(OSError), socket.create_connection((host, port), SECONDS):
        return True
    return False
