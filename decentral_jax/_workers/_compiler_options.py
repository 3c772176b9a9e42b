"""The options of XLA that steps get by default."""

import concurrent.futures
import functools
import os
import re
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

EARLY_START = "xla_gpu_experimental_collective_start_as_early_as_possible"
# By default, a GPU has one collective under way, and a TPU five permutes. A GPU also
# starts a collective only as early as a fast network needs, and JAX 0.10 has no option
# against that.
MANY_MESSAGES = {
    "gpu": {
        "xla_gpu_experimental_parallel_collective_overlap_limit": 64,
        EARLY_START: True,
    },
    "tpu": {"xla_max_concurrent_async_collective_permutes": 64},
}
# This pass moves collectives that hide nothing to a GPU's compute stream. There they
# can overtake those on its communication stream, and NCCL can deadlock.
SECOND_STREAM = "gpu-convert-async-collectives-to-sync"
DISABLED_PASSES = "xla_disable_hlo_passes"


def for_every_step(mesh: Mesh, has_inner_axes: bool) -> dict[str, Any]:
    """Returns the options that let many messages travel at once, in a fixed order."""
    if mesh.devices.flat[0].platform != "gpu":
        return known(MANY_MESSAGES, mesh)
    flags = _users_flags()
    # An option replaces the flag of its name, so it repeats the passes that the user
    # has disabled there, or through JAX.
    passes = re.findall(rf"--{DISABLED_PASSES}=[\"']?([^\s\"']+)", flags)
    if not jax.config.values.get("jax_compiler_enable_remat_pass", True):
        passes.append("rematerialization")
    disabled = {DISABLED_PASSES: ",".join([*passes, SECOND_STREAM])}
    one_stream = known({"gpu": disabled}, mesh)
    # With many messages, XLA could gather all layers of a split model at once.
    if has_inner_axes or not one_stream:
        return one_stream
    many = known(MANY_MESSAGES, mesh)
    return {name: x for name, x in many.items() if name not in flags} | one_stream


def _users_flags() -> str:
    """Returns the flags in `XLA_FLAGS`, or in the file that it names."""
    text = os.environ.get("XLA_FLAGS", "")
    # This is XLA's own rule. It has read the file already, or ended the process.
    if text.strip() and not text.lstrip().startswith("-"):
        return Path(text).read_text("utf-8", errors="replace")
    return text


def known(by_platform: dict[str, dict[str, Any]], mesh: Mesh) -> dict[str, Any]:
    """Returns the options for a mesh, without those that its compiler has dropped."""
    devices = list(mesh.devices.flat)
    options = by_platform.get(devices[0].platform, {})
    if not options:
        return {}
    device = (mesh.local_devices or devices)[0]
    return {name: x for name, x in options.items() if _accepts(device, name, x)}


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
