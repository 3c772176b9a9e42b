"""What a process concludes from the variables of Slurm, Open MPI, or the launcher."""

import jax
import pytest

import decentral_jax as dj
from decentral_jax.processes import _environment


@pytest.mark.parametrize(
    "variable", ["DECENTRAL_JAX_NUM_PROCESSES", "OMPI_COMM_WORLD_SIZE"]
)
def test_one_process_of_several_does_not_train_alone(monkeypatch, variable):
    """Without `dj.initialize`, each process of a launcher would train on its own."""
    jax.devices()  # From here on, it is too late for the workers to connect it.
    monkeypatch.setenv(variable, "2")
    with pytest.raises(RuntimeError, match=r"one of 2.*dj\.initialize\(\)"):
        dj.Workers(8)
    assert dj.Workers(8, devices=jax.local_devices()).num_workers == 8
    monkeypatch.setenv(variable, "1")
    assert dj.Workers(8).num_workers == 8


SLURM = {
    "SLURM_JOB_ID": "1",
    "SLURM_STEP_NODELIST": "localhost",
    "SLURM_NTASKS": "8",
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
PLACES = {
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


def test_tasks_of_srun_say_that_they_train_alone(monkeypatch, caplog):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    dj.Workers(8, devices=jax.local_devices())
    assert not caplog.text
    dj.Workers(8)
    assert "one of 2 tasks of srun" in caplog.text
