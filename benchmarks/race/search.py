"""Repeats a heat with other lengths of its schedule, until it ends at the target."""

import argparse
import json
import os
import subprocess
import sys
from typing import Any

import numpy as np

from benchmarks.race import heat, results, trials
from benchmarks.race.heat import Outcome
from benchmarks.race.results import Case
from benchmarks.race.task import MOST_STEPS, TASK

MOST_ATTEMPTS = 4


def _heat(
    case: Case, seed: int, settings: dict[str, Any], options: argparse.Namespace
) -> Outcome:
    """Runs a heat in a process of its own."""
    condition, name = case
    words = [sys.executable, "-m", heat.__name__, name, f"--condition={condition}"]
    words += [f"--seed={seed}", "--set"]
    words += [f"{name}={settings[name]}" for name in ("steps", "rate", "decay")]
    words += [f"--slow-motion={options.slow_motion}"]
    words += [f"--torch-python={options.torch_python}"]
    words += [f"--dictionary-dir={options.dictionary_dir}"]
    # With it, machines that share the cores need not compile what one has compiled.
    cache = {
        "JAX_COMPILATION_CACHE_DIR": str(options.out.absolute() / "compiled"),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }
    return Outcome(**json.loads(subprocess.check_output(words, env=cache | os.environ)))


def to_target(case: Case, seed: int, options: argparse.Namespace) -> Outcome:
    """Returns the first heat that ends near the target, and stores all that it runs."""
    settings = trials.tuned(case.name, case.condition)
    heats = results.stored(options.heats).get((case, seed), [])
    while not (heats and TASK.is_near(heats[-1].loss)):
        if len(heats) >= MOST_ATTEMPTS:
            raise RuntimeError(f"{case.name} has missed the target {len(heats)} times")
        if heats:
            steps = min(_next_steps(heats), 0.99 * MOST_STEPS)
            settings = trials.with_steps(settings, steps)
        heats.append(_heat(case, seed, settings, options))
        results.store(options.heats, case, seed, heats[-1])
        print(f"{', '.join(case)}, seed {seed}: {heats[-1]}", flush=True)
    return heats[-1]


def _next_steps(misses: list[Outcome]) -> float:
    """Interpolates between heats on both sides of the target, or else extrapolates."""
    losses, steps = np.transpose(sorted((x.loss, x.steps) for x in misses))
    if losses[0] < TASK.target < losses[-1]:
        return float(np.exp(np.interp(TASK.target, losses, np.log(steps))))
    return misses[-1].steps * TASK.length_factor(misses[-1].loss)
