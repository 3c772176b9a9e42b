"""Looks up names, and this machine's own address."""

import contextlib
import socket

from decentral_jax._processes._environment import address, host_and_port


def is_numeric(text: str) -> bool:
    """Returns whether an address has an IP address, and so needs no name server."""
    host, _ = host_and_port(text, "an address")
    for family in socket.AF_INET, socket.AF_INET6:
        with contextlib.suppress(OSError):
            socket.inet_pton(family, host)
            return True
    return False


def resolve(text: str) -> str:
    """Replaces the name in an address by an IP address, of IPv4 if there is one.

    Raises:
      OSError: If the name has none. This may take many seconds.
    """
    host, port = host_and_port(text, "an address")
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"{host!r} is not a name") from error
    *_, place = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    return address(str(place[0]), port)


def own_host(toward: str, last: str = "") -> str:
    """Returns the IP address from which this machine reaches an address.

    It stays the `last` one as long as the machine has that.
    """
    host, port = host_and_port(resolve(toward), "an address")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as asking:
        with contextlib.suppress(OSError):
            asking.bind((last, 0))
        asking.connect((host, port))  # sends nothing
        return asking.getsockname()[0]
