"""Ports on which a test can listen a moment later."""

import contextlib
import random

from decentral_jax._processes._rendezvous import listening

# The system gives higher ports to any socket that asks for none in particular, so one
# of those may be taken between the search and the test.
UNASSIGNED = range(20_000, 32_768)


def free_ports(number):
    """Returns different ports that are free on all addresses of this machine."""
    found = []
    for port in random.SystemRandom().sample(UNASSIGNED, 100):
        with contextlib.suppress(OSError), listening("", port, 1):
            found.append(port)
        if len(found) == number:
            return found
    raise OSError(f"found fewer than {number} free ports in {UNASSIGNED}")
