"""Prints the report."""

import importlib.metadata
import os
import platform
import time

import jax

from decentral_jax._core.version import __version__
from decentral_jax._hardware import results, speed
from decentral_jax.processes import initialize
from decentral_jax.workers import Workers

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
    _say(f"\n{n} workers, relative difference from one CPU device:")
    failed = []
    for name, sizes, make in results.families(n):
        try:
            found = results.difference(make(), sizes)
            is_right, outcome = found <= results.TOLERANCE, f"{found:.0e}"
        except Exception as error:  # The report is wanted most if something fails.
            is_right, outcome = False, f"{type(error).__name__}: {error}"
        _say(f"  {name:<18} {'ok' if is_right else 'FAILED':<7} {outcome}")
        failed += [] if is_right else [name]
    _say("\n" + "\n".join(speed.report(Workers())))
    verdict = f"FAILED: {', '.join(failed)}" if failed else "all results are right"
    _say(f"\n{verdict}, after {time.monotonic() - start:.0f} seconds")
    return int(bool(failed))
