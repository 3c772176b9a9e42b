"""Stored checkpoints give up their model to evaluate, without their optimizers."""

import pytest
from flax import nnx

import decentral_jax as dj
from tests.support.stored.archives import cases
from tests.support.stored.arrays import assert_close, sample
from tests.support.stored.jobs import JOBS

DEFAULT = "ce9a44b-linen", "ce9a44b-nnx_split", "cdcfd4b-apam", "abf732c-mean_nnx"


@pytest.mark.each_commit
@pytest.mark.parametrize("stored", cases("checkpoints_[1-9]", DEFAULT))
def test_load_model(path, commit, expected):
    job = JOBS[commit][path.name]
    if job.saved_as == "split":
        with pytest.raises(ValueError, match=r"no classes.*Checkpoints\.restore"):
            dj.checkpoints.load_model(path)
        return
    if path.name in ("peers", "as_master"):
        job.algorithm()  # imports the class of its state
    like, *_ = job.start(dj.average_gradients())
    model = dj.checkpoints.load_model(path, like)
    if isinstance(model, nnx.Module):
        model = nnx.state(model, nnx.Param)
    model = getattr(model, "__dict__", {}).get("params", model)
    assert_close(sample(model), expected["model"], "the model to evaluate")
