"""Counts the messages that share a link of a TPU slice, for each order of devices.

`python -m benchmarks.tpu.placement` compiles a gossip round for TPU slices, with the
devices in the order of `jax.devices()`, and in the order of
`dj.Workers(n, topology=topology)`. For both orders, it prints

- the copies of a message on the busiest link; if rounds differ, the mean over a period;
- how many exchanges are asynchronous, so that they overlap with computation.

Needs libtpu (the extra `tpu`), but no TPU.
"""

import os

os.environ["JAX_PLATFORMS"] = "cpu"

import re
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from benchmarks.compiled.chips import devices, libtpu_version
from benchmarks.compiled.links import loads
from decentral_jax._collectives.plans import cached_plan
from decentral_jax._workers._placement import Network
from decentral_jax.topology import AnyTopology, Topology
from experiments.support import command
from experiments.support.tables import print_table

SLICES = ["v5e:2x4", "v5e:4x4", "v5e:4x8", "v5e:8x8", "v5e:16x16", "v5p:4x4x4"]


def main() -> None:
    """Runs the benchmark and prints a table in Markdown."""
    parser = command.parser(__doc__)
    parser.add_argument("--slices", nargs="+", default=SLICES, help="such as v5e:2x4")
    options = parser.parse_args()
    slices = {name: list(devices(name)) for name in options.slices}
    print_table(
        "One gossip round on TPU slices",
        ["slice", "topology", "copies on the busiest link", "asynchronous exchanges"],
        (
            [name, topology.name, *_cells(chips, topology)]
            for name, chips in slices.items()
            for topology in _topologies(len(chips))
        ),
        [
            "An arrow shows the effect of `topology=`, if it changes the order.",
            libtpu_version(),
        ],
    )


def _cells(chips: list[Any], topology: AnyTopology) -> list[str]:
    """Returns the copies and the exchanges, before and after arranging the chips."""
    results = []
    for arrange_for in (None, topology):
        workers = dj.Workers(len(chips), chips, topology=arrange_for)
        order = list(workers.mesh.devices.flat)
        # An order that did not change needs no second program.
        if not results or order != chips:
            results.append(
                (f"{copies(order, topology):.3g}", _exchanges(workers, topology))
            )
    return [" → ".join(values) for values in zip(*results, strict=True)]


def _topologies(n: int) -> list[AnyTopology]:
    """Returns topologies of n workers, a power of two."""
    dimension = n.bit_length() - 1
    rows = 2 ** (dimension // 2)
    return [
        dj.topology.ring(n),
        dj.topology.torus(rows, n // rows),
        dj.topology.hypercube(dimension),
        dj.topology.exponential(n),
        dj.topology.one_peer_ring(n),
        dj.topology.base_graph(n, 1),
        dj.topology.one_peer_exponential(n),
    ]


def copies(order: Sequence[Any], topology: AnyTopology) -> float:
    """Returns the messages on the busiest link, as the mean over the rounds."""
    network = Network.of(order)
    assert network is not None
    busiest = []
    for graph in [topology] if isinstance(topology, Topology) else topology:
        rounds = cached_plan(graph.matrix, len(order)).rounds
        pairs = (pair for message in rounds for pair in message.pairs)
        busiest.append(max(loads(network, pairs).values()))
    return float(np.mean(busiest))


def _exchanges(workers: dj.Workers, topology: AnyTopology) -> str:
    """Compiles gossip beside a product, and counts asynchronous exchanges."""

    def step(x, count):
        return dj.mix(x, topology, step=count), jnp.tanh(x @ x)

    x = jax.ShapeDtypeStruct(
        (workers.num_workers, 256, 256), jnp.float32, sharding=workers.sharding
    )
    count = jax.ShapeDtypeStruct((), jnp.int32, sharding=workers.replicated)
    lowered = workers.spmd(step, shared_argnames="count").lower(x, count)
    kinds = re.findall(r" collective-permute(-start)?\(", lowered.compile().as_text())
    return f"{sum(map(bool, kinds))} of {len(kinds)}"


if __name__ == "__main__":
    command.run(main)
