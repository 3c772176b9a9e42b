"""A run that meets ordinary mishaps, beside an undisturbed one.

`python -m benchmarks.sites.story STORE` trains a network with batch normalization on
scikit-learn's digits, at three streaming sites, each a process of its own.

1. One site gets SIGTERM and is started again, one gets a NaN, and one a spike. All
   sites evaluate the common model now and then, and keep the best one.
2. The run is taken back to a round before its end, and extended by half.
3. A fresh process loads the result.

STORE is an empty folder or prefix. With `--first-half`, the story ends after part 1.
"""

import argparse
import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
import time
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx
from sklearn.datasets import load_digits

import decentral_jax as dj
from decentral_jax.sites._protocol._history import kept_rounds
from decentral_jax.sites._runtime._reader import Reader
from experiments.support import command
from experiments.support.tables import print_table

STEPS = 400
LONGER = 600  # steps of the extended run, and of the undisturbed one
STEP_SECONDS = 0.02  # at least, in place of a larger model
# On a busy machine, steps beyond so many in a round take 50 times as long. Otherwise,
# the run could end before a mishap has had its round.
ROUND_STEPS = 10
EVALUATION_STEPS = 50
# The step after which each mishap befalls its site.
MISHAPS = {"preemption": 100, "nan": 160, "spike": 220}
LONGEST_WAIT = 600.0  # seconds
FORMS = {"loss": ".4f", "accuracy": ".1%"}

IMAGES, LABELS = load_digits(return_X_y=True)
IMAGES = (IMAGES / 16).astype("float32")
TRAIN, VALIDATION, TEST = np.split(
    np.random.default_rng(0).permutation(len(IMAGES)), [1200, 1400]
)


class Network:
    """A classifier whose model is a pair of parameters and batch statistics."""

    def __init__(self) -> None:
        rngs = nnx.Rngs(0)
        module = nnx.Sequential(
            nnx.Linear(64, 64, use_bias=False, rngs=rngs),
            nnx.BatchNorm(64, momentum=0.9, rngs=rngs),
            nnx.relu,
            nnx.Linear(64, 10, rngs=rngs),
        )
        self._graph, *first = nnx.split(module, nnx.Param, nnx.BatchStat)
        self.first = tuple(first)

    def loss(self, params: Any, statistics: Any, x: Any, y: Any) -> Any:
        """Returns the loss of a training batch, and the next statistics."""
        module = nnx.merge(self._graph, params, statistics, copy=True)
        losses = optax.softmax_cross_entropy_with_integer_labels(module(x), y)
        return losses.mean(), nnx.state(module, nnx.BatchStat)

    def evaluate(self, model: Any, rows: np.ndarray) -> dict[str, float]:
        """Returns the loss and the accuracy, with the running statistics."""
        module = nnx.merge(self._graph, *model, copy=True)
        module.eval()
        logits, labels = module(IMAGES[rows]), LABELS[rows]
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        accuracy = np.mean(np.argmax(logits, 1) == labels)
        return {"loss": float(losses.mean()), "accuracy": float(accuracy)}


def train(address: str, num_steps: int, mishap: str | None) -> dict:
    """Runs one site, and returns its results on the test set."""
    network = Network()
    optimizer = optax.adam(optax.linear_schedule(1e-2, 0.0, num_steps))

    @jax.jit
    def step(model: Any, opt_state: Any, x: Any, y: Any, factor: float) -> Any:
        grads, statistics = jax.grad(network.loss, has_aux=True)(*model, x, y)
        updates, opt_state = optimizer.update(grads, opt_state)
        params = optax.apply_updates(model[0], optax.tree.scale(factor, updates))
        return (params, statistics), opt_state

    # Compiling first keeps the sites together, although the run is short.
    opt_state = optimizer.init(network.first[0])
    step(network.first, opt_state, IMAGES[:32], LABELS[:32], 1.0)
    network.evaluate(network.first, VALIDATION)
    # The run is shorter than the start of a process, so it must wait for all sites.
    options = {"num_steps": num_steps, "untrained": (False, True), "quorum": 3}
    with dj.sites.Site(network.first, address, outer="adaptive", **options) as site:
        model, rng = site.params, np.random.default_rng(site.seed)
        evaluated_at, resets, losses = site.step, 0, []
        round_began: dict[int, int] = {}  # at which step
        while site.step < num_steps:
            age = site.step - round_began.setdefault(site.round, site.step)
            end = time.monotonic() + STEP_SECONDS * (50 if age > ROUND_STEPS else 1)
            rows, now = rng.choice(TRAIN, 32), None
            if mishap and site.step >= MISHAPS[mishap]:
                now, mishap = mishap, None
            if now == "preemption":
                os.kill(os.getpid(), signal.SIGTERM)
            x = IMAGES[rows] * (np.nan if now == "nan" else 1)
            arguments = x, LABELS[rows], 1e5 if now == "spike" else 1.0
            model, opt_state = step(model, site.align(opt_state), *arguments)
            time.sleep(max(end - time.monotonic(), 0))
            model = site.sync(model)
            if site.has_diverged:
                opt_state, resets = optimizer.init(model[0]), resets + 1
            if site.step >= evaluated_at + EVALUATION_STEPS:
                evaluated_at, common = site.step, site.params
                losses.append(network.evaluate(common, VALIDATION)["loss"])
                site.keep("best", common, loss=losses[-1])
        results = network.evaluate(site.finish(model), TEST)
    return results | {"resets": resets, "best": min(losses, default=np.inf)}


class Job:
    """This program in another process."""

    def __init__(self, address: str, *words: object):
        command = sys.executable, "-m", __spec__.name, address, *map(str, words)
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def result(self, code: int = 0) -> Any:
        """Returns what the process has printed, if it ends with a code."""
        try:
            printed, _ = self._process.communicate(timeout=LONGEST_WAIT)
        finally:
            self.kill()
        if self._process.returncode != code:
            raise RuntimeError(f"a process has ended with {self._process.returncode}")
        return json.loads(printed or "null")

    def kill(self) -> None:
        """Ends the process, if it still runs."""
        self._process.kill()
        self._process.communicate()


def run_sites(address: str, num_steps: int, *, with_mishaps: bool) -> list[dict]:
    """Returns the results of three sites."""

    def start(*words: object) -> Job:
        jobs.append(Job(address, "--site", num_steps, *words))
        return jobs[-1]

    jobs: list[Job] = []
    try:
        if not with_mishaps:
            return [job.result() for job in [start() for _ in range(3)]]
        preempted, *others = [start("--mishap", x) for x in MISHAPS]
        preempted.result(-signal.SIGTERM)
        return [job.result() for job in [start(), *others]]
    finally:
        for job in jobs:
            job.kill()


def first_half(store: str) -> dict[str, Any]:
    """Returns the results of the sites with mishaps, and that of their best model."""
    sites = run_sites(f"{store}/first", STEPS, with_mishaps=True)
    network = Network()
    models = {
        name: dj.sites.load(f"{store}/first", like=network.first, at=at)
        for name, at in {"last": None, "best": "best"}.items()
    }
    return {
        "sites": sites,
        "last": network.evaluate(models["last"], TEST),
        "best": network.evaluate(models["best"], TEST),
        "best validation": network.evaluate(models["best"], VALIDATION)["loss"],
    }


def second_half(store: str) -> dict[str, Any]:
    """Returns the results of the sites after the fork, and that of a fresh process."""
    with contextlib.closing(Reader(f"{store}/first")) as reader:
        rounds = reader.run(kept_rounds())[-1]
    at = rounds[len(rounds) // 2]
    step = dj.sites.fork(f"{store}/first", f"{store}/second", at=at, num_steps=LONGER)
    sites = run_sites(f"{store}/second", LONGER, with_mishaps=False)
    loaded = Job(f"{store}/second", "--load").result()
    return {"step": step, "sites": sites, "loaded": loaded}


def main() -> None:
    """Tells the story, and prints the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("store")
    add("--first-half", action="store_true")
    add("--site", type=int, help=argparse.SUPPRESS)
    add("--mishap", help=argparse.SUPPRESS)
    add("--load", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    store = options.store
    if options.site:
        logging.basicConfig()
        print(json.dumps(train(store, options.site, options.mishap)))
        return
    if options.load:
        network = Network()
        print(
            json.dumps(network.evaluate(dj.sites.load(store, like=network.first), TEST))
        )
        return
    first = first_half(store)
    rows = {
        f"sites with mishaps, step {STEPS}": first["sites"],
        "their last model, loaded": [first["last"]],
        "their best model, loaded": [first["best"]],
    }
    if not options.first_half:
        second = second_half(store)
        undisturbed = run_sites(f"{store}/undisturbed", LONGER, with_mishaps=False)
        rows |= {
            f"sites from step {second['step']} to {LONGER}": second["sites"],
            "their model, in a fresh process": [second["loaded"]],
            f"undisturbed sites, step {LONGER}": undisturbed,
        }
    print_table(
        "Results on the test set",
        ["", "loss", "accuracy"],
        [
            [
                name,
                *(
                    " ".join(sorted({f"{x[key]:{form}}" for x in results}))
                    for key, form in FORMS.items()
                ),
            ]
            for name, results in rows.items()
        ],
    )


if __name__ == "__main__":
    command.run(main)
