"""Real processes under failures, on a real S3 server."""

import numpy as np
import pytest

import decentral_jax as dj
from benchmarks.sites import bucket, failures

pytestmark = [
    pytest.mark.slow,
    # The server that forks the sites is a new process, which has not started JAX.
    pytest.mark.filterwarnings(r"ignore:os\.fork:RuntimeWarning"),
]


@pytest.fixture
def server(tmp_path):
    if not bucket.is_installed():
        pytest.skip("needs seaweedfs and socat from conda-forge on the PATH")
    with bucket.Bucket(tmp_path / "bucket") as started:
        yield started


@pytest.mark.long
def test_one_model_on_the_recipes_server(server, tmp_path):
    assert failures.passed(0, 1, tmp_path, server) == 1


def test_the_recipes_server_refuses_another_key(server, monkeypatch):
    variables = server.variables() | {"AWS_SECRET_ACCESS_KEY": "another"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(OSError, match="the store refuses"):
        dj.sites.Site(np.zeros(1, "f"), "s3://runs/a", period=1)
