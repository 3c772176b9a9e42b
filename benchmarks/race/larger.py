"""Does the lead survive size? The race's Muon class with a million parameters.

Our job, torchft's algorithm, and the all-reduce are simulated for the same steps, with
four times the batch, and their settings for the narrow link. Nobody is tuned again: all
learning rates shrink as the width grows. Our job also runs with exact messages, which
shows what its two bits without error feedback cost.

Needs dict-gcide, and about a CPU hour.
"""

import contextlib
from pathlib import Path
from unittest import mock

import jax

from benchmarks.race import trials
from benchmarks.race.entrants import FINALISTS, PERFECT
from benchmarks.race.simulation import simulate
from benchmarks.race.task import MAIN, TASKS
from decentral_jax._rules import block_rule
from experiments.support import command
from experiments.support.tables import print_table

LARGER = TASKS[MAIN]._replace(width=144, layers=4)  # 1,019,000 parameters
BATCHES = 4  # of the race, in one step
EXACT = "send_less, exact"
RUNS = [*FINALISTS, PERFECT, EXACT]


def exact_messages() -> contextlib.AbstractContextManager:
    """Lets the flat rule send its turns unrounded, at the period of two bits."""
    encode = block_rule.encode

    def unrounded(blocks: jax.Array) -> block_rule.Message:
        return encode(blocks)._replace(planes=blocks)

    return mock.patch.multiple(
        block_rule, encode=unrounded, decode=lambda message, _: message.planes
    )


def main() -> None:
    """Prints the test losses."""
    parser = command.parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=RUNS, default=RUNS)
    parser.add_argument("--steps", type=int, default=384)
    parser.add_argument("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    options = parser.parse_args()

    def row(name: str) -> list[str]:
        program = name.removesuffix(", exact")
        settings = trials.tuned(f"{program}, Muon", "narrow")
        settings["rate"] *= TASKS[MAIN].width / LARGER.width
        settings |= {"steps": BATCHES * options.steps, "accumulate": BATCHES}
        with exact_messages() if name == EXACT else contextlib.nullcontext():
            loss = simulate(LARGER, program, settings, 0, options.dictionary_dir)
        return [name, f"{settings['rate']:.2g}", f"{loss:.3f}"]

    print_table(
        f"After {options.steps} steps with Muon",
        ["program", "learning rate", "test loss"],
        map(row, options.only),
    )


if __name__ == "__main__":
    command.run(main)
