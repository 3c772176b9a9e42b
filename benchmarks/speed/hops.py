"""Times one exchange of `dj.send_less` between processes, beside another version.

`python -m benchmarks.speed.hops --beside CHECKOUT` starts eight processes per version,
with one thread each, and lets the versions take steps in turn. Every step exchanges. It
applies plain SGD to fixed random gradients, and lasts until the last process is done.
The processes first run on emulated hosts with the slow link of the race and as many
parameters as its model, and then on loopback with a larger model.

Needs root and iproute2.
"""

import argparse
import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from benchmarks.network import internet
from benchmarks.network.hosts import PORT
from benchmarks.network.namespaces import Hosts, isolate
from benchmarks.support import command
from benchmarks.support.group import ENVIRONMENT, ROOT, Group
from benchmarks.support.tables import median_and_quartiles, print_table
from experiments.errors import UsageError

# With -P, the library does not come from the current folder.
PROGRAM = sys.executable, "-P", "-m", "benchmarks.speed.hops_host"
PACKAGE = "decentral_jax"
RACE_PARAMETERS = 108_000
# The first steps compile, open connections, and widen the windows of TCP.
WARMUP = 2


@contextlib.contextmanager
def started(hosts: Hosts, count: int, checkout: Path, port: int) -> Iterator[Group]:
    """Runs processes with the library of a checkout: one per host, or all on one."""

    def line(rank):
        return hosts.inside(rank % hosts.number, *PROGRAM)

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, PACKAGE).symlink_to(checkout.resolve() / PACKAGE)
        variables = ENVIRONMENT | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}
        address = hosts.address(0), port
        group = Group(line, count, address, "eth0", variables, count // hosts.number)
        with contextlib.closing(group):
            yield group


@contextlib.contextmanager
def both_versions(hosts: Hosts, options: argparse.Namespace) -> Iterator[list[Group]]:
    """Yields the processes of this version, and those of the other one."""
    with (
        started(hosts, options.hosts, ROOT, PORT) as ours,
        started(hosts, options.hosts, options.beside, PORT + 1) as theirs,
    ):
        yield [ours, theirs]


def compared(
    groups: list[Group], pairs: int, parameters: int, streaming: bool = False
) -> list[str]:
    """Returns the cells of a row: both times, their ratio, and the models' distance."""
    for group in groups:
        group.ask("Run", parameters, streaming)
    seconds = np.zeros((WARMUP + pairs, 2))
    for number, pair in enumerate(seconds):
        for version in (0, 1) if number % 2 else (1, 0):
            pair[version] = max(groups[version].ask("step"))
    with tempfile.TemporaryDirectory() as folder:
        paths = [f"{folder}/{version}.npy" for version in (0, 1)]
        for group, path in zip(groups, paths, strict=True):
            group.ask("save", path, only=0)
        difference = np.abs(np.load(paths[0]) - np.load(paths[1])).max()
    seconds = seconds[WARMUP:]
    return [
        f"{parameters:,}",
        *(f"{median:.2f}" for median in np.median(seconds, 0)),
        median_and_quartiles(seconds[:, 0] / seconds[:, 1], 2),
        f"{difference:.0e}" if difference else "0",
    ]


def rows(options: argparse.Namespace) -> Iterator[list[str]]:
    """Measures on distant hosts, and then on loopback."""
    isolate()
    with Hosts(options.hosts) as hosts, internet.far_apart(hosts, options.round_trip):
        hosts.limit(options.mbit, "150ms")
        link = f"{options.mbit:g} Mbit/s, {options.round_trip:g} ms"
        with both_versions(hosts, options) as groups:
            for name, streaming in (link, False), (f"{link}, streaming", True):
                cells = compared(groups, options.pairs, RACE_PARAMETERS, streaming)
                yield [name, *cells]
    with Hosts(1) as hosts, both_versions(hosts, options) as groups:
        yield ["loopback", *compared(groups, options.pairs, options.parameters)]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--beside", type=Path, metavar="CHECKOUT", required=True)
    add("--hosts", type=int, default=8)
    add("--mbit", type=float, default=50)
    add("--round-trip", type=float, default=60, help="milliseconds")
    add("--parameters", type=int, default=10_000_000, help="on loopback")
    add("--pairs", type=int, default=9, help="of exchanges, one with each version")
    options = parser.parse_args()
    if not (options.beside / PACKAGE).is_dir():
        raise UsageError(
            f"{options.beside} has no package {PACKAGE}: create a checkout, for "
            f"example by `git worktree add {options.beside} c1d3086`."
        )
    columns = ["link", "parameters", "this version", options.beside.resolve().name]
    print_table(
        f"Seconds per exchange of send_less between {options.hosts} processes, medians "
        f"of {options.pairs} pairs",
        [*columns, "ratio (quartiles)", "difference"],
        rows(options),
        ["The difference is the largest between entries of the two final models."],
    )


if __name__ == "__main__":
    command.run(main)
