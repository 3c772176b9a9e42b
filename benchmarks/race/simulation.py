"""The programs of the race on one device, for their loss alone.

If machines wait for each other, their loss does not depend on the network. So the
rivals can be tuned here, with this library's versions of their algorithms.
"""

import functools
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.race import outer_muon
from benchmarks.race.entrants import ALONE
from benchmarks.race.jax_model import CLIP, model_of, optimizer_of, send_less
from benchmarks.race.task import CONTEXT, MACHINES, MOST_STEPS, Task
from experiments.quality import data, tasks
from experiments.quality.training import trainer

# A job with about the period of sites, on which their optimizer is tuned.
LIKE_SITES = {"ratio": 140, "streaming": True}
CHUNK = 4096  # entries, among which SparseLoCo chooses


@functools.cache
def texts(dictionary: Path) -> data.Data:
    """Returns the text of all machines. A seed's batches are the same in every run."""
    folders = data.Folders(dictionary, dictionary)
    whole = data.texts(CONTEXT, folders, MACHINES)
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
    if program == "sites":  # whose real pace depends on the network
        return send_less(optimizer, settings | LIKE_SITES)
    if program == "SparseLoCo":
        codec = dj.compression.chunked_top_k(settings["kept"], chunk=CHUNK, bits=2)
        return dj.diloco(
            local,
            period=settings["period"],
            outer=optax.sgd(settings["outer_rate"]),
            exchange=dj.error_feedback(codec, feedback=settings["feedback"]),
        )
    if program == "torchft" and settings["outer"] == "muon":
        return optax.chain(local, outer_muon.exchange(settings))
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
    return simulator(task, program, settings, dictionary)(seed)


def simulator(
    task: Task, program: str, settings: dict[str, Any], dictionary: Path
) -> Callable[..., float]:
    """Returns a function from a seed to a loss.

    Its keywords replace learning rates and weight decays, without a new compilation.
    """
    machines = 1 if program == ALONE else MACHINES
    count = settings.get("accumulate", 1)
    single = texts(dictionary)

    def accumulated(seed: int, updates: int) -> data.Examples:
        shape = MACHINES, updates, -1, CONTEXT
        inputs, labels = single.batches(seed, count * updates)
        return np.reshape(inputs, shape), np.reshape(labels, shape)

    text = single._replace(batches=accumulated)
    updates = settings["steps"] // count

    def algorithm(rate: optax.Schedule, **tried: float) -> optax.GradientTransformation:
        changed = settings | tried | {"steps": updates}
        return _algorithm(program, changed, optimizer_of(rate, changed))

    described = tasks.Task(
        model_of(task), lambda *_: text, algorithm, settings["rate"], updates, machines
    )
    train = trainer(described, tasks.Method(program, lambda tx: tx), text)
    usual = {name: settings[name] for name in ("rate", "decay")}
    return lambda seed, **tried: train(seed=seed, **usual | tried)[0].loss


def sparse_megabytes(task: Task, settings: dict[str, Any]) -> float:
    """Returns what a machine of SparseLoCo sends at least, in its all-gathers.

    The positions have an ideal code, and the messages no headers.
    """
    tokens = np.zeros((1, CONTEXT), np.int32)
    params = jax.eval_shape(model_of(task).init, jax.random.key(0), tokens)
    chunks = sum(x.size for x in jax.tree.leaves(params)) / CHUNK
    bits = 2 * settings["kept"] + math.log2(math.comb(CHUNK, settings["kept"]))
    return settings["steps"] / settings["period"] * (MACHINES - 1) * chunks * bits / 8e6
