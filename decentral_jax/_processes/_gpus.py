"""How processes on one machine divide its NVIDIA GPUs, before they start JAX."""

import ctypes
import os
import shutil
import subprocess
from pathlib import Path

VISIBLE = "CUDA_VISIBLE_DEVICES"
DEVICE_FILES = Path("/dev")
WSL_PROGRAM = "/usr/lib/wsl/lib/nvidia-smi"
CUDA_LIBRARY = "libcuda.so.1"
USUAL_SHARE = 0.75  # of a GPU's memory, which JAX takes by default


def visible() -> list[str]:
    """Returns the GPUs that JAX would use, as `CUDA_VISIBLE_DEVICES` names them."""
    if os.environ.get("JAX_PLATFORMS", "").strip() == "cpu":
        return []
    if VISIBLE in os.environ:
        names = [name.strip() for name in os.environ[VISIBLE].split(",")]
        return [name for name in names if name and not name.startswith("-")]
    # A container numbers its GPUs from 0, whatever their files are called.
    count = len([*DEVICE_FILES.glob("nvidia[0-9]*")])
    if not count and (DEVICE_FILES / "dxg").exists():
        count = _count_under_wsl()
    return [str(k) for k in range(count)]


def _count_under_wsl() -> int:
    """Asks NVIDIA's driver, since WSL2 has one file for the GPUs of all vendors."""
    command = [shutil.which("nvidia-smi") or WSL_PROGRAM, "--list-gpus"]
    try:
        listed = subprocess.run(command, capture_output=True, check=True, timeout=30)
    except subprocess.TimeoutExpired:
        return 1  # The driver is there, but slow.
    except (OSError, subprocess.CalledProcessError):
        return int(_has_cuda())  # A container may have the driver without its program.
    return sum(line.startswith(b"GPU ") for line in listed.stdout.splitlines())


def _has_cuda() -> bool:
    try:
        ctypes.CDLL(CUDA_LIBRARY)
    except OSError:
        return False
    return True


def lack(needed: int) -> bool:
    """Returns whether there are GPUs, but fewer than needed."""
    return 0 < len(visible()) < needed


def of_job(rank: int, jobs: int, devices: int) -> dict[str, str]:
    """Returns the variables for one of several JAX jobs, which may share GPUs."""
    gpus = visible()
    if len(gpus) < devices:
        return {}
    groups = len(gpus) // devices
    first = rank % groups * devices
    sharing = len(range(rank % groups, jobs, groups))
    own = {VISIBLE: ",".join(gpus[first : first + devices])}
    return own | (memory_share(1 / sharing) if sharing > 1 else {})


def memory_share(share: float) -> dict[str, str]:
    """Returns the variables for a share of a GPU, unless the user has set them."""
    variables = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
    # JAX refuses both names of this variable together.
    if "XLA_CLIENT_MEM_FRACTION" not in os.environ:
        variables["XLA_PYTHON_CLIENT_MEM_FRACTION"] = f"{share * USUAL_SHARE:.3g}"
    return {name: x for name, x in variables.items() if name not in os.environ}
