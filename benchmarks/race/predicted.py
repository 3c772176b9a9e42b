"""Is the call that `dj.compare` names the fastest, and are its seconds right?

Hosts measure their limited links, and `dj.compare` predicts from that network. Then the
hosts train with each row's printed call, and with a seed that the comparison has not
seen, up to the all-reduce's loss. A wait stands for most of a step's computation.

Needs root.
"""

import contextlib
import functools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import decentral_jax as dj
from benchmarks.network import internet
from benchmarks.network.hosts import started
from benchmarks.network.namespaces import Hosts, isolate
from benchmarks.race import predicted_task as task
from benchmarks.support.group import Group
from experiments.support import command
from experiments.support.tables import print_table

HOST = str(Path(__file__).with_name("predicted_host.py"))
SEEDS = 3
# A row that lacks the loss after so many times the all-reduce's steps ends there.
LONGEST = 3
COLUMNS = (
    *("link", "row", "steps", "seconds", "error of a step", "error of dj.compare"),
    *("with the stated link", "error of dj.planning.plan"),
)


class Link(NamedTuple):
    """Each host's link to the others."""

    mbit: float
    round_trip_ms: float


LINKS = {"fast": Link(1000, 0), "narrow": Link(20, 0), "distant": Link(100, 20)}


@contextlib.contextmanager
def limited(hosts: Hosts, link: Link) -> Iterator[None]:
    """Gives all hosts such a link."""
    hosts.limit(link.mbit)
    with contextlib.ExitStack() as stack:
        if link.round_trip_ms:
            stack.enter_context(internet.far_apart(hosts, link.round_trip_ms))
        yield


def error(predicted: float | None, measured: float | None) -> str:
    """Formats by how much a prediction is too high, if both numbers exist."""
    if predicted is None or measured is None:
        return ""
    return f"{predicted / measured - 1:+.0%}"


def rows_on(group: Group, name: str, steps: int) -> Iterator[list[str]]:
    """Predicts and measures each row of a comparison, on the hosts' present link."""
    n, link = len(group.members), LINKS[name]
    network = dj.planning.Network(**group.ask("network")[0])
    stated = dj.planning.Network(link.mbit * 1e6 / 8, link.round_trip_ms / 2000, n)
    compute = max(group.ask("compute"))
    with contextlib.redirect_stdout(sys.stderr):
        result = dj.compare(
            task.init,
            task.step,
            functools.partial(task.batches, n),
            task.evaluate,
            optimizer=task.OPTIMIZER,
            methods=dj.comparison.recommended(task.OPTIMIZER, n, ratios=(30, 200)),
            network=network,
            compute=compute,
            steps=steps,
            seeds=SEEDS,
            evaluations=steps // task.EVALUATE_EVERY,
        )
    target = float(result.losses("all-reduce").mean())
    params, _ = task.init(task.OPTIMIZER, seed=0)
    plan = dj.planning.plan(params, network, compute=compute, num_steps=steps)
    planned = {x.call: y.seconds for x, y in zip(plan, plan.to_loss, strict=True)}

    for row in result.times.values():
        assert row.call
        parts_alone = {"one worker": 1, "one machine": n}.get(row.method, 0)
        run = row.call, parts_alone, SEEDS, target, LONGEST * steps
        outcomes = group.ask("train", *run)
        needed, seconds, reached = max(outcomes)
        measured = seconds if reached else None
        as_stated = None
        if row.steps and not parts_alone:
            own = {row.method: task.algorithm(row.call)}
            (step,) = dj.planning.plan(params, stated, compute=compute, algorithms=own)
            as_stated = row.steps * step.seconds
        # The plan's row for one worker has no call.
        by_plan = planned.get("" if parts_alone == 1 else row.call)
        predictions = row.seconds, as_stated, by_plan
        over = "" if reached else "over "
        yield [
            name,
            row.method + " (named)" * (row == result.soonest),
            f"{over}{needed:.0f}",
            f"{over}{seconds:.1f}",
            error(row.step_seconds, seconds / needed),
            *(error(x, measured) for x in predictions),
        ]


def rows(num_hosts: int, links: list[str], steps: int, wait: float) -> Iterator[list]:
    """Starts the hosts, and yields the rows of all links."""
    with Hosts(num_hosts) as hosts, started(hosts, sys.executable, HOST) as group:
        group.ask("host", wait)
        # Hosts lose their connections when a delay ends, so that link comes last.
        for name in sorted(links, key=lambda name: LINKS[name].round_trip_ms):
            with limited(hosts, LINKS[name]):
                yield from rows_on(group, name, steps)


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--links", nargs="+", choices=LINKS, default=[*LINKS])
    parser.add_argument("--hosts", type=int, choices=range(2, 9), default=4)
    parser.add_argument("--steps", type=int, default=200, help="of the all-reduce")
    parser.add_argument("--wait", type=float, default=0.05, help="seconds per step")
    options = parser.parse_args()
    if options.steps < task.EVALUATE_EVERY or not options.wait >= 0:
        parser.error(f"pass at least --steps {task.EVALUATE_EVERY} and --wait 0")
    isolate()
    print_table(
        f"To the all-reduce's loss, on {options.hosts} hosts",
        COLUMNS,
        rows(options.hosts, options.links, options.steps, options.wait),
    )


if __name__ == "__main__":
    command.run(main)
