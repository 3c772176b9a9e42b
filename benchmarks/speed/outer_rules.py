"""The time and memory of one exchange of `dj.send_less`, with each of its rules.

Two workers on one device have the 82 million parameters of DistilGPT-2, and exchange
random changes after every step of SGD. The rules take turns. All figures are per
worker, and each of the two merges half of the model; more workers merge less.

Needs 16 GB of memory.
"""

import statistics
import time
from functools import partial

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.support.real_size import SHAPES
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients

WORKERS = 2
RULES = "adaptive", "flat"


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    workers = dj.Workers(WORKERS, jax.devices()[:1])
    normal = partial(np.random.default_rng(0).standard_normal, dtype="float32")
    params = workers.replicate([normal(shape) for shape in SHAPES])
    grads = workers.shard([normal((WORKERS, *shape)) for shape in SHAPES])
    model_bytes = sum(x.nbytes for x in params)

    steps, states, copies = {}, {}, {}
    for rule in RULES:
        tx = dj.send_less(0.01, ratio=1, num_steps=100, outer=rule)
        states[rule] = workers.spmd(tx.init)(params)
        step = workers.spmd(partial(apply_gradients, tx), donate_argnums=0)
        steps[rule] = step.lower((params, states[rule]), grads).compile()
        state_bytes = sum(x.nbytes for x in jax.tree.leaves(states[rule]))
        temporary = steps[rule].memory_analysis().temp_size_in_bytes
        copies[rule] = [f"{x / model_bytes:.1f}" for x in (state_bytes, temporary)]

    # To save memory, both rules move the same parameters.
    seconds = {rule: [] for rule in RULES}
    for _ in range(options.repeats):
        for rule in RULES:
            start = time.process_time()
            params, states[rule] = jax.block_until_ready(
                steps[rule]((params, states[rule]), grads)
            )
            seconds[rule].append((time.process_time() - start) / WORKERS)
    ratio = statistics.median(np.divide(seconds["flat"], seconds["adaptive"]))
    print_table(
        f"One exchange of {model_bytes // 4 // WORKERS:,} parameters, per worker",
        ["outer", "CPU seconds", "copies in the state", "temporary copies"],
        [[x, f"{statistics.median(seconds[x]):.1f}", *copies[x]] for x in RULES],
        [f"The flat rule takes {ratio:.2f} times as long, in the median of the pairs."],
    )


if __name__ == "__main__":
    command.run(main)
