"""Measures the time to a loss on a slow network, also of PyTorch's programs.

`python -m benchmarks.network --data-dir FOLDER`, as root, creates eight hosts (network
namespaces on a bridge, with links limited by `tc tbf`). One process per host trains the
tasks of `tasks.TASKS`, with the best learning rate of each algorithm. If
`--torch-python` names an interpreter with PyTorch, Decent-DP, and torchft, these
programs train the same model on the same batches, with the rate of the corresponding
algorithm in JAX.

At the first bandwidth, each program trains to the target, which gives its number of
steps, unless that takes longer than `--longest`. All other times are extrapolated from
a few steps, and marked with "~".

All hosts share the cores of this machine, so that computation is slower than on real
hosts, equally for all rows.
"""

import sys
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.network import figure, tasks
from benchmarks.network.hosts import limited, started
from benchmarks.network.namespaces import Hosts
from benchmarks.processes.multi_process import modules
from benchmarks.support import command
from benchmarks.support.timing import machine
from experiments import folders, report

FEW = 8  # minimum number of timed steps; whole periods of messages are timed
# Programs of other projects: the module that they need, and the algorithm in JAX whose
# learning rate they use.
PEERS = {
    "PyTorch DDP": ("torch", "all-reduce"),
    "DDP, fp16": ("torch", "all-reduce"),
    "DDP, PowerSGD": ("torch", "all-reduce"),
    "Decent-DP": ("decent_dp", "one-peer gossip"),
    "torchft DiLoCo": ("torchft", "DiLoCo"),
}


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--hosts", type=int, default=8)
    parser.add_argument("--mbit", type=float, nargs="+", default=[100, 10, 1000])
    parser.add_argument("--data-dir", required=True, help="MNIST and Shakespeare")
    parser.add_argument("--tasks", nargs="+", default=[*tasks.TASKS])
    parser.add_argument("--only", nargs="+", help="rows; default: all")
    parser.add_argument("--longest", type=float, default=120.0, help="seconds per run")
    parser.add_argument("--torch-python", default=sys.executable)
    parser.add_argument("--out", type=Path, help="new folder for the results")
    options = parser.parse_args()
    options.out = folders.claim("network", options)
    print(machine())
    found = modules(options.torch_python, "torch", "decent_dp", "torchft")
    for module, there in found.items():
        if not there:
            print(f"{module} is not installed in {options.torch_python}: rows omitted")
    peers = {name: like for name, (module, like) in PEERS.items() if found[module]}
    rows = []
    with Hosts(options.hosts) as hosts, tempfile.TemporaryDirectory() as folder:
        arguments = folder, *map(hosts.address, range(hosts.number))
        for name in options.tasks:
            task = tasks.TASKS[name]
            arrays = tasks.arrays(task, options.data_dir, options.hosts)
            np.savez(f"{folder}/{name}.npz", allow_pickle=False, **arrays)
            print(
                f"\n{name}: test loss {task.target:g}\n  program            "
                "Mbit/s  steps  ms/step  MB/step  link  s to target"
            )
            for python, script, likes in (
                (sys.executable, "jax_host.py", {like: like for like in task.best}),
                (options.torch_python, "torch_host.py", peers),
            ):
                chosen = [k for k in likes if k in (options.only or likes)]
                if not chosen:
                    continue
                with started(hosts, python, script, *arguments) as group:
                    for program in chosen:
                        best = task.best[likes[program]]
                        rows += _train(group, hosts, name, program, best, options)
                report.Output(options).csv("network", rows)
    figure.draw(rows, options.out / "network.png")
    print(f"\nWrote the results to {options.out}.")


def _train(group, hosts, name, program, best, options) -> list[dict]:
    """Trains one task by one program; prints and returns one row per bandwidth."""
    target, (rate, steps, period) = tasks.TASKS[name].target, best
    few = -(-FEW // period) * period
    group.ask("training", name, program, rate, period)

    def run(number):
        return max(group.ask("run", number))

    run(2 * few)  # compile, and open the connections
    rows = []
    for mbit in options.mbit:
        timed = limited(hosts, mbit, few, run)
        seconds, mark = timed.seconds, "~"
        if not rows and steps * seconds <= options.longest:
            # The steps so far count too, as if they took as long as the others.
            steps, times = np.inf, [seconds]
            for done in range(3 * few + tasks.EVERY, tasks.MOST_STEPS + 1, tasks.EVERY):
                times.append(limited(hosts, mbit, tasks.EVERY, run).seconds)
                if group.ask("loss")[0] <= target:
                    steps = done
                    break
            seconds, mark = float(np.median(times)), " "
        row = {
            "task": name,
            "name": program,
            "rate": rate,
            "mbit": mbit,
            "steps": steps,
            "seconds_a_step": seconds,
            "megabytes_a_step": timed.sent / 1e6,
            "use": timed.use,
            "seconds": steps * seconds,
            "mark": mark,
        }
        rows.append(row)
        print(
            f"  {program:<16} {mbit:8g} {steps:6} {1e3 * seconds:8.1f} "
            f"{row['megabytes_a_step']:8.3f} {100 * timed.use:4.0f}% "
            f"{row['seconds']:11.1f}{mark}",
            flush=True,
        )
    return rows


if __name__ == "__main__":
    command.run(main)
