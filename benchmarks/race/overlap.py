"""By the clock: do the messages of the flat rule in fragments travel during the step?

Eight hosts train the race's model on random tokens, on both of its slow links. They
take turns at three kinds of steps: *computing* has no exchange, and its gradient is
padded to the race's time; *sending* has the exchange, and no padding; *both* has both.

Needs root.
"""

import sys
from pathlib import Path

import numpy as np

from benchmarks.network import internet
from benchmarks.network.hosts import started
from benchmarks.network.namespaces import Hosts, isolate
from benchmarks.race.entrants import CONDITIONS, SLOW_LINKS
from benchmarks.race.task import MACHINES, STEP_SECONDS
from experiments.support import command
from experiments.support.tables import print_table

HOST = str(Path(__file__).with_name("overlap_host.py"))
STEPS = 18


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--ratio", type=float, default=90)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument(
        "--slow-motion",
        type=float,
        default=8.0,
        help="stretches steps and links, because eight hosts share the cores",
    )
    options = parser.parse_args()
    isolate()
    slow = options.slow_motion
    kinds = (False, slow * STEP_SECONDS), (True, 0), (True, slow * STEP_SECONDS)
    rows = []
    with Hosts(MACHINES) as hosts, started(hosts, sys.executable, HOST) as group:
        group.ask("trainer", options.ratio)
        for name in SLOW_LINKS:
            link = CONDITIONS[name]
            hosts.limit(link.mbit / slow, f"{link.queue_ms * slow}ms")
            with internet.far_apart(hosts, link.round_trip_ms * slow):
                group.ask("seconds_per_step", STEPS, True, 0)  # TCP learns the link
                before = hosts.traffic()
                seconds = np.array(
                    [
                        [
                            np.mean(group.ask("seconds_per_step", STEPS, *x))
                            for x in kinds
                        ]
                        for _ in range(options.repeats)
                    ]
                )
                sent = (hosts.traffic() - before).mean() / 2
            kilobytes = sent / (2 * STEPS * options.repeats) / 1000
            ratio = np.median(seconds[:, 2] / seconds[:, :2].max(1))
            times = [f"{1000 * x / slow:.0f}" for x in np.median(seconds, 0)]
            rows.append([name, *times, f"{ratio:.2f}", f"{kilobytes:.1f}"])
    print_table(
        "Milliseconds per step, without the slow motion",
        ["link", "computing", "sending", "both", "both / longer", "kB sent per step"],
        rows,
    )


if __name__ == "__main__":
    command.run(main)
