"""Prints the report."""

import importlib.metadata
import os
import platform
import time

import jax

from decentral_jax._core.version import __version__
from decentral_jax._core.wording import counted
from decentral_jax._hardware import results, speed
from decentral_jax._processes import initialize
from decentral_jax._workers import Workers

PACKAGES = "jax", "jaxlib", "libtpu", "optax", "flax", "orbax-checkpoint"
VARIABLES = "JAX_PLATFORMS", "XLA_FLAGS", "CUDA_VISIBLE_DEVICES", "LIBTPU_INIT_ARGS"


def _say(line: str) -> None:
    if jax.process_index() == 0:
        print(line, flush=True)


def _describe() -> None:
    installed = {x.name: x.version for x in importlib.metadata.distributions()}
    names = [x for x in sorted(installed) if x in PACKAGES or x.startswith("jax-")]
    _say(f"decentral_jax {__version__}, Python {platform.python_version()}")
    _say(platform.platform())
    _say(", ".join(f"{name} {installed[name]}" for name in names))
    for name in filter(os.environ.get, VARIABLES):
        _say(f"{name}={os.environ[name]}")
    kinds = ", ".join(sorted({device.device_kind for device in jax.devices()}))
    _say(f"devices: {jax.device_count()} ({kinds}), processes: {jax.process_count()}")


def _verdict(failed: list[str], seconds: float) -> str:
    after = f"after {seconds:.0f} seconds"
    if failed:
        return f"FAILED: {', '.join(failed)}, {after}"
    if _has_only_the_reference():
        return (
            f"all algorithms ran, {after}, but NOTHING WAS COMPARED: JAX has only the "
            "CPU device that serves as the reference.\nIf this machine has GPUs or "
            "TPUs, install JAX for them, and check JAX_PLATFORMS. To check exchanges "
            "between CPU devices, run:\n"
            "python -m decentral_jax.launch --processes 2 -m decentral_jax check"
        )
    devices = counted(jax.device_count(), f"{jax.default_backend().upper()} device")
    return f"all results are right on {devices}, {after}"


def _has_only_the_reference() -> bool:
    return jax.device_count() == 1 and jax.default_backend() == "cpu"


def check() -> int:
    """Runs all checks, and returns the exit code: 1 if any result is wrong."""
    start = time.monotonic()
    initialize()
    _describe()
    try:
        jax.local_devices(backend="cpu")
    except RuntimeError:
        _say("the check compares with a CPU: add it, as in JAX_PLATFORMS=cuda,cpu")
        return 1
    # At least two hubs of two workers, and equally many workers on each device.
    devices = jax.device_count()
    n = next(k for k in range(devices, 5 * devices, devices) if k >= 4 and k % 2 == 0)
    compares = not _has_only_the_reference()
    _say(f"\n{n} workers{', relative difference from one CPU device' * compares}:")
    failed = []
    for name, difference in results.comparisons(n):
        try:
            with jax.numpy_dtype_promotion("standard"):  # which optax's Adam needs
                found = difference()
            is_right, outcome = found <= results.TOLERANCE, f"{found:.0e}"
        except Exception as error:  # The report is wanted most if something fails.
            is_right, outcome = False, f"{type(error).__name__}: {error}"
        line = f"{'ok' if is_right else 'FAILED':<7} {outcome}"
        _say(f"  {name:<18} {'ran' if is_right and not compares else line}")
        failed += [] if is_right else [name]
    _say("\n" + "\n".join(speed.report(Workers())))
    _say("\n" + _verdict(failed, time.monotonic() - start))
    return int(bool(failed))
