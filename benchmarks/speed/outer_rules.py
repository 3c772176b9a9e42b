"""The CPU time that `dj.send_less` adds to the steps, with each of its rules.

Two workers on two CPU devices have the 82 million parameters of DistilGPT-2, and take
steps of SGD on random gradients. The rules take turns with SGD alone, a period at a
time. Each of the two workers merges half of the model; more workers merge less.

Needs 16 GB of memory.
"""

import time
from functools import partial

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.support.real_size import SHAPES
from benchmarks.support.rules import RULES
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients

WORKERS = 2
RATIO = 97
PERIOD = 7  # of all rules at that ratio


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--rules", nargs="+", choices=RULES, default=[*RULES])
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", WORKERS)
    workers = dj.Workers(WORKERS)
    normal = partial(np.random.default_rng(0).standard_normal, dtype="float32")
    params = workers.replicate([normal(shape) for shape in SHAPES])
    grads = workers.shard([normal((WORKERS, *shape)) for shape in SHAPES])

    alone = optax.sgd(0.01)
    send_less = partial(dj.send_less, alone, ratio=RATIO, num_steps=1000)
    states = []
    steps = []
    for tx in alone, *(send_less(**RULES[rule]) for rule in options.rules):
        states.append(workers.spmd(tx.init)(params))
        step = workers.spmd(partial(apply_gradients, tx), donate_argnums=0)
        steps.append(step.lower((params, states[-1]), grads).compile())

    # To save memory, all rules move the same parameters.
    seconds = np.zeros((options.repeats, len(steps)))
    for repeat, k in np.ndindex(seconds.shape):
        start = time.process_time()
        for _ in range(PERIOD):
            params, states[k] = jax.block_until_ready(
                steps[k]((params, states[k]), grads)
            )
        seconds[repeat, k] = (time.process_time() - start) / WORKERS
    added = seconds[:, 1:] - seconds[:, :1]
    medians = np.median(added, 0), np.median(added / added[:, :1], 0)
    print_table(
        f"What {PERIOD} steps with one exchange of the model add, per worker",
        ["rule", "CPU seconds", "times the first"],
        [
            [x, f"{a:.1f}", f"{b:.2f}"]
            for x, a, b in zip(options.rules, *medians, strict=True)
        ],
    )


if __name__ == "__main__":
    command.run(main)
