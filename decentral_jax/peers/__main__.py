"""Shows the state of running peers, and of the graph between them.

`python -m decentral_jax.peers 127.0.0.1:7000` asks this peer, its neighbors, and their
neighbors, and shows a table that stays up to date. If the output is not a terminal, it
prints the table once.

`python -m decentral_jax.peers key` prints a new key for the variable DECENTRAL_JAX_KEY,
with which the peers of a job encrypt their messages.
"""

import argparse
import contextlib
import logging
import secrets
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any

import networkx as nx

from decentral_jax._core import bounded_json
from decentral_jax._core.version import __version__
from decentral_jax._core.wording import printable
from decentral_jax.peers._key import key_pair, protect_client
from decentral_jax.peers._messages import MAX_STATE_BYTES
from decentral_jax.peers._relays import identity
from decentral_jax.processes._environment import KEY, PEERS, peer_addresses

logger = logging.getLogger(__package__)

INTERVAL = 1.0  # seconds


class Observer:
    """Asks peers for their states. Some addresses are enough to find the others."""

    def __init__(self, addresses: Iterable[str]):
        import zmq  # pyright: ignore[reportMissingImports]

        self._key = key_pair()
        self._zmq, self._context = zmq, zmq.Context()
        self._context.setsockopt(zmq.LINGER, 0)
        self._context.setsockopt(zmq.IPV6, True)  # and IPv4
        # Encryption adds a few bytes.
        self._context.setsockopt(zmq.MAXMSGSIZE, MAX_STATE_BYTES + 64)
        self._sockets: dict[str, Any] = {}
        self._seen: set[int] = set()
        self._has_warned = False
        for address in addresses:
            self._add(address)

    def _add(self, address: str) -> None:
        """Connects to a peer."""
        self._sockets[address] = socket = self._context.socket(self._zmq.DEALER)
        protect_client(socket, self._key)
        # Keep one question for a peer that does not answer.
        socket.setsockopt(self._zmq.SNDHWM, 1)
        if "@" in address:
            socket.identity = identity(secrets.randbits(31), address).encode()
        socket.connect(f"tcp://{address.rpartition('@')[2]}")

    def states(self, seconds: float = INTERVAL) -> dict[int, dict[str, Any] | None]:
        """Asks all peers at the same time, and waits for some seconds at most.

        Returns the state of each peer by its number, or None if it does not answer.
        Peers that have ended remain.
        """
        limit = time.monotonic() + seconds
        poller, left = self._zmq.Poller(), set()

        def ask(address):
            socket = self._sockets[address]
            with contextlib.suppress(self._zmq.Again):
                socket.send(b'"state"', self._zmq.NOBLOCK)
            poller.register(socket, self._zmq.POLLIN)
            left.add(socket)

        for address in self._sockets:
            ask(address)
        states: dict[int, dict[str, Any] | None] = dict.fromkeys(self._seen)
        # An answer to the last question may arrive first: take all that are there.
        while ready := poller.poll(
            max(0, 1000 * (limit - time.monotonic())) if left else 0
        ):
            for socket, _ in ready:
                left.discard(socket)
                if (state := self._receive(socket)) is None:
                    continue
                states[state["peer"]] = state
                for number, neighbor in state["neighbors"].items():
                    states.setdefault(int(number), None)
                    if neighbor["address"] not in self._sockets:
                        try:
                            self._add(neighbor["address"])
                            ask(neighbor["address"])
                        except (self._zmq.ZMQError, UnicodeError) as error:
                            self._warn(f"peer {number} cannot be asked: {error}")
        self._seen |= states.keys()
        return dict(sorted(states.items()))

    def _receive(self, socket: Any) -> dict[str, Any] | None:
        """Receives the state of a peer. Returns None for anything else."""
        try:
            return _read_state(socket.recv())
        except (
            ValueError,
            TypeError,
            KeyError,
            AttributeError,
            OverflowError,
        ) as error:
            self._warn(f"ignoring an answer that is not the state of a peer: {error}")
            return None

    def _warn(self, text: str) -> None:
        """Logs the first problem. The same one would otherwise appear every second."""
        if not self._has_warned:
            self._has_warned = True
            logger.warning("%s", printable(text[:200]))


def _read_state(message: bytes) -> dict[str, Any]:
    """Returns the state in a message, with numbers wherever the table shows numbers."""
    state = bounded_json.loads(message, MAX_STATE_BYTES)
    neighbors = {
        str(int(number)): {
            "address": str(neighbor["address"]),
            "connected": bool(neighbor["connected"]),
            "step": None if neighbor["step"] is None else int(neighbor["step"]),
        }
        for number, neighbor in state["neighbors"].items()
    }
    return {
        "peer": int(state["peer"]),
        # The table divides these two, so they must be in the range of floats.
        "step": int(float(state["step"])),
        "received": int(float(state["received"])),
        "metrics": {name: float(value) for name, value in state["metrics"].items()},
        "neighbors": neighbors,
    }


def table(
    states: dict[int, dict[str, Any] | None],
    before: dict[int, dict[str, Any] | None],
    seconds: float,
) -> Any:
    """Returns a table with a row per peer. `before` are the states seconds earlier."""
    from rich.table import Table
    from rich.text import Text

    metrics = {
        name: None for each in states.values() if each for name in each["metrics"]
    }
    caption = "right: steps of the neighbors' last models, relative to the peer"
    if (parts := _parts(states)) > 1:
        caption += f"\n[red]the peers are in {parts} parts without a connection[/]"
    result = Table(caption=caption)
    for name in ("peer", "step", "steps/s", *metrics, "MB received", *map(str, states)):
        # Plain text, because names of metrics may look like rich's markup.
        result.add_column(Text(printable(name)), justify="right")
    for number, state in states.items():
        if state is None:
            result.add_row(str(number), "does not answer", style="red")
            continue
        last = before.get(number)
        rate = f"{(state['step'] - last['step']) / seconds:.1f}" if last else ""
        result.add_row(
            str(number),
            str(state["step"]),
            rate,
            *(f"{state['metrics'].get(name, float('nan')):.4g}" for name in metrics),
            f"{state['received'] / 1e6:.1f}",
            *(_relative(state, state["neighbors"].get(str(j))) for j in states),
        )
    return result


def _parts(states: dict[int, dict[str, Any] | None]) -> int:
    """Returns the number of connected components of the peers that answer."""
    connected: dict[int, Iterable[int]] = {
        number: [int(j) for j, each in state["neighbors"].items() if each["connected"]]
        for number, state in states.items()
        if state
    }
    return nx.number_connected_components(nx.from_dict_of_lists(connected))


def _relative(state: dict[str, Any], neighbor: dict[str, Any] | None) -> str:
    """Describes a neighbor of a peer, in rich's markup."""
    if neighbor is None:
        return ""
    if not neighbor["connected"]:
        return "[red]gone[/]"
    if neighbor["step"] is None:
        return "[yellow]?[/]"
    steps = neighbor["step"] - state["step"]
    return f"[green]{steps:+}[/]" if steps else "[green]0[/]"


def main(arguments: Sequence[str] | None = None) -> None:
    """Parses the command line, and shows the table until Ctrl-C."""
    parser = argparse.ArgumentParser(
        prog="python -m decentral_jax.peers",
        description="Show the state of running peers.",
    )
    version = f"decentral_jax {__version__}"
    parser.add_argument("--version", action="version", version=version)
    parser.add_argument(
        "addresses",
        nargs="*",
        default=[],
        help=f"host:port of one or more peers; if none is given, {PEERS}; "
        f"or the word key, to print a new one for {KEY}",
    )
    options = parser.parse_args(arguments)
    if options.addresses == ["key"]:
        print(secrets.token_hex(32))
        return
    try:
        addresses = peer_addresses(options.addresses or None)
    except ValueError as error:
        parser.exit(2, f"{error}\n")
    if not addresses:
        parser.error(f"pass the address of a peer, or set {PEERS}")
    try:
        from rich.console import Console
        from rich.live import Live
    except ModuleNotFoundError:
        parser.error("the table needs rich: pip install rich")
    try:
        console, observer = Console(), Observer(addresses)
    except ValueError as error:
        parser.exit(2, f"{error}\n")
    states, asked = observer.states(), time.monotonic()
    if not states:
        parser.exit(
            1,
            f"no peer answers at {', '.join(addresses)}; those with a {KEY} answer "
            "only if it is the same here\n",
        )
    if not console.is_terminal:
        console.print(table(states, {}, 1.0))
        return
    with Live(table(states, {}, 1.0), console=console) as live:
        while True:
            time.sleep(INTERVAL)
            before, since = states, asked
            states, asked = observer.states(), time.monotonic()
            live.update(table(states, before, asked - since))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(0)
