"""What `dj.planning.plan` predicts for our job in the race, beside its stored heats.

Needs root, to measure the distant link.
"""

import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.network import internet
from benchmarks.network.hosts import started
from benchmarks.network.namespaces import Hosts, isolate
from benchmarks.race import results, trials
from benchmarks.race.entrants import CONDITIONS, PERFECT, SLOW_LINKS, Condition
from benchmarks.race.jax_model import model_of
from benchmarks.race.task import BATCH, CONTEXT, MACHINES, MAIN, STEP_SECONDS, TASKS
from experiments.support import command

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


def main() -> None:
    """Prints the advised call, its predicted seconds, and the measured ones."""
    command.parser(__doc__).parse_args()
    isolate()
    tokens = np.zeros((BATCH, CONTEXT), np.int32)
    model = model_of(TASKS[MAIN])
    params = jax.eval_shape(model.init, jax.random.key(0), tokens)["params"]
    for link in SLOW_LINKS:
        network = dj.planning.Network(**measure(CONDITIONS[link]))
        for optimizer in "", ", Muon":
            steps = trials.tuned(PERFECT + optimizer, link)["steps"]
            plan = dj.planning.plan(
                params, network, compute=STEP_SECONDS, num_steps=steps
            )
            case = results.Case(link, "send_less" + optimizer)
            measured = results.at_target(results.near_target(), case).round()
            print(f"{link}{optimizer}: {plan.streaming_call or plan.call}")
            print(f"  predicted {plan.streaming_to_loss}, measured {measured}")


if __name__ == "__main__":
    command.run(main)
