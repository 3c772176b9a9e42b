"""Measures what it costs if peers are killed, stopped, cut off, or moved.

`python -m benchmarks.peers.failures` creates eight hosts (network namespaces) with one
peer each. They train multinomial logistic regression on scikit-learn's digits. In each
run, one to four of them fail at random times:

- killed: `kill -9`; the peer starts again later;
- stopped: SIGSTOP, and later SIGCONT;
- cut: the link of its host goes down, and up again later;
- moved: the address of its host changes.

With `--join`, peers have a key, and only know the address of the first one, which is
among the killed in every fourth run. Others cannot connect to the last ones of them, if
`--routers` gives a number.

The benchmark compares the final average of all models with that of runs in which
nothing fails. It also reports for how long the other peers paused, and how soon they
used the models of a peer again after it had returned.

Needs root.
"""

import argparse
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from benchmarks.network.hosts import started, wait_until
from benchmarks.network.namespaces import Hosts
from benchmarks.peers import digits
from benchmarks.support.group import Group
from decentral_jax._processes._environment import KEY
from experiments.support import command
from experiments.support.tables import median_and_range, print_table

HOST = str(Path(__file__).with_name("failure_host.py"))
KINDS = "killed", "stopped", "cut", "moved"
LIMIT = 60.0  # seconds after which a run counts as hanging
# A host behind a router drops its packets from these ports, so that nobody can connect
# to it. Its outgoing connections use the ports between the two ranges.
CLOSED = "1-32767", "61000-65534"


class Failure(NamedTuple):
    """What happens to one of the peers, in seconds after the first step."""

    peer: int
    kind: str
    begin: float
    end: float


class Outcome(NamedTuple):
    """A run: its loss, or NaN if it hangs, and seconds that failures took."""

    loss: float
    pause: float  # the longest time between two steps of a peer that did not fail
    return_times: list[float]  # from the end of each failure until the peer is used


def main() -> None:
    """Runs the benchmark, and prints a row per run and a summary."""
    parser = command.parser(__doc__)
    parser.add_argument("--hosts", type=int, default=8)
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--first", type=int, default=0, help="number of the first run")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--wait", type=float, default=0.03, help="seconds per step")
    parser.add_argument("--sorted", action="store_true", help="few classes per peer")
    parser.add_argument("--compress", action="store_true", help="send top 5 %%")
    parser.add_argument("--join", action="store_true", help="find others by an address")
    parser.add_argument("--routers", type=int, default=0, help="peers behind routers")
    options = parser.parse_args()
    os.environ[KEY] = secrets.token_hex(32)
    with Hosts(options.hosts) as hosts, tempfile.TemporaryDirectory() as cache:
        names = map(hosts.name, range(hosts.number))
        with started(hosts, sys.executable, HOST, *names) as group:
            group.ask("host", cache)
            for i in range(options.hosts - options.routers, options.hosts):
                for ports in CLOSED:
                    rule = f"ip rule add pref 10 ipproto tcp sport {ports} blackhole"
                    subprocess.run(hosts.inside(i, *rule.split()), check=True)

            def run(seed: int, failures: list[Failure]) -> Outcome:
                arguments = (
                    options.sorted,
                    options.steps,
                    options.wait,
                    options.compress,
                    options.join,
                    options.routers,
                )
                return run_peers(hosts, group, failures, seed, *arguments)

            report(run, options)


def report(
    run: Callable[[int, list[Failure]], Outcome], options: argparse.Namespace
) -> None:
    """Runs without failures, then with them, and prints the results."""
    undisturbed = [run(seed, []) for seed in range(options.seeds)]
    loss_ratios = []
    pauses = []
    return_times = {kind: [] for kind in KINDS}

    def rows() -> Iterator[list[object]]:
        for number in range(options.first, options.first + options.runs):
            seed = number % options.seeds
            failures = draw_failures(
                np.random.default_rng(number),
                options.hosts,
                options.steps * options.wait,
                kills_first=options.join and number % 4 == 0,
            )
            outcome = run(seed, failures)
            loss_ratios.append(outcome.loss / undisturbed[seed].loss)
            pauses.append(outcome.pause)
            for failure, seconds in zip(failures, outcome.return_times, strict=True):
                return_times[failure.kind].append(seconds)
            events = ", ".join(f"{failure.peer} {failure.kind}" for failure in failures)
            yield [number, events, f"{loss_ratios[-1]:.4f}", f"{outcome.pause:.2f}"]

    losses = [outcome.loss for outcome in undisturbed]
    longest_step = max(outcome.pause for outcome in undisturbed)
    ratio_heading = "loss / loss without failures"
    pause_heading = "longest step of the other peers, s"
    print_table(
        f"Runs of {options.hosts} peers with failures",
        ["run", "failures", ratio_heading, pause_heading],
        rows(),
        [
            f"Without failures, the loss is {np.mean(losses):.4f} ± "
            f"{np.std(losses):.4f}, and the longest step takes {longest_step:.2f} s."
        ],
    )
    print_table(
        "Summary of the runs with failures",
        ["quantity", "cases", "median (range)", "cases without a value"],
        [
            summary_row(ratio_heading, loss_ratios, 4),
            summary_row(pause_heading, pauses, 2),
            *(
                summary_row(f"{kind} peer is used again after, s", seconds, 2)
                for kind, seconds in return_times.items()
            ),
        ],
        [
            f"Runs that hang: {np.isnan(loss_ratios).sum()} of {options.runs}.",
            "A case has no value if its run hangs, or ends before the peer is used.",
        ],
    )


def summary_row(quantity: str, values: list[float], decimals: int) -> list[object]:
    """Returns the cells that summarize some values, of which missing ones are NaN."""
    finite = [value for value in values if np.isfinite(value)]
    spread = median_and_range(finite, decimals) if finite else ""
    return [quantity, len(values), spread, len(values) - len(finite)]


def draw_failures(
    rng: np.random.Generator, hosts: int, seconds: float, *, kills_first: bool
) -> list[Failure]:
    """Draws the failures of a run that lasts for about this time.

    `kills_first` says whether the first peer must be among the killed.
    """
    peers = rng.choice(hosts, rng.integers(1, 5), replace=False)
    if kills_first and 0 not in peers:
        peers[0] = 0
    failures = []
    for peer in map(int, peers):
        begin, end = np.sort(rng.uniform(0.05, 0.6, 2)) * seconds
        kind = str(rng.choice(KINDS))
        kind = "killed" if kills_first and peer == 0 else kind
        failures.append(Failure(peer, kind, begin, end))
    return failures


def run_peers(
    hosts: Hosts, group: Group, failures: list[Failure], seed: int, *arguments
) -> Outcome:
    """Runs all peers, and lets some fail."""

    def fail(failure):
        if failure.kind == "killed":
            group.ask("signal", signal.SIGKILL, only=failure.peer)
        elif failure.kind == "stopped":
            group.ask("signal", signal.SIGSTOP, only=failure.peer)
        elif failure.kind == "cut":
            hosts.connect(failure.peer, connected=False)

    def mend(failure):
        if failure.kind == "killed":
            group.ask("start", folder, seed, *arguments, only=failure.peer)
        elif failure.kind == "stopped":
            group.ask("signal", signal.SIGCONT, only=failure.peer)
        elif failure.kind == "cut":
            hosts.connect(failure.peer, connected=True)
        elif failure.kind == "moved":
            hosts.move(failure.peer)

    with tempfile.TemporaryDirectory() as folder:
        group.ask("start", folder, seed, *arguments)
        wait_until(
            "peers are ready",
            lambda: len(list(Path(folder).glob("*.ready"))) >= hosts.number,
        )
        start = time.time()
        plan = [(failure.begin, fail, failure) for failure in failures]
        plan += [(failure.end, mend, failure) for failure in failures]
        for seconds, act, failure in sorted(plan, key=lambda event: event[0]):
            time.sleep(max(0.0, start + seconds - time.time()))
            act(failure)
        codes: list[int | None] = [None] * hosts.number
        limit = time.time() + LIMIT
        while None in codes and time.time() < limit:
            time.sleep(0.05)
            for i, code in enumerate(codes):
                if code is None:
                    [codes[i]] = group.ask("code", only=i)
        for i, code in enumerate(codes):
            if code is None:
                group.ask("signal", signal.SIGKILL, only=i)
            elif code:
                error = Path(folder, f"{i}.error").read_text()
                raise RuntimeError(f"peer {i} failed:\n{error}")
        if None in codes:
            return Outcome(np.nan, np.nan, [np.nan] * len(failures))
        return evaluate(Path(folder), hosts.number, failures, start)


def mean_model(folder: Path, peers: Iterable[int]) -> dict[str, Any]:
    """Returns the average of the models that some peers have saved."""
    models = [dict(np.load(folder / f"{i}.npz")) for i in peers]
    return {name: np.mean([m[name] for m in models], 0) for name in models[0]}


def evaluate(
    folder: Path, peers: int, failures: list[Failure], start: float
) -> Outcome:
    """Evaluates the models and the traces that the peers of a run have saved."""
    mean = mean_model(folder, range(peers))
    texts = [(folder / f"{i}.json").read_text() for i in range(peers)]
    traces = [[dj.peers.Heard(*step) for step in json.loads(text)] for text in texts]
    # A peer's own number is the one that it knows, but has not heard from. Peers that
    # join have random numbers.
    numbers = [(trace[-1].processes.keys() - trace[-1].steps).pop() for trace in traces]
    return_times = []
    for failure in failures:
        returned = start + failure.end
        used = [
            heard.seconds - returned
            for trace in traces
            for heard in trace
            if heard.seconds > returned and numbers[failure.peer] in heard.steps
        ]
        return_times.append(min(used, default=np.nan))
    failed = {failure.peer for failure in failures}
    pause = max(
        np.diff([heard.seconds for heard in trace[1:]]).max()
        for i, trace in enumerate(traces)
        if i not in failed
    )
    loss = digits.loss(mean, tuple(map(jnp.array, digits.examples())))
    return Outcome(float(loss), float(pause), return_times)


if __name__ == "__main__":
    command.run(main)
