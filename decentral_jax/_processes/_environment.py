"""What the environment tells a process about its job: its number, and the others.

`python -m decentral_jax.launch` sets variables of its own. Clusters set theirs, most of
which JAX reads.
"""

import contextlib
import math
import os
import re
import socket
from collections.abc import Sequence
from typing import Any, NamedTuple

from decentral_jax._core.jax_private import (
    detect_cluster,
    is_in_cluster_beside_kubernetes,
)
from decentral_jax._processes import _gpus, _tpus

# Environment variables that `decentral_jax.launch` sets for each process, in addition
# to JAX_COORDINATOR_ADDRESS.
NUM_PROCESSES = "DECENTRAL_JAX_NUM_PROCESSES"
PROCESS_ID = "DECENTRAL_JAX_PROCESS_ID"
TIMEOUT = "DECENTRAL_JAX_TIMEOUT"
PEER = "DECENTRAL_JAX_PEER"  # the number of this peer
PEERS = "DECENTRAL_JAX_PEERS"  # the addresses of all peers, separated by commas
KEY = "DECENTRAL_JAX_KEY"  # encrypts the messages of peers
# For a peer that is started again: the launcher listens here once one has finished.
FINISHED = "DECENTRAL_JAX_FINISHED"
COORDINATOR = "JAX_COORDINATOR_ADDRESS"
BIND = "JAX_COORDINATOR_BIND_ADDRESS"
POD_INDEX = "JOB_COMPLETION_INDEX"  # of an indexed job of Kubernetes
STEP_TASKS = "SLURM_STEP_NUM_TASKS"
ALONE = f"To run it alone, set {NUM_PROCESSES}=1"


class _Starter(NamedTuple):
    """The variables that a way to start processes sets."""

    signs: tuple[str, ...]  # by which it is known
    size: str  # the number of processes
    rank: str  # the index of this one
    local_rank: str  # its index on its machine
    local_size: str = ""  # the number of processes there


_TORCHRUN = _Starter(
    ("TORCHELASTIC_RUN_ID",), "WORLD_SIZE", "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE"
)
_FLUX = _Starter(
    ("FLUX_JOB_SIZE",), "FLUX_JOB_SIZE", "FLUX_TASK_RANK", "FLUX_TASK_LOCAL_ID"
)
# PALS does not tell the number of processes, so the user must.
_PALS = _Starter(
    ("PALS_RANKID",),
    NUM_PROCESSES,
    "PALS_RANKID",
    "PALS_LOCAL_RANKID",
    "PALS_LOCAL_SIZE",
)
# The first one that has set its signs counts, because each may run within a later one.
_STARTERS = (
    _TORCHRUN,
    _Starter(
        ("OMPI_COMM_WORLD_SIZE",),
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
    ),
    # MPICH and its relatives, such as Intel MPI.
    _Starter(
        ("PMI_SIZE",), "PMI_SIZE", "PMI_RANK", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"
    ),
    _FLUX,
    _PALS,
    # In the shell of salloc, SLURM_NTASKS counts tasks that have not been started.
    _Starter((STEP_TASKS,), STEP_TASKS, "SLURM_PROCID", "SLURM_LOCALID"),
    # Other launchers of PyTorch. Batch scripts also export these, for all their tasks.
    _TORCHRUN._replace(signs=("WORLD_SIZE", "RANK")),
)


def _starter() -> _Starter | None:
    """Returns the way in which this process was started, if it is a known one."""
    return next((x for x in _STARTERS if os.environ.keys() >= {*x.signs}), None)


def host_and_port(text: str, name: str) -> tuple[str, int]:
    """Splits an address, such as "10.0.0.1:7000" or "[::1]:7000", without brackets."""
    found = re.fullmatch(r"([^\s/]+):(\d{1,5})", text.strip())
    if found is None or int(found[2]) > 65535:
        raise ValueError(
            f"{name} must consist of a host and a port up to 65535, such as "
            f"10.0.0.1:7000, got {text!r}."
        )
    return found[1].strip("[]"), int(found[2])


def address(host: str, port: int) -> str:
    """Inverts `host_and_port`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def peer_addresses(given: Sequence[str] | None = None) -> list[str]:
    """Returns addresses of peers in the usual form, by default the environment's."""
    name = "each address"
    if given is None:
        name = f"each entry of {PEERS}"
        given = [part for part in os.environ.get(PEERS, "").split(",") if part.strip()]
    return [address(*host_and_port(part, name)) for part in given]


def peer_index() -> int | None:
    """Returns the number of this peer from the environment, or None."""
    return _integer(PEER)


def returns_too_late() -> bool:
    """Returns whether this peer was started again, and another one has finished."""
    if not (text := os.environ.get(FINISHED)):
        return False
    with socket.socket() as asking:
        asking.settimeout(5)
        return asking.connect_ex(host_and_port(text, FINISHED)) == 0


def patience() -> float:
    """Returns the seconds to wait for another process."""
    value = os.environ.get(TIMEOUT, "300")
    with contextlib.suppress(ValueError):
        if 0 < float(value) < math.inf:
            return float(value)
    raise ValueError(
        f"{TIMEOUT} must be a positive number of seconds, without a unit, such as 300, "
        f"got {value!r}."
    )


# How to set each option of `initialize` for processes that are started manually.
_BY_HAND = {
    "coordinator_address": f"{COORDINATOR} (host and port of process 0)",
    "num_processes": NUM_PROCESSES,
    "process_id": PROCESS_ID,
}


def found_options(options: dict[str, Any]) -> dict[str, Any]:
    """Completes options of `jax.distributed.initialize`; none if a process is alone."""
    names = (*_BY_HAND, "local_device_ids")
    found = {name: options.get(name) for name in names}
    known = os.environ.get(COORDINATOR) or None
    found["coordinator_address"] = found["coordinator_address"] or known
    # With MPI and SLURM, no number means all GPUs; see `_own_gpus`.
    needed = _BY_HAND if "local_device_ids" in options else names
    if found["num_processes"] == 1 and found["process_id"] is None:
        found["process_id"] = 0
    # The only process of a job has nobody to find.
    if found["num_processes"] != 1 and None in [found[name] for name in needed]:
        has_address = found["coordinator_address"] is not None
        found = _detected(found, options)
        # SLURM suggests an address even for one task, and the same to all programs.
        if found["num_processes"] == 1 and not has_address:
            found["coordinator_address"] = None
    if options.get("local_device_ids") is None:
        found["local_device_ids"] = _own_gpus(found["local_device_ids"])
    # A job of one process needs no coordinator.
    given: dict[str, Any] = {x: found[x] for x in _BY_HAND if found[x] is not None}
    if not given and POD_INDEX in os.environ:
        raise ValueError(
            f"this pod has the index {os.environ[POD_INDEX]} in its job, but cannot "
            f"find the other pods: set {', '.join(_BY_HAND.values())}; or install "
            f"jax[k8s], which asks Kubernetes for them. {ALONE}."
        )
    if not given or given == {"num_processes": 1, "process_id": 0}:
        return {}
    if missing := [_BY_HAND[name] for name in _BY_HAND if name not in given]:
        said = ", ".join(f"{name}={value!r}" for name, value in given.items())
        raise ValueError(
            f"this process belongs to a job ({said}), but cannot find the other "
            f"processes: also set {' and '.join(missing)}, or start it with python -m "
            f"decentral_jax.launch. {ALONE}, and none of the others."
        )
    processes, rank = given["num_processes"], given["process_id"]
    if not 0 <= rank < processes:
        raise ValueError(
            f"process_id must be from 0 to num_processes - 1 = {processes - 1}, got "
            f"{rank}."
        )
    # JAX reads neither spaces nor all forms of IPv6 addresses.
    bind = options.get("coordinator_bind_address") or os.environ.get(BIND)
    for name, variable, text in (
        ("coordinator_address", COORDINATOR, found["coordinator_address"]),
        ("coordinator_bind_address", BIND, bind),
    ):
        if text:
            found[name] = address(*host_and_port(text, f"{name}, or {variable},"))
    return {**options, **found, "cluster_detection_method": "deactivate"}


def _detected(found: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    """Completes `found` by what JAX detects of the cluster."""
    # JAX does so in its own `initialize`, but the watch needs the result earlier.
    method = options.get("cluster_detection_method")
    # A pod without an index is not one of several, and may not ask Kubernetes.
    in_pod = "KUBERNETES_SERVICE_HOST" in os.environ
    has_no_index = in_pod and POD_INDEX not in os.environ
    if method is None and has_no_index and not is_in_cluster_beside_kubernetes():
        method = "deactivate"
    if method == "deactivate":
        return found
    wait: Any = options.get("initialization_timeout", round(patience()))
    try:
        detected = detect_cluster(*found.values(), method, wait)
    except RuntimeError as error:  # With Open MPI 5, JAX needs the package mpi4py.
        error.args = (
            f"JAX cannot find the other processes of this job: set {COORDINATOR} to "
            "the host of process 0 and a free port, such as node0:7000. JAX says: "
            f"{error}",
        )
        raise
    return dict(zip(found, detected, strict=True))


def _own_gpus(suggested: list[Any] | None) -> list[Any] | None:
    """Returns this process's GPUs as numbers among those that it sees; None for all.

    `suggested` is right if all processes of a machine see the same GPUs, and each one
    uses one of them, as JAX assumes.
    """
    if chosen := os.environ.get("JAX_LOCAL_DEVICE_IDS"):
        try:
            return [int(number) for number in chosen.split(",")]
        except ValueError:
            raise ValueError(
                "JAX_LOCAL_DEVICE_IDS must be integers, separated by commas, got "
                f"{chosen!r}."
            ) from None

    processes = _processes_on_this_machine()
    # SLURM tells the GPUs of each task, such as "a100:2". torchrun divides a task.
    count = re.search(r"\d+$", os.environ.get("SLURM_GPUS_PER_TASK", ""))
    own = int(count[0]) if count and _starter() != _TORCHRUN else 0
    names = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    visible = len(names.split(",")) if names else 0
    if processes == 1 or (visible and (visible == own or visible < processes)):
        return None
    if own > 1 and suggested is not None:
        return [own * task + k for task in suggested for k in range(own)]
    return suggested


def _processes_on_this_machine() -> int:
    """Returns their number, or 0 if the environment does not tell."""
    starter = _starter()
    if starter and (processes := _integer(starter.local_size)):
        return processes
    if starter == _FLUX and (machines := _integer("FLUX_JOB_NNODES")):
        return math.ceil((_integer(_FLUX.size) or 0) / machines)
    return _tasks_on_this_node()


def _tasks_on_this_node() -> int:
    """Returns how many tasks a step of SLURM has here, or 0 if it does not tell."""
    # "2(x3),1" means two tasks on each of three nodes, and one on the fourth.
    text = os.environ.get("SLURM_STEP_TASKS_PER_NODE", "")
    runs = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    by_node = [int(tasks) for tasks, nodes in runs for _ in range(int(nodes or 1))]
    return dict(enumerate(by_node)).get(_integer("SLURM_NODEID") or 0, 0)


def given_numbers() -> dict[str, Any]:
    """Returns the options for JAX that the environment sets, if there are any."""
    starter = _starter()
    completes_pals = starter == _PALS and _integer(NUM_PROCESSES) != 1
    if PROCESS_ID in os.environ or (NUM_PROCESSES in os.environ and not completes_pals):
        return {
            "num_processes": _integer(NUM_PROCESSES),
            "process_id": _integer(PROCESS_ID),
            "cluster_detection_method": "deactivate",
        }
    # Peers are jobs of their own, whoever has started them.
    if PEER in os.environ:
        return {"num_processes": 1, "process_id": 0}
    if starter is None:
        return {}
    if starter.size == STEP_TASKS and _is_step_inherited():
        return {"num_processes": 1, "process_id": 0}
    numbers: dict[str, Any] = {
        "num_processes": _integer(starter.size),
        "process_id": _integer(starter.rank),
    }
    if starter.local_rank in os.environ:
        numbers["local_device_ids"] = _own_gpus([_integer(starter.local_rank)])
    return numbers


def _is_step_inherited() -> bool:
    """Returns whether this is a batch script with the variables of its submitter.

    `sbatch` hands the whole environment on, and SLURM renews the variables of the job
    and of the task, but not those of the step. They then contradict each other.
    """
    # The counts of a heterogeneous job refer to different parts of it.
    if _integer("SLURM_PROCID") != 0 or "SLURM_HET_SIZE" in os.environ:
        return False
    if ranks_here := os.environ.get("SLURM_GTIDS"):
        if ranks_here != "0":
            return False
        if _tasks_on_this_node() > 1:
            return True
    # With `srun --preserve-env`, a job can have more tasks than its step.
    return (_integer("SLURM_NTASKS") or math.inf) < (_integer(STEP_TASKS) or 0)


def may_be_in_shell_of_srun() -> bool:
    """Returns whether the other tasks may be shells, which end without a terminal.

    The variables cannot tell `srun --pty bash` from `srun --pty python train.py`.
    """
    is_first = os.environ.get("SLURM_PROCID") == "0"
    return is_first and "SLURM_PTY_PORT" in os.environ and PROCESS_ID not in os.environ


def sign_of_others() -> str:
    """Returns why this process seems to be one of several, or an empty string."""
    numbers = given_numbers()
    if processes := numbers.get("num_processes"):
        return f"was started as one of {processes}" if processes > 1 else ""
    for name in PROCESS_ID, COORDINATOR, POD_INDEX, _PALS.rank:
        if os.environ.get(name):
            return f"belongs to a job, according to {name}"
    if name := _tpus.sign_of_pod():
        return f"runs on one of several hosts of TPUs, according to {name}"
    return ""


def _integer(name: str) -> int | None:
    """Returns an environment variable as an integer, or None if it is not set."""
    value = os.environ.get(name)
    try:
        return None if value is None else int(value)
    except ValueError:
        raise ValueError(f"{name} must be an integer, got {value!r}.") from None


def environment_of(
    addresses: list[str], processes: int, rank: int, devices: int, peers: bool = False
) -> dict[str, str]:
    """Returns the environment variables with which the launcher starts a process.

    `addresses` has one address per peer, or that of the coordinator.
    """
    if peers:
        job = {PEER: str(rank), PEERS: ",".join(addresses), FINISHED: ""}
        return environment_alone(rank, processes, devices) | job
    gpus = range(rank * devices, (rank + 1) * devices)
    return _with_cpu_devices(devices, needed_gpus=processes * devices) | {
        COORDINATOR: addresses[0],
        # The launcher's own environment may have another one.
        BIND: addresses[0],
        "JAX_LOCAL_DEVICE_IDS": ",".join(map(str, gpus)),
        NUM_PROCESSES: str(processes),
        PROCESS_ID: str(rank),
    }


def environment_alone(rank: int, jobs: int, devices: int) -> dict[str, str]:
    """Returns the environment variables of a process that is a JAX job of its own."""
    variables = _with_cpu_devices(devices, needed_gpus=devices)
    # The launcher may itself be one task of a cluster's job.
    alone = {NUM_PROCESSES: "1", PROCESS_ID: "0"}
    variables.pop(COORDINATOR, None)
    return variables | alone | _gpus.of_job(rank, jobs, devices)


def _with_cpu_devices(devices: int, needed_gpus: int) -> dict[str, str]:
    # Remove this flag, because it also sets a number of CPU devices.
    flags = os.environ.get("XLA_FLAGS", "").split()
    flags = [f for f in flags if "xla_force_host_platform_device_count" not in f]
    changes = {"XLA_FLAGS": " ".join(flags), "JAX_NUM_CPU_DEVICES": str(devices)}
    if _gpus.lack(needed_gpus):
        changes["JAX_PLATFORMS"] = "cpu"
    return {**os.environ, **changes}
