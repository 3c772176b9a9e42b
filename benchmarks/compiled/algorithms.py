"""The algorithms whose compiled programs are compared."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import optax

import decentral_jax as dj
from decentral_jax.topology import AnyTopology


class Algorithm(NamedTuple):
    """An algorithm with AdamW as its optimizer.

    Attributes:
      make: Builds the transformation.
      topology: Topology over which the workers gossip, or None.
      shape: Sizes of the worker axes by name, or None for one axis.
      microbatches: Number of gradients that it takes in a step.
    """

    make: Callable[[], optax.GradientTransformation]
    topology: AnyTopology | None = None
    shape: Mapping[str, int] | None = None
    microbatches: int = 1


def algorithms(n: int) -> dict[str, Algorithm]:
    """Returns the algorithms for `n` workers by name."""
    adamw = optax.adamw(1e-3)
    topology = dj.topology
    ring = topology.ring(n)
    lazy = topology.ring(n).lazy(0.75)
    rows = max(r for r in range(1, int(n**0.5) + 1) if n % r == 0)
    one_peer = topology.one_peer_exponential(n)
    sign = dj.compression.sign()
    block = dj.compression.random_block(64)
    four_bits = dj.compression.quantize(4)
    chunks = dj.error_feedback(dj.compression.chunked_top_k(64, bits=2), feedback=0.95)
    by_name = {
        "AdamW alone": Algorithm(lambda: adamw),
        "all-reduce": Algorithm(lambda: dj.all_reduce_sgd(adamw)),
    }
    graphs = {
        "ring": ring,
        "torus": topology.torus(rows, n // rows),
        "exponential": topology.exponential(n),
        "one-peer exponential": one_peer,
        "base graph": topology.base_graph(n, 1),
    }
    for name, graph in graphs.items():
        by_name[f"D-PSGD, {name}"] = Algorithm(
            lambda graph=graph: dj.d_psgd(adamw, graph), graph
        )
    return by_name | {
        "D-PSGD, ring, adapt first": Algorithm(
            lambda: dj.d_psgd(adamw, ring, order="adapt_then_combine"), ring
        ),
        "D2": Algorithm(lambda: dj.d2(adamw, lazy), ring),
        "EXTRA": Algorithm(
            lambda: dj.d2(adamw, lazy, order="combine_then_adapt"), ring
        ),
        "DSGT": Algorithm(lambda: dj.dsgt(adamw, ring), ring),
        "DeTAG, 4 rounds": Algorithm(
            lambda: dj.detag(adamw, ring, as_published=True, rounds=4), ring
        ),
        "SGP, one-peer exponential": Algorithm(
            lambda: dj.sgp(adamw, one_peer), one_peer
        ),
        "QG-DSGDm": Algorithm(lambda: dj.qg_dsgdm(1e-3, ring), ring),
        "CHOCO-SGD, sign": Algorithm(
            lambda: dj.choco_sgd(adamw, ring, sign, consensus_rate=0.2), ring
        ),
        "BEER, sign": Algorithm(
            lambda: dj.beer(adamw, ring, sign, consensus_rate=0.2), ring
        ),
        "DEF, random block": Algorithm(
            lambda: dj.detached_sgd(adamw, block, variant="DEF")
        ),
        "EF, random block": Algorithm(lambda: dj.ef_sgd(adamw, block)),
        "EF, sign": Algorithm(lambda: dj.ef_sgd(adamw, sign)),
        "EF, 4 bits": Algorithm(lambda: dj.ef_sgd(adamw, four_bits)),
        "PowerSGD, rank 4": Algorithm(lambda: dj.powersgd(adamw, rank=4)),
        "SPARTA": Algorithm(lambda: dj.sparta(adamw)),
        "DeMo": Algorithm(lambda: dj.demo(1e-3)),
        "Local SGD, period 16": Algorithm(lambda: dj.local_sgd(adamw, period=16)),
        "DiLoCo, period 16": Algorithm(lambda: dj.diloco(adamw, period=16)),
        "SparseLoCo, period 16": Algorithm(
            lambda: dj.diloco(adamw, period=16, outer=optax.sgd(1.0), exchange=chunks)
        ),
        "Streaming DiLoCo, period 16": Algorithm(
            lambda: dj.diloco(
                adamw,
                period=16,
                fragments=2,
                delay=2,
                exchange=dj.error_feedback(four_bits),
            )
        ),
    }


def papers(n: int) -> dict[str, Algorithm]:
    """Returns the five papers and streaming `send_less`, after two baselines."""
    adamw = optax.adamw(1e-3)
    others = algorithms(n)
    hubs = n if n % 2 else n // 2
    block = dj.compression.random_block(64)
    return {
        **{x: others[x] for x in ("all-reduce", "D-PSGD, ring", "DeTAG, 4 rounds")},
        "DEF-A": Algorithm(lambda: dj.detached_sgd(adamw, block, variant="DEF-A")),
        "D-GraB": Algorithm(
            lambda: optax.chain(dj.d_grab(1024, n), adamw), microbatches=2
        ),
        "APAM": Algorithm(lambda: dj.apam(1e-3, dj.traces.round_robin(n, 1000))),
        "MLL-SGD": Algorithm(
            lambda: dj.mll_sgd(adamw, dj.topology.ring(hubs), tau=8, q=4),
            shape={"hub": hubs, "worker": n // hubs},
        ),
        "send_less": Algorithm(
            lambda: dj.send_less(adamw, ratio=90, num_steps=10_000, streaming=True)
        ),
    }


def between_slices(n: int, slices: int) -> dict[str, Algorithm]:
    """Returns algorithms that exchange rarely between slices, by name.

    Args:
      n: Number of workers.
      slices: Number of slices, which are the hubs.
    """
    adamw = optax.adamw(1e-3)
    ring = dj.topology.ring(slices)
    slice_sgd = dj.all_reduce_sgd(adamw, axis_name="worker")
    factories = {
        "MLL-SGD, tau 4, q 4": lambda: dj.mll_sgd(adamw, ring, tau=4, q=4),
        "HL-SGD, tau 4, q 4": lambda: dj.hl_sgd(adamw, slices, tau=4, q=4),
        "DiLoCo of slices, period 16": lambda: dj.diloco(
            slice_sgd, period=16, axis_name="hub"
        ),
    }
    shape = {"hub": slices, "worker": n // slices}
    return {name: Algorithm(make, shape=shape) for name, make in factories.items()}
