"""CPU time of a `site.sync` that exchanges nothing, beside that of another version.

The model has 150 small leaves. The time is that of all threads of the process.

Needs another checkout, as from `git worktree add ../before c1d3086`.
"""

import contextlib
import importlib
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.support import versions
from experiments.support import command
from experiments.support.tables import machine

LEAVES = 150
CALLS = 100  # in one measurement
PAIRS = 15
# With these arguments, no exchange is due while the measurements last.
RUNS = {"without a period": {"bytes_per_hour": 1e6}, "with a period": {"period": 10**6}}


def milliseconds(site: Any, models: list[Any]) -> float:
    """Returns the CPU time of one call, given the results of some steps."""
    start = time.process_time()
    for model in models:
        site.sync(model)
    return 1e3 * (time.process_time() - start) / len(models)


def main() -> None:
    """Prints the medians of pairs."""
    parser = command.parser(__doc__)
    parser.add_argument("--beside", type=Path, required=True, metavar="CHECKOUT")
    other = versions.imported(parser.parse_args().beside, "sites")
    libraries = importlib.import_module("decentral_jax"), other
    models = [
        {f"layer_{k}": jnp.full((32, 32), 1 + 1e-4 * step) for k in range(LEAVES)}
        for step in range(CALLS)
    ]
    jax.block_until_ready(models)
    print("| run | this version, ms | the other, ms | ratio (quartiles) |")
    print("|---|---|---|---|")
    for name, options in RUNS.items():
        with contextlib.ExitStack() as stack:
            sites = []
            for dj in libraries:
                folder = stack.enter_context(tempfile.TemporaryDirectory())
                sites.append(
                    dj.sites.Site(models[0], folder, outer="adaptive", **options)
                )
                stack.callback(sites[-1].leave, models[-1])
            time.sleep(10)  # for the sites to compile their exchange
            pairs = [[milliseconds(x, models) for x in sites] for _ in range(1 + PAIRS)]
        ours, theirs = np.transpose(pairs[1:])
        low, ratio, high = np.percentile(ours / theirs, [25, 50, 75])
        medians = f"{np.median(ours):.2f} | {np.median(theirs):.2f}"
        print(f"| {name} | {medians} | {ratio:.2f} ({low:.2f} to {high:.2f}) |")
    print(f"\n{machine()}")


if __name__ == "__main__":
    command.run(main)
