"""Stored training states open whole, and train on as they did."""

import dataclasses
import json
import pickle

import jax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization

import decentral_jax as dj
from tests.support.stored.archives import DATA, cases
from tests.support.stored.jobs import JOBS
from tests.support.stored.states import as_saved, compare, restore, trainer_of

# The default run opens each format. Its directly saved states share the compiled steps.
CHECKPOINTS = "ce9a44b-def_a", "cdcfd4b-adaptive", "abf732c-mean_nnx"
DIRECTLY = "ce9a44b-def_a.pickle", "cdcfd4b-adaptive.msgpack", "abf732c-mean_nnx.orbax"


def job_of(stored):
    return JOBS[stored.commit][stored.name]


@pytest.mark.parametrize("stored", cases("checkpoints_[1-9]", CHECKPOINTS))
def test_checkpoints(stored, path, expected):
    trainer = trainer_of(job_of(stored))
    state, found = restore(trainer, path)
    assert found.step == expected["step"], f"it is at step {found.step}"
    if trainer.job.reads != "loader":
        assert repr(found.data) == expected["data"], f"it has the data {found.data!r}"
    compare(trainer, state, found.data, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "stored", [x for x in cases("checkpoints_[1-9]") if job_of(*x.values).parts]
)
def test_the_parts_of_the_adaptive_rule_keep_its_outer_momentum(stored, path, expected):
    job = job_of(stored)
    trainer = trainer_of(dataclasses.replace(job, algorithm=job.parts, parts=None))
    state, found = restore(trainer, path)
    compare(trainer, state, found.data, expected)


@pytest.mark.parametrize("stored", cases("directly_*", DIRECTLY))
def test_states_saved_with_flax_orbax_or_pickle(path, commit):
    """The expected values are those of the same state in a checkpoint."""
    if path.name == "classes.pickle":  # those that no other pickle names
        pickle.loads(path.read_bytes())
        return
    [file] = DATA.glob(f"checkpoints_*/{commit}.json")
    expected = json.loads(file.read_text("utf-8"))[path.stem]
    trainer = trainer_of(JOBS[commit][path.stem])
    if path.suffix == ".msgpack":
        saved = serialization.msgpack_restore(path.read_bytes())
    elif path.suffix == ".pickle":
        saved = pickle.loads(path.read_bytes())
    else:
        saved = ocp.StandardCheckpointer().restore(path)
    state = trainer.first_state()
    like = as_saved(state, path.suffix)
    migrated = dj.checkpoints.migrate(saved, like)
    migrated = jax.device_put(migrated, jax.tree.map(lambda x: x.sharding, like))
    if isinstance(state[0], nnx.Module):
        nnx.update(state, migrated)
    else:
        state = migrated
    compare(trainer, state, expected["position"], expected)
