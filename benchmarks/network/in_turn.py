"""Times 1-bit DiLoCo and torchft's DiLoCo in turn, on the same slow network.

`python -m benchmarks.network.in_turn --data-dir FOLDER --torch-python PYTHON`, as root.
Computation limits both programs, and the speed of a shared machine changes during a run
of `benchmarks.network`. Here, both take some steps in turn. For each period of torchft,
it prints how many times as long torchft needs for the steps that `tasks.TASKS` has, as
1-bit DiLoCo with the first of its settings.
"""

import sys
import tempfile

import numpy as np

from benchmarks.network import tasks
from benchmarks.network.hosts import PORT, limited, started
from benchmarks.network.namespaces import Hosts
from benchmarks.support import command
from benchmarks.support.group import Group
from benchmarks.support.timing import machine, ratio

OURS, THEIRS = "1-bit DiLoCo", "torchft DiLoCo"


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--mbit", type=float, default=100.0)
    parser.add_argument("--data-dir", required=True, help="MNIST and Shakespeare")
    parser.add_argument("--torch-python", default=sys.executable)
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    print(machine())
    with Hosts(8) as hosts, tempfile.TemporaryDirectory() as folder:
        given = folder, *map(hosts.address, range(hosts.number))
        torch = options.torch_python, "torch_host.py"

        def seconds(group: Group, setting: tasks.Best) -> float:
            """Returns the time to the target at the present speed."""
            timed = limited(
                hosts, options.mbit, setting.every, lambda n: max(group.ask("run", n))
            )
            return setting.steps * timed.seconds

        def start(group: Group, name: str, program: str, setting: tasks.Best) -> None:
            group.ask("training", name, program, setting.rate, setting.period)
            group.ask("run", setting.period)  # compile, and open the connections

        with (
            started(hosts, sys.executable, "jax_host.py", *given) as ours,
            started(hosts, *torch, *given, port=PORT + 1) as theirs,
        ):
            for name, task in tasks.TASKS.items():
                arrays = tasks.arrays(task, options.data_dir, hosts.number)
                np.savez(f"{folder}/{name}.npz", allow_pickle=False, **arrays)
                own = task.best[OURS][0]
                start(ours, name, OURS, own)
                for other in task.best["DiLoCo"]:
                    start(theirs, name, THEIRS, other)
                    pairs = [
                        (seconds(ours, own), seconds(theirs, other))
                        for _ in range(options.repeats)
                    ]
                    first, second = np.transpose(pairs)
                    found = ratio({OURS: first, THEIRS: second}, THEIRS, OURS)
                    print(f"{name}, period {other.period}: {found}", flush=True)


if __name__ == "__main__":
    command.run(main)
