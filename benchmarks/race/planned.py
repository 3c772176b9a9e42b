"""What `dj.planning.plan` predicts for the race, from a measurement of its network."""

import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.network import internet
from benchmarks.network.hosts import started
from benchmarks.network.namespaces import Hosts
from benchmarks.race.entrants import Condition
from benchmarks.race.jax_model import model_of
from benchmarks.race.task import BATCH, CONTEXT, MACHINES, MAIN, STEP_SECONDS, TASKS

HOST = str(Path(__file__).with_name("measuring_host.py"))
# On a slower link, `dj.planning.measure` needs many minutes.
LEAST_MEASURED_MBIT = 10


def measure(condition: Condition) -> dict[str, Any]:
    """Returns the arguments of the `Network` that eight hosts measure.

    A very slow link has its nominal figures.
    """
    if condition.mbit < LEAST_MEASURED_MBIT:
        return {
            "bandwidth": condition.mbit * 1e6 / 8,
            "latency": condition.round_trip_ms / 2000,
            "num_workers": MACHINES,
        }
    with (
        Hosts(MACHINES) as hosts,
        internet.far_apart(hosts, condition.round_trip_ms),
        started(hosts, sys.executable, HOST) as group,
    ):
        group.ask("measurer")
        hosts.limit(condition.mbit, f"{condition.queue_ms}ms")
        return group.ask("measure")[0]


def predict(network: dj.planning.Network, steps: int) -> dict[str, float]:
    """Returns the seconds to the target by row, given the steps of an all-reduce.

    They are those of the flat rule, where the plan advises it.
    """
    tokens = np.zeros((BATCH, CONTEXT), np.int32)
    model = model_of(TASKS[MAIN])
    params = jax.eval_shape(model.init, jax.random.key(0), tokens)["params"]
    plan = dj.planning.plan(params, network, compute=STEP_SECONDS, num_steps=steps)
    return {row.name: row.seconds for row in (*plan.to_loss, *plan.flat_to_loss)}
