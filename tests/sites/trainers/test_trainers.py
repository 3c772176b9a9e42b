"""Sites in each trainer, which are killed, resume, diverge, and join late.

The trainers exclude each other's versions, so each needs an environment of its own; see
the nightly workflow. They run in a network namespace that has only loopback.
"""

import collections
import contextlib
import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from decentral_jax.sites import _settings
from decentral_jax.sites._protocol._history import count_rounds
from decentral_jax.sites._runtime._reader import Reader
from tests.sites.trainers.programs.common import EVERY, PERIOD, STEPS, digest
from tests.support.waiting import LONGEST_WAIT

TRAINERS = "keras", "tunix", "maxtext", "levanter", "kauldron", "flax"
OFFLINE = "unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"
VARIABLES = {
    "XLA_FLAGS": "--xla_backend_optimization_level=0",
    "JAX_NUM_CPU_DEVICES": "2",
    "JAX_NUMPY_DTYPE_PROMOTION": "standard",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "disabled",
    "NO_GCE_CHECK": "True",
    "TPU_SKIP_MDS_QUERY": "1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


class Job:
    """One process of a trainer."""

    def __init__(self, trainer, folder, *words):
        program = Path(__file__).parent / "programs" / f"with_{trainer}.py"
        folder.mkdir(exist_ok=True)
        self.log = folder.with_suffix(f".{len(list(folder.parent.iterdir()))}.log")
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*OFFLINE, sys.executable, program, folder, *map(str, words)],
                env=os.environ | VARIABLES,
                stdout=log,
                stderr=log,
            )

    def events(self, code=0):
        """Waits for the end, and returns the steps and values of each kind of event."""
        self.process.wait(LONGEST_WAIT)
        text = self.log.read_text()
        assert self.process.returncode == code, text[-3000:]
        found = collections.defaultdict(list)
        for line in text.splitlines():
            if line.startswith("@ "):
                (event, step, value), _ = json.JSONDecoder().raw_decode(line[2:])
                found[event].append((step, value))
        return found


def common_models(store):
    """Returns the digests of the run's first model, and of that after each round."""
    with contextlib.closing(Reader(store)) as reader:
        names = _settings.all_likes(reader.settings)
        models = map(reader.model, range(reader.run(count_rounds()) + 1))
        return [digest([model.leaf(name) for name in names]) for model in models]


@pytest.fixture(params=TRAINERS)
def start(request, tmp_path):
    """Returns a function that starts a job of a trainer, with a folder of some name."""
    trainer = request.param
    if importlib.util.find_spec(trainer) is None:
        pytest.skip(f"needs {trainer}")
    if subprocess.run(
        ["sh", "-c", "unshare --net ip link"], capture_output=True
    ).returncode:
        pytest.skip("needs root, unshare, and ip, for a network namespace")
    jobs = []

    def start(name, *words):
        jobs.append(Job(trainer, tmp_path / name, *words))
        return jobs[-1]

    yield start
    for job in jobs:
        job.process.kill()
        job.process.wait()


@pytest.mark.slow
def test_a_trainer_joins_a_run(start, tmp_path):
    store = tmp_path / "run"
    site = "--store", store, "--period", PERIOD
    first = start("a", *site)
    second = "b", *site, "--seed", 1
    killed = start(*second, "--dies-at", 2 * EVERY + 3).events(code=-9)
    returning, original = start(*second), start("alone")
    returned, stayed, alone = returning.events(), first.events(), original.events()
    # The trainer as it comes continues from the last checkpoint.
    continued = start("a", "--steps", STEPS + EVERY).events()

    # Until the first exchange, a site computes what the trainer does alone.
    assert stayed["loss"][:PERIOD] == alone["loss"][:PERIOD]
    assert killed["loss"][:PERIOD] != alone["loss"][:PERIOD]
    models = common_models(store)
    assert len(set(models)) > STEPS // PERIOD
    for job in killed, returned, stayed:
        assert job["evaluated"]
        assert {model for _, model in job["evaluated"]} <= set(models)
    [(step, restored)] = returned["started"]
    assert step >= 2 * EVERY
    assert restored in models[1:]
    assert stayed["ended"] == returned["ended"] == [(STEPS, models[-1])]
    assert continued["started"] == stayed["ended"]
    assert continued["loss"][0][1] < 0.8 * stayed["loss"][0][1]


@pytest.mark.slow
def test_without_a_period_a_trainer_diverges_and_joins_late(start, tmp_path):
    store = tmp_path / "run"
    words = "--quorum", 1, "--spoiled-at", 1, "--dies-at", 2 * EVERY + 3
    spoiled = start("a", "--store", store, *words)
    killed = spoiled.events(code=-9)
    jobs = start("a", "--store", store), start("b", "--store", store, "--seed", 1)
    returned, late = (job.events() for job in jobs)
    too_late = start("c", "--store", store).events()

    # The job has got over a NaN in its optimizer.
    assert "which is not finite" in spoiled.log.read_text()
    assert killed["loss"][-1][1] < killed["loss"][0][1]
    # The late job has taken only the run's remaining steps, from the run's model.
    assert 0 < len(late["loss"]) < STEPS - EVERY
    assert late["loss"][0][1] < killed["loss"][0][1]
    assert len(set(too_late["loss"])) <= 1  # Levanter reports its last step twice.
    models = common_models(store)
    for job in returned, late, too_late:
        assert {model for _, model in job["evaluated"]} <= set(models)
        assert job["ended"] == [(STEPS, models[-1])]
