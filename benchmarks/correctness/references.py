"""Compares every algorithm with its NumPy reference.

`python -m benchmarks.correctness.references` prints the largest difference between the
parameters of any of eight workers after any of 26 steps in float64, over all settings
in `tests/support/registry.py`. `tests/contracts/test_trajectories.py` compares the same
trajectories in all layouts.
"""

import collections

import jax
import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from experiments.support import command
from experiments.support.tables import print_table
from tests.support import trajectories
from tests.support.layouts import named, nested_vmap
from tests.support.registry import ALGORITHMS


def main() -> None:
    """Prints one row per algorithm, in the order of the registry."""
    command.parser(__doc__).parse_args()
    jax.config.update("jax_enable_x64", True)
    data = jax.tree.map(jnp.asarray, trajectories.problem())
    differences = collections.defaultdict(list)
    for name, algorithm in ALGORITHMS.items():
        tx = algorithm.make(trajectories.schedule)
        run = trajectories.trajectory(tx, tuple(named(algorithm.shape)))
        sizes = tuple(named(algorithm.shape).values())
        split = jax.tree.map(lambda x, s=sizes: x.reshape(*s, *x.shape[1:]), data)
        path = jax.jit(nested_vmap(run, algorithm.shape))(split)
        expected = trajectories.expected(name)
        difference = np.abs(np.reshape(path, expected.shape) - expected).max()
        # The registry composes some algorithms by hand, in private functions.
        function = algorithm.build.__name__
        function = name if function.startswith("_") else function
        label = f"dj.{function}" if hasattr(dj, function) else function
        differences[label].append(difference)
    print_table(
        "Difference from the NumPy reference in float64",
        ["algorithm", "settings", "largest difference"],
        [
            [f"`{label}`", len(per_setting), f"{max(per_setting):.0e}"]
            for label, per_setting in differences.items()
        ],
    )


if __name__ == "__main__":
    command.run(main)
