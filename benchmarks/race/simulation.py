"""The programs of the race on one device, for their loss alone.

If machines wait for each other, their loss does not depend on the network. So the
rivals can be tuned here, with this library's versions of their algorithms.
"""

import functools
from pathlib import Path
from typing import Any

import numpy as np
import optax

import decentral_jax as dj
from benchmarks.race.entrants import ALONE
from benchmarks.race.jax_model import CLIP, model_of, optimizer_of, send_less
from benchmarks.race.task import CONTEXT, MACHINES, MOST_STEPS, Task
from experiments.quality import data, tasks
from experiments.quality.training import trainer


@functools.cache
def texts(task: Task, dictionary: Path) -> data.Data:
    """Returns the text of all machines. A seed's batches are the same in every run."""
    folders = data.Folders(dictionary, dictionary)
    whole = data.texts([task.text], CONTEXT, folders, MACHINES)
    drawn = functools.lru_cache(1)(lambda seed: whole.batches(seed, MOST_STEPS))

    def batches(seed: int, steps: int) -> data.Examples:
        inputs, labels = drawn(seed)
        return inputs[:, :steps], labels[:, :steps]

    return whole._replace(batches=batches)


def _algorithm(
    program: str, settings: dict[str, Any], optimizer: optax.GradientTransformation
) -> optax.GradientTransformation:
    local = optax.chain(CLIP, optimizer)
    if program == "send_less":
        return send_less(optimizer, settings)
    if program == "torchft":
        names = "period", "fragments", "delay", "blend"
        outer = optax.sgd(settings["outer_rate"], settings["momentum"], nesterov=True)
        return dj.diloco(local, outer=outer, **{name: settings[name] for name in names})
    if settings.get("rank"):
        return dj.powersgd(local, rank=settings["rank"])
    return dj.all_reduce_sgd(local)


def simulate(
    task: Task, program: str, settings: dict[str, Any], seed: int, dictionary: Path
) -> float:
    """Returns the test loss of a program whose machines wait for each other."""
    machines = 1 if program == ALONE else settings.get("machines", MACHINES)
    count = settings.get("accumulate", 1)
    single = texts(task, dictionary)

    def accumulated(seed: int, updates: int) -> data.Examples:
        shape = MACHINES, updates, -1, CONTEXT
        inputs, labels = single.batches(seed, count * updates)
        return np.reshape(inputs, shape), np.reshape(labels, shape)

    def optimizer(rate: optax.Schedule) -> optax.GradientTransformation:
        return optimizer_of(rate, settings)

    text = single._replace(batches=accumulated)
    updates = settings["steps"] // count
    described = tasks.Task(
        model_of(task), lambda *_: text, optimizer, settings["rate"], updates, machines
    )
    method = tasks.Variant(program, functools.partial(_algorithm, program, settings))
    outcome, _ = trainer(described, method, text)(settings["rate"], seed)
    return outcome.loss
