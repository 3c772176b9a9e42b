"""Who may connect: only peers with the key of a job, if there is one.

CURVE of ZeroMQ encrypts each connection with keys of its own, and checks on both sides
that the other one has the key of the job. Without a key, a newcomer must at least say
that it is a peer. That is no secret, but keeps other programs out: ZeroMQ would buffer
their messages whole, however many frames these have.
"""

import os
import re
from collections.abc import Callable
from typing import Any

from decentral_jax._processes._environment import KEY

KeyPair = tuple[bytes, bytes]  # public and secret, as ZeroMQ writes them
GREETING = b"decentral_jax peer"  # in place of a key


def key_pair() -> KeyPair | None:
    """Returns the key of the environment, which all peers share, or None without one.

    Raises:
      ValueError: If it is not a key. An empty one may come from a missing file.
    """
    if (text := os.environ.get(KEY)) is None:
        return None
    if not re.fullmatch(r"\s*[0-9a-fA-F]{64}\s*", text):
        raise ValueError(
            f"{KEY} must be 64 hexadecimal digits, which python -m decentral_jax.peers "
            "key prints."
        )
    import zmq  # pyright: ignore[reportMissingImports]
    from zmq.utils import z85  # pyright: ignore[reportMissingImports]

    secret = z85.encode(bytes.fromhex(text))
    return zmq.curve_public(secret), secret


def protect_client(socket: Any, key: KeyPair | None) -> None:
    """Lets a socket only reach peers with the same key. Call it before `connect`."""
    if key is None:
        socket.plain_username = GREETING
        socket.plain_password = GREETING
    else:
        socket.curve_publickey, socket.curve_secretkey = key
        socket.curve_serverkey = key[0]


def protect_server(socket: Any, key: KeyPair | None) -> tuple[Any, Callable[[], None]]:
    """Lets a socket only answer those with the same key. Call it before `bind`.

    Returns the socket on which ZeroMQ asks about each newcomer, and what answers. Until
    then, the newcomer waits.
    """
    import zmq  # pyright: ignore[reportMissingImports]
    from zmq.utils import z85  # pyright: ignore[reportMissingImports]

    door = socket.context.socket(zmq.REP)
    door.bind("inproc://zeromq.zap.01")
    expected = GREETING if key is None else z85.decode(key[0])

    def admit() -> None:
        version, number, *_, credential = door.recv_multipart()
        code = b"200" if credential == expected else b"400"
        door.send_multipart([version, number, code, b"", b"", b""])

    if key is None:
        socket.plain_server = True
    else:
        socket.curve_server = True
        socket.curve_secretkey = key[1]
    # Otherwise, ZeroMQ would admit everybody while nobody answers.
    socket.zap_domain = b"peers"
    socket.zap_enforce_domain = True
    return door, admit
