"""Stored training states open whole, and train on as they did."""

import dataclasses
import functools
import pickle
import tempfile
from pathlib import Path

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest
from flax import serialization

import decentral_jax as dj
from tests.support.stored.archives import DATA, Stored, cases
from tests.support.stored.jobs import JOBS
from tests.support.stored.states import as_saved, compare, restore, trainer_of

# Each commit opens each format.
CHECKPOINTS = "ce9a44b-def_a", "cdcfd4b-adaptive", "abf732c-mean_nnx"
DIRECTLY = "ce9a44b-def_a.pickle", "cdcfd4b-adaptive.msgpack", "abf732c-mean_nnx.orbax"


def job_of(stored):
    return JOBS[stored.commit][stored.name]


@pytest.mark.each_commit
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


@functools.cache
def restored_state(commit, name):
    """Returns the state in a checkpoint, which `test_checkpoints` trains on."""
    [listing] = DATA.glob(f"checkpoints_*/{commit}.json")
    with tempfile.TemporaryDirectory() as folder:
        path = Stored(listing.parent.name, commit, name).unpack(Path(folder))
        state, _ = restore(trainer_of(JOBS[commit][name]), path)
    return state


@pytest.mark.parametrize("stored", cases("directly_*", DIRECTLY))
def test_states_saved_with_flax_orbax_or_pickle(path, commit):
    """They have the bits of the same state in a checkpoint, so they train on alike."""
    if path.name == "classes.pickle":  # those that no other pickle names
        pickle.loads(path.read_bytes())
        return
    if path.suffix == ".msgpack":
        saved = serialization.msgpack_restore(path.read_bytes())
    elif path.suffix == ".pickle":
        saved = pickle.loads(path.read_bytes())
    else:
        saved = ocp.StandardCheckpointer().restore(path)
    like = as_saved(trainer_of(JOBS[commit][path.stem]).first_state(), path.suffix)
    migrated = dj.checkpoints.migrate(saved, like)
    expected = as_saved(restored_state(commit, path.stem), path.suffix)
    assert jax.tree.structure(migrated) == jax.tree.structure(like)
    for (place, found), leaf in zip(
        jax.tree.leaves_with_path(migrated), jax.tree.leaves(expected), strict=True
    ):
        np.testing.assert_array_equal(found, leaf, str(place), strict=True)
