"""The options of XLA that steps get by default."""

import concurrent.futures
import functools
import os
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

EARLY_START = "xla_gpu_experimental_collective_start_as_early_as_possible"
# By default, a GPU has one collective under way, and a TPU five permutes. A GPU also
# starts a collective only as early as a fast network needs, and JAX 0.10 has no option
# against that. Only the schedule changes: a GPU runs its collectives on one stream.
MANY_MESSAGES = {
    "gpu": {
        "xla_gpu_experimental_parallel_collective_overlap_limit": 64,
        EARLY_START: True,
    },
    "tpu": {"xla_max_concurrent_async_collective_permutes": 64},
}


def for_every_step(mesh: Mesh, has_inner_axes: bool) -> dict[str, Any]:
    """Returns the options that let many messages travel at once."""
    platform = mesh.devices.flat[0].platform
    # With these options, XLA could gather all layers of a split model at once.
    if platform == "gpu" and has_inner_axes:
        return {}
    flags = os.environ.get("XLA_FLAGS", "") if platform == "gpu" else ""
    options = known(MANY_MESSAGES, mesh)
    return {name: value for name, value in options.items() if name not in flags}


def known(by_platform: dict[str, dict[str, Any]], mesh: Mesh) -> dict[str, Any]:
    """Returns the options for a mesh, without those that its compiler has dropped."""
    devices = list(mesh.devices.flat)
    options = by_platform.get(devices[0].platform, {})
    if not options:
        return {}
    device = (mesh.local_devices or devices)[0]
    return {name: x for name, x in options.items() if _accepts(device, name, x)}


def starts_early() -> bool:
    """Returns whether this version of XLA can start a GPU's messages at once."""
    return _accepts(jax.local_devices()[0], EARLY_START, True)


@functools.cache
def _accepts(device: Any, name: str, value: Any) -> bool:
    """Tries an option on a tiny program, because XLA does not list its options."""

    def compile_identity() -> None:
        sharding = NamedSharding(Mesh(np.array([device]), "one"), PartitionSpec())
        scalar = jax.ShapeDtypeStruct((), np.int32, sharding=sharding)
        jax.jit(lambda x: x).lower(scalar).compile({name: value})

    # Another thread is outside the caller's mesh, and outside what JAX is tracing.
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        error = thread.submit(compile_identity).exception()
    return error is None or name not in str(error)
