"""What a process concludes from the variables of Slurm, Open MPI, or the launcher."""

import os

import jax
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._processes import _agreement, _environment
from tests.support.peers.together import ALONE
from tests.support.ports import free_ports

SLURM = {
    "SLURM_JOB_ID": "1",
    "SLURM_STEP_NODELIST": "localhost",
    "SLURM_NTASKS": "8",
    "SLURM_STEP_NUM_TASKS": "8",
    "SLURM_PROCID": "5",
    "SLURM_LOCALID": "1",
    "SLURM_STEP_NUM_NODES": "4",
    "SLURM_STEP_TASKS_PER_NODE": "2(x4)",
}
OPEN_MPI = {
    "OMPI_COMM_WORLD_SIZE": "8",
    "OMPI_COMM_WORLD_RANK": "5",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "JAX_COORDINATOR_ADDRESS": "localhost:1234",
}
MPICH = {
    "PMI_SIZE": "8",
    "PMI_RANK": "5",
    "MPI_LOCALRANKID": "1",
    "MPI_LOCALNRANKS": "2",
    "JAX_COORDINATOR_ADDRESS": "localhost:1234",
}
ADDRESS = {"JAX_COORDINATOR_ADDRESS": "localhost:1234"}
PYTORCH = {"WORLD_SIZE": "8", "RANK": "5", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}
TORCHRUN = PYTORCH | {"TORCHELASTIC_RUN_ID": "none"}
FLUX = {
    "FLUX_JOB_SIZE": "8",
    "FLUX_JOB_NNODES": "4",
    "FLUX_TASK_RANK": "5",
    "FLUX_TASK_LOCAL_ID": "1",
}
PALS = {"PALS_RANKID": "5", "PALS_LOCAL_RANKID": "1", "PALS_LOCAL_SIZE": "2"}
COUNTED_PALS = PALS | ADDRESS | {"DECENTRAL_JAX_NUM_PROCESSES": "8"}
UNEQUAL = SLURM | {
    "SLURM_STEP_TASKS_PER_NODE": "1(x2),2,4",
    "SLURM_GPUS_PER_TASK": "1",
    "CUDA_VISIBLE_DEVICES": "0,1",
}
PLACES = {
    "a node with fewer tasks": (UNEQUAL | {"SLURM_NODEID": "1"}, None),
    "a node with more tasks": (UNEQUAL | {"SLURM_NODEID": "2"}, [1]),
    "MPICH": (MPICH, [1]),
    "MPICH, one process per machine": (MPICH | {"MPI_LOCALNRANKS": "1"}, None),
    "all see the same GPUs": (SLURM, [1]),
    "all see the same four GPUs": (SLURM | {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}, [1]),
    "each sees its own GPU": (SLURM | {"CUDA_VISIBLE_DEVICES": "0"}, None),
    "each sees its own four GPUs": (
        SLURM | {"CUDA_VISIBLE_DEVICES": "0,1,2,3", "SLURM_GPUS_PER_TASK": "a100:4"},
        None,
    ),
    "all see the same eight GPUs, and each has two": (
        SLURM | {"CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7", "SLURM_GPUS_PER_TASK": "2"},
        [2, 3],
    ),
    "one process per machine": (SLURM | {"SLURM_STEP_TASKS_PER_NODE": "1(x8)"}, None),
    "chosen": (SLURM | {"JAX_LOCAL_DEVICE_IDS": "2,3"}, [2, 3]),
    "torchrun, in a task with two GPUs": (
        SLURM | TORCHRUN | {"CUDA_VISIBLE_DEVICES": "0,1", "SLURM_GPUS_PER_TASK": "2"},
        [1],
    ),
    "torchrun, one process per machine": (
        TORCHRUN | ADDRESS | {"LOCAL_WORLD_SIZE": "1"},
        None,
    ),
    "Flux": (FLUX | ADDRESS, [1]),
    "Flux, one process per machine": (FLUX | ADDRESS | {"FLUX_JOB_NNODES": "8"}, None),
    "PALS": (COUNTED_PALS, [1]),
    "Open MPI": (OPEN_MPI, [1]),
    "Open MPI, one process per machine": (
        OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "1"},
        None,
    ),
}


@pytest.mark.parametrize("name", PLACES)
def test_each_process_of_a_cluster_uses_its_own_gpus(name, monkeypatch):
    """JAX assumes that all processes of a machine see the same ones."""
    variables, expected = PLACES[name]
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    given = _environment.given_numbers()
    assert _environment.found_options(given)["local_device_ids"] == expected
    chosen = _environment.found_options({**given, "local_device_ids": [7]})
    assert chosen["local_device_ids"] == [7]


def test_a_single_task_of_slurm_needs_no_coordinator(monkeypatch):
    for variable, value in (SLURM | {"SLURM_NTASKS": "1", "SLURM_PROCID": "0"}).items():
        monkeypatch.setenv(variable, value)
    assert _environment.found_options({}) == {}
    assert _environment.found_options({"coordinator_address": "localhost:1234"})


def test_a_failed_detection_names_the_variable_to_set(monkeypatch):
    def detect(*_):
        raise RuntimeError("Open MPI 5 or newer requires mpi4py")

    monkeypatch.setattr(_environment, "detect_cluster", detect)
    with pytest.raises(RuntimeError, match=r"set JAX_COORDINATOR_ADDRESS .* mpi4py"):
        _environment.found_options({})


@pytest.fixture
def started(monkeypatch):
    """Returns a function that sets variables, and returns the calls that connect."""
    connections = []
    monkeypatch.setattr(_agreement, "_is_independent", False)
    monkeypatch.setattr(_agreement, "_connect", lambda x, _: connections.append(x))

    def start(variables, *, has_computed=False):
        monkeypatch.setattr(_agreement.jax_private, "has_started", lambda: has_computed)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return connections

    return start


OURS = {
    "DECENTRAL_JAX_NUM_PROCESSES": "8",
    "DECENTRAL_JAX_PROCESS_ID": "5",
    "JAX_COORDINATOR_ADDRESS": "localhost:1234",
}
# MPI starts its processes from one task of SLURM on each node.
PROXY = SLURM | {"SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "2"}
COMPLETE = [OURS, SLURM, OPEN_MPI, MPICH, PROXY | MPICH, PROXY | OPEN_MPI]
COMPLETE += [PYTORCH | ADDRESS, PROXY | TORCHRUN, PROXY | FLUX, COUNTED_PALS]
# A batch script has exported these for all its tasks.
COMPLETE += [SLURM | {"WORLD_SIZE": "4", "RANK": "0"}]
INCOMPLETE = [
    TORCHRUN,
    PYTORCH,
    FLUX,
    PALS,
    {"JAX_COORDINATOR_ADDRESS": "localhost:1234"},
    {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "JOB_COMPLETION_INDEX": "0"},
    {"PMI_SIZE": "2", "PMI_RANK": "1"},
    {"DECENTRAL_JAX_PROCESS_ID": "1"},
]


@pytest.mark.parametrize("variables", COMPLETE)
def test_workers_connect_tasks_that_were_started_together(variables, started):
    connections = started(variables)
    dj.Workers(8)
    assert [(x["process_id"], x["num_processes"]) for x in connections] == [(5, 8)]


@pytest.mark.parametrize("call", [dj.Workers, dj.initialize])
@pytest.mark.parametrize("variables", INCOMPLETE)
def test_a_task_that_cannot_find_the_others_raises(
    variables, call, started, monkeypatch
):
    monkeypatch.setattr(_environment, "detect_cluster", lambda *found: found[:4])
    connections = started(variables)
    remedy = "To run it alone, set DECENTRAL_JAX_NUM_PROCESSES=1"
    with pytest.raises(ValueError, match=remedy):
        call()
    for name in OURS:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("DECENTRAL_JAX_NUM_PROCESSES", "1")
    call()
    assert not connections


@pytest.mark.parametrize("variables", COMPLETE + INCOMPLETE)
def test_one_process_of_several_does_not_train_alone(variables, started):
    started(variables, has_computed=True)
    with pytest.raises(RuntimeError, match=r"would train alone: call dj\.initialize"):
        dj.Workers(8)
    assert dj.Workers(8, devices=jax.local_devices()).num_workers == 8


@pytest.mark.parametrize(
    "variables",
    [
        # The shell of salloc.
        SLURM | {"SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"},
        SLURM | {"DECENTRAL_JAX_PEER": "5"},
        OPEN_MPI | {"DECENTRAL_JAX_PEER": "5", "JAX_COORDINATOR_ADDRESS": ""},
    ],
)
def test_a_job_of_its_own_waits_for_nobody(variables, started):
    connections = started(variables)
    dj.Workers(8)
    dj.initialize()
    assert not connections


def test_the_launchers_sites_are_jobs_of_their_own_within_a_task(started, monkeypatch):
    connections = started(SLURM | OURS)
    monkeypatch.setattr(os, "environ", _environment.environment_alone(1, 2, 1))
    dj.initialize()
    assert not connections


def test_a_peer_under_srun_may_have_workers_of_its_own(started):
    connections = started(SLURM, has_computed=True)
    with dj.peers.Peer(np.zeros(2), **ALONE):
        dj.Workers(8)
    assert not connections


def _slurm(tasks, step_tasks, per_node, ranks_here=None, **others):
    """Returns the variables of task 0, or of a batch script that a step submitted."""
    variables = {
        "NTASKS": tasks,
        "STEP_NUM_TASKS": step_tasks,
        "STEP_TASKS_PER_NODE": per_node,
        "GTIDS": ranks_here,
        "PROCID": 0,
        "LOCALID": 0,
    }
    given = (variables | others).items()
    return SLURM | {f"SLURM_{name}": str(x) for name, x in given if x is not None}


# For each case, the variables and the number of processes.
STEPS = {
    "sbatch -n 1": (_slurm(1, 4, "4"), 1),
    "sbatch -n 2, from four nodes": (_slurm(2, 4, "1(x4)", "0"), 1),
    "sbatch -n 4": (_slurm(4, 4, "4", "0"), 1),
    "sbatch -n 8": (_slurm(8, 4, "2(x2)", "0"), 1),
    "srun": (_slurm(4, 4, "4", "0,1,2,3"), 4),
    "srun on four nodes": (_slurm(4, 4, "1(x4)", "0"), 4),
    "srun --preserve-env": (_slurm(8, 4, "1(x4)", "0"), 4),
    "srun --preserve-env --overcommit": (_slurm(1, 4, "4", "0,1,2,3"), 4),
    "srun --pty python": (_slurm(4, 4, "4", "0,1,2,3", PTY_PORT=1), 4),
    "a heterogeneous job": (_slurm(1, 4, "1,3", "0", HET_SIZE=2), 4),
    "mpirun in such a batch script": (_slurm(1, 4, "4", "0") | OPEN_MPI, 8),
}


@pytest.mark.parametrize("call", [dj.Workers, dj.initialize])
@pytest.mark.parametrize("name", STEPS)
def test_only_the_tasks_of_a_real_step_wait_for_each_other(name, call, started):
    variables, processes = STEPS[name]
    connections = started(variables)
    call()
    assert [x["num_processes"] for x in connections] == [processes] * (processes > 1)


@pytest.mark.parametrize("terminal", [None, 45677])
def test_a_task_that_waits_in_vain_is_told_how_to_run_alone(
    terminal, monkeypatch, caplog
):
    [port] = free_ports(1)
    variables = _slurm(4, 4, "4", PTY_PORT=terminal) | {
        "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{port}",
        "DECENTRAL_JAX_TIMEOUT": "0.01",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(_agreement.jax_private, "has_started", lambda: False)
    remedy = "DECENTRAL_JAX_NUM_PROCESSES=1"
    with pytest.raises(TimeoutError, match=remedy):
        dj.initialize()
    assert (remedy in caplog.text) == bool(terminal)


POD = {"TPU_WORKER_HOSTNAMES": "localhost,localhost"}


@pytest.mark.parametrize(
    ("variables", "connects"),
    [
        (POD, True),
        (POD | {"JAX_PLATFORMS": "tpu,cpu", "TPU_HOST_BOUNDS": "1,2,1"}, True),
        ({"TPU_PROCESS_ADDRESSES": "localhost:1,localhost:2"}, True),
        ({"MEGASCALE_NUM_SLICES": "2", "TPU_HOST_BOUNDS": "1,1,1"}, True),
        ({"TPU_WORKER_HOSTNAMES": "localhost", "MEGASCALE_NUM_SLICES": "1"}, False),
        (POD | {"JAX_PLATFORMS": "cpu"}, False),
        (POD | {"TPU_PROCESS_BOUNDS": "1,1,1"}, False),
        (POD | {"DECENTRAL_JAX_NUM_PROCESSES": "1"}, False),
    ],
)
def test_workers_connect_the_hosts_of_a_pod(variables, connects, started, monkeypatch):
    jax.devices()  # The real devices start before the imitation.
    detected = "localhost:1234", 2, 1, None
    monkeypatch.setattr(_environment, "detect_cluster", lambda *_: detected)
    monkeypatch.setattr(_environment, "is_in_cluster_beside_kubernetes", lambda: True)
    connections = started({"JAX_PLATFORMS": ""} | variables)
    dj.Workers(8)
    assert len(connections) == connects


def test_processes_without_a_coordinator_are_told_to_initialize(monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    with pytest.raises(RuntimeError, match=r"call dj\.initialize\(\) at the top"):
        dj.Workers(8)
