"""Does our lead hold on a second task, on which nobody was tuned?

One machine and torchft's algorithm keep their settings and their steps from the narrow
link. Our job gets those of one machine, scaled by the number of machines. All runs are
simulated.

Needs about a quarter of a CPU hour.
"""

from pathlib import Path
from typing import Any

from benchmarks.race import trials
from benchmarks.race.entrants import ALONE, FINALISTS
from benchmarks.race.simulation import simulate
from benchmarks.race.task import HELD_OUT, MACHINES, TASKS
from experiments.support import command
from experiments.support.tables import print_table

SUFFIXES = {"Muon": ", Muon", "AdamW": ""}  # of the entrants' names
STEP_SHARE = 1 / 4  # of one machine's steps


def settings_of(program: str, optimizer: str) -> dict[str, Any]:
    """Returns the settings of a program on the second task."""
    settings = trials.tuned(program + SUFFIXES[optimizer], "narrow")
    if program != "send_less":
        return settings
    alone = settings_of(ALONE, optimizer)
    settings["rate"] = alone["rate"] * MACHINES**0.5
    settings["decay"] = alone["decay"] / MACHINES
    return trials.with_steps(settings, STEP_SHARE * alone["steps"])


def main() -> None:
    """Prints the test losses."""
    command.parser(__doc__).parse_args()

    def row(program: str, optimizer: str) -> list[str]:
        settings = settings_of(program, optimizer)
        loss = simulate(TASKS[HELD_OUT], program, settings, 0, dictionary=Path())
        return [program, optimizer, f"{settings['steps']:,}", f"{loss:.3f}"]

    print_table(
        "The second task",
        ["program", "optimizer", "steps", "test loss"],
        (row(program, x) for x in SUFFIXES for program in (ALONE, *FINALISTS)),
    )


if __name__ == "__main__":
    command.run(main)
