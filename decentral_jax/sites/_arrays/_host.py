"""Sites compute in float32 on the CPU, and need no memory on their accelerators."""

import contextlib
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

FLOAT = np.dtype("<f4")


def cpu() -> Any:
    """Returns the device on which sites compute."""
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError as error:
        platforms = jax.config.values["jax_platforms"]
        if platforms and "cpu" not in platforms.split(","):
            raise RuntimeError(
                "sites compress on the CPU, which JAX may not use here: add it to "
                f"JAX_PLATFORMS, as in JAX_PLATFORMS={platforms},cpu."
            ) from error
        raise RuntimeError(
            "sites compress on the CPU, but JAX starts all of its platforms together, "
            "and one has failed, perhaps because another process uses the accelerator. "
            "If this program needs no accelerator, start it with JAX_PLATFORMS=cpu. "
            f"JAX says: {error}"
        ) from error


@contextlib.contextmanager
def on_host() -> Iterator[None]:
    """Computes on the CPU, whatever mesh, transfer guard, or precision is set."""
    with (
        jax.set_mesh(None),
        jax.default_device(cpu()),
        jax.transfer_guard("allow"),
        jax.default_matmul_precision("highest"),
    ):
        yield
