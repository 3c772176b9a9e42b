"""Repeats a heat with other lengths of its schedule, until it ends at the target."""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks.race import heat
from benchmarks.race.entrants import ENTRANTS, IN_LOCK_STEP
from benchmarks.race.heat import Outcome
from benchmarks.race.results import Case
from benchmarks.race.task import MOST_STEPS, TASKS, TOLERANCE, Task
from experiments.training.resuming import Memory

MOST_ATTEMPTS = 4


def _heat(case: Case, seed: int, steps: int, options: argparse.Namespace) -> Outcome:
    """Runs a heat in a process of its own, unless the race has its outcome."""
    task, condition, name = case
    words = [sys.executable, "-m", heat.__name__, name, f"--condition={condition}"]
    words += [f"--task={task}", f"--seed={seed}", f"--set=steps={steps}"]
    words += [f"--slow-motion={options.slow_motion}"]
    words += [f"--torch-python={options.torch_python}"]
    words += [f"--dictionary-dir={options.dictionary_dir}"]
    # With it, machines that share the cores need not compile what one has compiled.
    cache = {
        "JAX_COMPILATION_CACHE_DIR": str(options.out.absolute() / "compiled"),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }

    def run() -> dict:
        return json.loads(subprocess.check_output(words, env=cache | os.environ))

    is_simulated = seed > 0 and ENTRANTS[name].program in IN_LOCK_STEP
    words += ["--simulate"] * is_simulated
    settings = ENTRANTS[name].settings_for(condition) | {"steps": steps}
    where = "simulated" if is_simulated else condition
    part = f"{task}, {where}, {name}, seed {seed}, {sorted(settings.items())}"
    stored = remembered(options, part, run)
    outcome = Outcome(*(stored[field].tolist() for field in Outcome._fields))
    if is_simulated:
        return at_pace_of(to_target(case, 0, options), outcome)
    return outcome


def at_pace_of(measured: Outcome, simulated: Outcome) -> Outcome:
    """Joins two seeds of a program in lock-step.

    Its pace does not depend on the seed, nor its loss on the network.
    """
    factor = simulated.steps / measured.steps
    return measured._replace(
        steps=simulated.steps,
        loss=simulated.loss,
        seconds=factor * measured.seconds,
        megabytes=factor * measured.megabytes,
        clock=factor * measured.clock,
    )


def whole_steps(settings: dict[str, Any]) -> int:
    """Returns the number of which a program's steps must be a multiple."""
    return settings.get("accumulate") or settings.get("period", 1)


def to_target(case: Case, seed: int, options: argparse.Namespace) -> Outcome:
    """Returns the first heat that ends near the target."""
    task = TASKS[case.task]
    settings = ENTRANTS[case.name].settings_for(case.condition)
    steps = settings["steps"]
    unit = whole_steps(settings)
    misses: list[Outcome] = []
    for _ in range(MOST_ATTEMPTS):
        outcome = _heat(case, seed, steps, options)
        print(f"{', '.join(case)}, seed {seed}: {outcome}", flush=True)
        if abs(outcome.loss - task.target) <= TOLERANCE:
            return outcome
        misses.append(outcome)
        steps = unit * int(min(_next_steps(task, misses), MOST_STEPS) / unit)
    raise RuntimeError(f"{case.name} has missed the target {MOST_ATTEMPTS} times")


def _next_steps(task: Task, misses: list[Outcome]) -> float:
    """Interpolates between heats on both sides of the target, or else extrapolates."""
    losses, steps = np.transpose(sorted((x.loss, x.steps) for x in misses))
    if losses[0] < task.target < losses[-1]:
        return float(np.exp(np.interp(task.target, losses, np.log(steps))))
    return misses[-1].steps * task.length_factor(misses[-1].loss)


def remembered(options: argparse.Namespace, name: str, compute: Callable) -> Any:
    """Returns a result from `--out`; if it is not there, computes and stores it."""
    return Memory(options.out / "heats", resume=True).recall(name, compute)
