"""Seconds to the same loss: this library beside one machine, and three rivals.

`python -m benchmarks.race --torch-python PYTHON` trains a small language model with the
programs of `benchmarks.race.entrants`, on eight hosts in network namespaces. Every step
is padded to one fixed time, so that the shared cores do not decide. Each program has a
schedule that ends at the target; a heat that misses it is repeated with another length.
The race takes about seven CPU hours, and continues in `--out` where it has stopped.

Needs root, SeaweedFS, socat, openssl, and dict-gcide; and for the rivals, Python 3.12
with PyTorch, torchft 0.2.0, opentelemetry-sdk 1.39, and gradientmail[s3,zstd] 0.0.2
(--torch-python).
"""

import argparse
import collections
import concurrent.futures
import json
from pathlib import Path
from typing import Any

from benchmarks.race import heat, planned, results
from benchmarks.race.entrants import (
    ALONE,
    CONDITIONS,
    ENTRANTS,
    ON_HELD_OUT,
    PERFECT,
    SLOW_LINKS,
)
from benchmarks.race.results import Case
from benchmarks.race.search import remembered, to_target
from benchmarks.race.simulation import simulate
from benchmarks.race.task import (
    HELD_OUT,
    MACHINES,
    MAIN,
    STEP_SECONDS,
    TASKS,
    WEIGHT_DECAY,
)
from decentral_jax.planning import Network
from experiments import pages, report
from experiments.errors import UsageError
from experiments.support import command

SEEDS = 3


def perfect_seconds(machines: int, options: argparse.Namespace) -> float:
    """Returns the seconds to the target of a simulated, instant all-reduce."""
    task = TASKS[MAIN]
    settings = PERFECT[machines] | {"machines": machines, "decay": WEIGHT_DECAY}
    stored = remembered(
        options,
        f"perfect, {settings}",
        lambda: {"loss": simulate(task, "DDP", settings, 0, options.dictionary_dir)},
    )
    return settings["steps"] * STEP_SECONDS * task.length_factor(float(stored["loss"]))


def measured_network(condition: str, options: argparse.Namespace) -> Network:
    """Returns what `dj.planning.measure` finds under a condition."""

    def measure() -> dict[str, Any]:
        return {"json": json.dumps(planned.measure(CONDITIONS[condition]))}

    stored = remembered(options, f"network, {condition}", measure)
    return Network(**json.loads(str(stored["json"])))


def _shown(options: argparse.Namespace) -> str:
    """Returns the command for the pages."""
    words = ["python -m benchmarks.race --torch-python PYTHON"]
    if options.seeds != SEEDS:
        words += ["--seeds", str(options.seeds)]
    if options.tasks != [*TASKS]:
        words += ["--tasks", *options.tasks]
    if options.slow_motion != 1:
        words += ["--slow-motion", f"{options.slow_motion:g}"]
    return " ".join(words)


def write_results(outcomes: results.Outcomes, options: argparse.Namespace) -> None:
    """Prints and writes the tables and the picture."""
    scale = {1: results.seconds(outcomes, Case(MAIN, "distant", ALONE)).mean()}
    scale |= {machines: perfect_seconds(machines, options) for machines in PERFECT}
    links = [x for x in options.conditions if not CONDITIONS[x].is_disturbed]
    steps = round(scale[MACHINES] / STEP_SECONDS)
    plans = {x: planned.predict(measured_network(x, options), steps) for x in links}
    tables = {
        "headline": results.headline(outcomes, scale),
        "heats": results.heats(outcomes, scale),
        "planner": results.planner(outcomes, plans),
    }
    if HELD_OUT in options.tasks:
        tables["held_out"] = results.held_out(outcomes)
    output = report.Output(options)
    for name, table in tables.items():
        output.table(name, table)
    figure = results.figure(outcomes)
    if options.write:
        figure.savefig(options.write / "images/race.png", dpi=120)
        for name in tables:
            file = options.out / f"{name}.md"
            pages.write_table(options.write, f"race/{name}", file, _shown(options))
    output.figure("race", figure)
    output.close()


def heats_of(options: argparse.Namespace) -> list[tuple[Case, int]]:
    """Returns what to run, with its seed."""
    cases = [
        Case(MAIN, condition, name)
        for condition in options.conditions
        for name in options.only
        if getattr(ENTRANTS[name], condition) is not None
    ]
    slow = [x for x in cases if x.condition in SLOW_LINKS]
    cases += [x._replace(task=HELD_OUT) for x in slow if x.name in ON_HELD_OUT]
    further = [(case, seed) for seed in range(1, options.seeds) for case in slow]
    heats = [(case, 0) for case in cases] + further
    return [(case, seed) for case, seed in heats if case.task in options.tasks]


def main() -> None:
    """Runs the heats that `--out` lacks, and shows the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=ENTRANTS, default=[*ENTRANTS])
    add("--conditions", nargs="+", choices=CONDITIONS, default=[*CONDITIONS])
    add("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    add("--seeds", type=int, default=SEEDS, help="on the slow links; else one")
    add("--together", type=int, default=1, help="heats at once; each needs two cores")
    add("--out", type=Path, default=Path("results/race"))
    add("--write", type=Path, help="folder of pages to put the results in")
    heat.add_options(parser)
    options = parser.parse_args()
    if min(options.seeds, options.together, options.slow_motion) < 1:
        raise UsageError("--seeds, --together, and --slow-motion must be at least 1.")
    heats = heats_of(options)
    heat.check_programs({ENTRANTS[case.name].program for case, _ in heats}, options)
    outcomes = collections.defaultdict(list)
    with concurrent.futures.ThreadPoolExecutor(options.together) as threads:
        finished = threads.map(lambda x: to_target(x[0], x[1], options), heats)
        for (case, _), outcome in zip(heats, finished, strict=True):
            outcomes[case].append(outcome)
    if (MAIN, "distant", ALONE) in outcomes:
        write_results(outcomes, options)
    else:
        print("The tables need one machine on the distant link, as their scale.")


if __name__ == "__main__":
    command.run(main)
