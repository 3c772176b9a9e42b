"""The algorithms that the experiments compare, by their names in tables and figures."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import optax

import decentral_jax as dj
from experiments.errors import check_among


class Entry(NamedTuple):
    """An algorithm with the settings that an experiment uses."""

    make: Callable[[Any], optax.GradientTransformation]  # from a learning rate
    levels: Mapping[str, int] | None = None  # worker axes, if there are several
    waits: bool = True  # whether it waits for slow workers; otherwise they skip steps
    # A name that entries share if they differ only in the model that they evaluate.
    trajectory: str = ""
    own_setting: Mapping[str, Any] = {}  # fields in which its `Setting` differs


def alike(entries: Mapping[str, Entry], name: str) -> list[str]:
    """Returns a name, followed by those of the other entries with its trajectory."""
    trajectory = entries[name].trajectory
    same = (other for other in entries if entries[other].trajectory == trajectory)
    return list(dict.fromkeys([name, *same])) if trajectory else [name]


def select(entries: Mapping[str, Entry], names: Sequence[str]) -> dict[str, Entry]:
    """Returns the entries that `--algorithms` names, or all if it names none.

    Raises:
      UsageError: If a name is unknown.
    """
    check_among("algorithms", names, entries)
    return {name: entries[name] for name in names or entries}


def decentralized(topology: dj.topology.Topology, rounds: int) -> dict[str, Entry]:
    """The algorithms of the DeTAG paper on one topology."""
    return {
        "D-PSGD": Entry(lambda rate: dj.d_psgd(rate, topology)),
        "D2": Entry(lambda rate: dj.d2(rate, topology)),
        "DSGT": Entry(lambda rate: dj.dsgt(rate, topology)),
        "DeTAG": Entry(
            lambda rate: dj.detag(rate, topology, as_published=True, rounds=rounds)
        ),
    }


# Number of steps between two resets of CSER.
RESET_PERIOD = 8


def compressed(
    ratio: float,
    detach: float = 0.3,
    sgd: Callable[[Any], optax.GradientTransformation] = optax.sgd,
) -> dict[str, Entry]:
    """The algorithms that send one entry in `ratio`, and SGD-IA, which sends all.

    CSER sends as much as the others: half in its steps, and half in its resets. `sgd`
    makes the workers' optimizer from a learning rate.
    """
    block = dj.compression.random_block

    def detached(variant):
        def make(rate):
            return dj.detached_sgd(
                sgd(rate), block(ratio), variant=variant, detach=detach
            )

        return Entry(make, trajectory="detached error feedback")

    return {
        "EF-SGD": Entry(lambda rate: dj.ef_sgd(sgd(rate), block(ratio))),
        "DEF": detached("DEF"),
        "DEF-A": detached("DEF-A"),
        "SGD-IA": Entry(lambda rate: dj.sgd_ia(sgd(rate), ratio=ratio, detach=detach)),
        "CSER": Entry(
            lambda rate: dj.cser(
                sgd(rate),
                block(2 * ratio),
                reset_compressor=block(max(1.0, 2 * ratio / RESET_PERIOD)),
                period=RESET_PERIOD,
            ),
        ),
    }


# Number of steps between two averages in Local SGD and related algorithms.
PERIOD = 8


def local_updates(
    topology: dj.topology.Topology, slow: float = 1.0
) -> dict[str, Entry]:
    """The algorithms that average periodically, and those with modified momentum.

    Hubs are pairs of workers on a ring, as lazy as `topology`. In MLL-SGD, the first
    worker takes a step in only one of `slow` iterations, so that it keeps up with the
    other workers.
    """
    n = topology.num_workers
    hubs = {"hub": n // 2, "worker": 2} if n % 2 == 0 else {"hub": n, "worker": 1}
    tau, q = PERIOD // 2, 2
    rates = np.ones(tuple(hubs.values()))
    rates[0, 0] = 1 / slow
    ring = dj.topology.ring(hubs["hub"])
    if hubs["hub"] > 1:
        # The hubs mix as lazily as the workers of the other algorithms.
        kept, usual = topology.matrix[0, 0], ring.matrix[0, 0]
        ring = ring.lazy(min(1.0, (1 - kept) / (1 - usual)))
    one_peer = dj.topology.one_peer_exponential(n)

    def slowmo(rate):
        return dj.slowmo(rate, period=PERIOD)

    def diloco(rate):
        return dj.diloco(optax.sgd(rate), period=PERIOD)

    return {
        "Local SGD": Entry(lambda rate: dj.local_sgd(rate, period=PERIOD)),
        "SCAFFOLD": Entry(lambda rate: dj.scaffold(rate, period=PERIOD)),
        "K-GT": Entry(lambda rate: dj.k_gt(rate, topology, period=PERIOD)),
        "SlowMo": Entry(slowmo),
        "DiLoCo": Entry(diloco),
        "HL-SGD": Entry(lambda rate: dj.hl_sgd(rate, hubs["hub"], tau=tau, q=q), hubs),
        "MLL-SGD": Entry(
            lambda rate: dj.mll_sgd(rate, ring, tau=tau, q=q, rates=rates),
            hubs,
            waits=False,
        ),
        "MTGC": Entry(lambda rate: dj.mtgc(rate, tau=tau, q=q), hubs),
        "SGP one-peer": Entry(lambda rate: dj.sgp(rate, one_peer)),
        "QG-DSGDm": Entry(lambda rate: dj.qg_dsgdm(rate, topology)),
    }


def everything(
    topology: dj.topology.Topology, rounds: int, slow: float = 1.0
) -> dict[str, Entry]:
    """All synchronous algorithms of the library, starting with the centralized one.

    Asynchronous algorithms apply the gradient of a single worker per iteration, whereas
    synchronous algorithms apply one gradient of every worker. The command `apam`
    compares the two kinds by gradients and by wall-clock time.
    """
    n = topology.num_workers
    one_peer = dj.topology.one_peer_exponential(n)
    return {
        "all-reduce SGD": Entry(dj.all_reduce_sgd),
        **decentralized(topology, rounds),
        "EXTRA": Entry(lambda rate: dj.d2(rate, topology, order="combine_then_adapt")),
        "DeFacto": Entry(lambda rate: dj.defacto(rate, topology)),
        "D-PSGD one-peer": Entry(lambda rate: dj.d_psgd(rate, one_peer)),
        **compressed(ratio=16),
        "PowerSGD": Entry(lambda rate: dj.powersgd(rate, rank=1)),
        "CHOCO-SGD": Entry(
            lambda rate: dj.choco_sgd(
                rate, topology, dj.compression.sign(), consensus_rate=1.0
            )
        ),
        "BEER": Entry(
            lambda rate: dj.beer(
                rate, topology, dj.compression.sign(), consensus_rate=1.0
            )
        ),
        "EF21": Entry(lambda rate: dj.ef21(rate, dj.compression.top_k(16))),
        **local_updates(topology, slow),
    }
