"""Shows the state of running peers, and of the graph between them.

`python -m decentral_jax.peers 127.0.0.1:7000` asks this peer, its neighbors, and their
neighbors, and shows a table that stays up to date. If the output is not a terminal, it
prints the table once.

`python -m decentral_jax.peers key` prints a new key for the variable DECENTRAL_JAX_KEY,
with which the peers of a job encrypt their messages.
"""

import argparse
import secrets
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any

import networkx as nx

from decentral_jax._core.pipes import quiet_if_output_closes
from decentral_jax._core.version import __version__
from decentral_jax._core.wording import printable
from decentral_jax._processes._environment import KEY, PEERS, peer_addresses

INTERVAL = 1.0  # seconds
FIRST_INTERVAL = 5.0  # at most, in which it connects to all peers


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
        # As in the variable, a list may also be separated by commas.
        given = [x for text in options.addresses for x in text.split(",") if x.strip()]
        addresses = peer_addresses(given if options.addresses else None)
    except ValueError as error:
        parser.exit(2, f"{error}\n")
    if not addresses:
        parser.error(f"pass the address of a peer, or set {PEERS}")
    try:
        from rich.console import Console

        from decentral_jax.peers._observer import Observer
    except ImportError:
        parser.error(
            'the table needs pyzmq and rich: pip install "decentral_jax[peers]"'
        )
    try:
        console, observer = Console(), Observer(addresses)
    except ValueError as error:
        parser.exit(2, f"{error}\n")
    with observer:
        _show(observer, console, parser)


def _show(observer: Any, console: Any, parser: argparse.ArgumentParser) -> None:
    """Prints the table, and in a terminal keeps it up to date."""
    from rich.live import Live

    states = observer.states(FIRST_INTERVAL)
    asked = time.monotonic()
    if not states:
        addresses = printable(", ".join(observer.addresses))
        parser.exit(
            1,
            f"no peer answers at {addresses}; peers answer only if {KEY} and the "
            "version of decentral_jax are the same here\n",
        )
    if not console.is_terminal:
        console.print(table(states, {}, 1.0))
        return
    with Live(table(states, {}, 1.0), console=console) as live:
        while True:
            time.sleep(INTERVAL)
            before = states
            since = asked
            states = observer.states(INTERVAL)
            asked = time.monotonic()
            live.update(table(states, before, asked - since))


if __name__ == "__main__":
    try:
        with quiet_if_output_closes():
            main()
    except KeyboardInterrupt:
        sys.exit(0)
