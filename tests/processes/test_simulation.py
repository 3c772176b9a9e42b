"""A job that resumes from a checkpoint ends with the models of a run on one device.

On CPUs, its processes communicate over gloo. With `--accelerator`, they share one GPU,
and communicate over NCCL.
"""

import contextlib
import functools
import os
import subprocess
import sys
import time

import jax
import numpy as np
import pytest

from decentral_jax._processes._environment import environment_of
from tests.support import job
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.waiting import LONGEST_WAIT

# Seconds. Collectives that wait for each other keep a GPU busy until they are killed.
LONGEST_WAIT_ON_A_GPU = 200


def environment(address, processes, rank):
    variables = environment_of([address], processes, rank, devices=1)
    if jax.default_backend() == "cpu":
        return variables
    # The launcher gives each process a GPU of its own, or else moves all to CPUs.
    variables.pop("JAX_PLATFORMS", None)
    return variables | {
        "JAX_LOCAL_DEVICE_IDS": "0",
        "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
        # NCCL refuses two processes on one GPU, unless they seem to be on two hosts.
        "NCCL_HOSTID": f"host-{rank}",
        "NCCL_NET": "Socket",
        "NCCL_SOCKET_IFNAME": "lo",
        "NCCL_IB_DISABLE": "1",
        "NCCL_MNNVL_ENABLE": "0",
        "NCCL_NVLS_ENABLE": "0",
        "NCCL_DEBUG": os.environ.get("NCCL_DEBUG", "WARN"),
    }


@contextlib.contextmanager
def running_job(processes, folder):
    """Runs the job beside the block, and then waits until it has succeeded."""
    backend = jax.default_backend()
    limit = LONGEST_WAIT if backend == "cpu" else LONGEST_WAIT_ON_A_GPU
    deadline = time.monotonic() + limit
    [port] = free_ports(1)
    logs = [folder / f"{rank}.log" for rank in range(processes)]
    members = []
    try:
        for rank, log in enumerate(logs):
            with log.open("w") as output:
                member = subprocess.Popen(
                    [sys.executable, "-m", "tests.support.job", folder],
                    cwd=ROOT,
                    env=environment(f"127.0.0.1:{port}", processes, rank),
                    stdout=output,
                    stderr=subprocess.STDOUT,
                )
            members.append(member)
        yield
        codes = [member.wait(deadline - time.monotonic()) for member in members]
    finally:
        for member, log in zip(members, logs, strict=False):
            member.kill()
            member.wait()
            print(f"{log.name}:\n{log.read_text()[-3000:]}")
    assert codes == [0] * processes
    assert f"{processes} devices of {backend}" in logs[0].read_text()


@functools.cache
def simulated(name):
    return job.train(job.CALLS[name])


def are_equal(differences, call):
    if call.rounds:
        return np.quantile(differences, 0.95) < 1e-5 and differences.max() < 1e-2
    return differences.max() < 1e-5


@pytest.mark.slow
@pytest.mark.skipif(jax.default_backend() == "tpu", reason="no job can share a TPU")
@pytest.mark.parametrize("processes", [2, 4])
def test_a_job_ends_with_the_models_of_the_simulation(
    processes, tmp_path, monkeypatch, standard_promotion
):
    monkeypatch.setenv("JAX_NUMPY_DTYPE_PROMOTION", "standard")
    with running_job(processes, tmp_path), jax.default_matmul_precision(None):
        expected = {name: simulated(name) for name in job.CALLS}
    wrong = []
    for name, call in job.CALLS.items():
        differences = abs(np.load(tmp_path / f"{name}.npy") - expected[name])
        print(f"{name}: median {np.median(differences):.0e}, {differences.max():.0e}")
        if not are_equal(differences, call):
            wrong.append(name)
    assert not wrong
