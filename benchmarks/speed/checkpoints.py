"""What `Checkpoints` takes to save and restore a state, beside Orbax alone.

Each worker has its own random numbers, so nothing is stored once or compresses well. A
save counts until it is complete. The restore reads what the system has just cached.

Needs the extra `checkpoint`, four times the state's size in memory, and its size on
the disk.
"""

import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from experiments.support import command
from experiments.support.tables import print_table

WORKERS = 4
MATRIX = 1024, 2048  # of float32, per worker


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--gigabytes", type=float, default=2.5, help="of all workers")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--folder", help="on the disk to measure; default: temporary")
    options = parser.parse_args()
    import orbax.checkpoint as ocp

    jax.config.update("jax_num_cpu_devices", WORKERS)
    workers = dj.Workers(WORKERS)
    rng, shape = np.random.default_rng(0), (WORKERS, *MATRIX)
    count = max(round(options.gigabytes * 1e9 / (4 * np.prod(shape))), 1)
    state = {
        f"matrix{i}": workers.shard(rng.standard_normal(shape, np.float32))
        for i in range(count)
    }

    def save_with_orbax(folder: Path) -> None:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(folder, state)

    def restore_with_orbax(folder: Path) -> Any:
        with ocp.StandardCheckpointer() as checkpointer:
            return checkpointer.restore(folder, state)

    def save(folder: Path) -> None:
        with Checkpoints(folder, workers) as checkpoints:
            checkpoints.save(1, state)

    def restore(folder: Path) -> Any:
        with Checkpoints(folder, workers) as checkpoints:
            return checkpoints.restore(state)

    variants = {
        "Orbax": (save_with_orbax, restore_with_orbax),
        "Checkpoints": (save, restore),
    }
    # They take turns, after a round that warms up.
    times: dict[str, list[Any]] = {name: [] for name in variants}
    with tempfile.TemporaryDirectory(dir=options.folder) as root:
        folder = Path(root, "run").absolute()
        for _ in range(options.repeats + 1):
            for name, calls in variants.items():
                times[name].append([seconds_of(call, folder) for call in calls])
                shutil.rmtree(folder)

    medians = {}
    for name, rounds in times.items():
        # Each has the shape [repeats, save and restore].
        real, cpu = np.moveaxis(np.array(rounds[1:]), -1, 0)
        medians[name] = np.median([*real.T, real.sum(1), cpu.sum(1)], axis=1)
    medians["ratio"] = medians["Checkpoints"] / medians["Orbax"]
    print_table(
        f"Median seconds for {sum(x.nbytes for x in state.values()) / 1e9:.2f} GB",
        ["", "save", "restore", "both", "both, in CPU time"],
        ([name, *(f"{x:.2f}" for x in row)] for name, row in medians.items()),
    )


def seconds_of(call: Callable[[Path], Any], folder: Path) -> tuple[float, float]:
    """Returns the real time and the CPU time of a call."""
    real, cpu = time.perf_counter(), time.process_time()
    jax.block_until_ready(call(folder))
    return time.perf_counter() - real, time.process_time() - cpu


if __name__ == "__main__":
    command.run(main)
