"""Seconds to the same loss: this library beside one machine, and its rivals.

`python -m benchmarks.race --torch-python PYTHON` trains a small language model with the
programs of `benchmarks.race.entrants`, on eight hosts in network namespaces. Every step
is padded to one fixed time, so that the shared cores do not decide. Each program has a
schedule that ends at the target; a heat that misses it is repeated with another length.
It runs only the heats that the file `--heats` lacks; all of them take six CPU hours.

Needs root, SeaweedFS, socat, openssl, and dict-gcide; and for the rivals, a Python
with PyTorch, torchft 0.2.0, opentelemetry-sdk 1.39, and gradientmail[s3,zstd] 0.0.2
(--torch-python).
"""

import argparse
import concurrent.futures
from pathlib import Path

from benchmarks.race import heat, results
from benchmarks.race.entrants import CONDITIONS, ENTRANTS, FINALISTS, SLOW_LINKS
from benchmarks.race.results import Case
from benchmarks.race.search import to_target
from experiments import pages, report
from experiments.errors import UsageError
from experiments.support import command

SEEDS = 3
COMMAND = "python -m benchmarks.race --torch-python PYTHON --heats new.csv"


def write_results(options: argparse.Namespace) -> None:
    """Prints and writes the table and the picture, of all stored heats."""
    outcomes = results.near_target(options.heats)
    shown = f"{COMMAND} --slow-motion {options.slow_motion:g}"
    output = report.Output(options)
    output.table("headline", results.table(outcomes))
    figure = results.figure(outcomes)
    if options.write:
        figure.savefig(options.write / "images/race.png", dpi=120)
        file = options.out / "headline.md"
        pages.write_table(options.write, "race/headline", file, shown)
    output.figure("race", figure)
    output.close()


def heats_of(options: argparse.Namespace) -> list[tuple[Case, int]]:
    """Returns what to run, with its seed."""
    cases = [
        Case(condition, name)
        for condition in options.conditions
        for name in options.only
        if getattr(ENTRANTS[name], condition) is not None
    ]
    slow = [x for x in cases if x.condition in SLOW_LINKS]
    finalists = [x for x in slow if ENTRANTS[x.name].program in FINALISTS]
    further = [(case, seed) for seed in range(1, options.seeds) for case in finalists]
    return [(case, 0) for case in cases] + further


def main() -> None:
    """Runs the heats that `--heats` lacks, and shows the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--only", nargs="*", choices=ENTRANTS, default=[*ENTRANTS])
    add("--conditions", nargs="+", choices=CONDITIONS, default=[*CONDITIONS])
    add("--seeds", type=int, default=SEEDS, help="of our job and torchft")
    add("--together", type=int, default=1, help="heats at once; each needs two cores")
    add("--heats", type=Path, default=results.FILE, help="CSV file to continue")
    add("--out", type=Path, default=Path("results/race"))
    add("--write", type=Path, help="folder of pages to put the results in")
    heat.add_options(parser)
    options = parser.parse_args()
    if min(options.seeds, options.together, options.slow_motion) < 1:
        raise UsageError("--seeds, --together, and --slow-motion must be at least 1.")
    heats = heats_of(options)
    heat.check_programs({ENTRANTS[case.name].program for case, _ in heats}, options)
    with concurrent.futures.ThreadPoolExecutor(options.together) as threads:
        list(threads.map(lambda x: to_target(x[0], x[1], options), heats))
    write_results(options)


if __name__ == "__main__":
    command.run(main)
