"""Describes TPUs that this machine does not have, by libtpu, the extra `tpu`."""

import importlib.metadata
import os
from collections.abc import Sequence
from typing import Any

from jax.experimental import topologies

import decentral_jax as dj
from benchmarks.compiled.schedule import CHIPS, Chip
from experiments.errors import UsageError

# libtpu otherwise looks for a TPU, and allows only one process at a time.
ENVIRONMENT = {
    "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
    "TPU_ACCELERATOR_TYPE": "v5litepod-8",
    "TPU_SKIP_MDS_QUERY": "1",
    "TPU_WORKER_HOSTNAMES": "localhost",
    "TPU_WORKER_ID": "0",
}

# XLA's option for the share of the chip's memory, in percent, up to which it runs
# transfers beside computation. Beyond it, XLA chooses the order that needs less memory.
MEMORY_LIMIT = "xla_tpu_scheduler_percent_shared_memory_limit"


def devices(name: str, num_slices: int = 1) -> Sequence[Any]:
    """Returns descriptions of the devices of TPU slices, such as "v5e:2x4"."""
    os.environ.update(ENVIRONMENT)
    try:
        topology = topologies.get_topology_desc(
            platform="tpu", topology_name=name, num_slices=num_slices
        )
    except (ImportError, RuntimeError) as error:
        raise UsageError(
            f"cannot describe {name}: install libtpu, the extra tpu ({error})"
        ) from error
    return topology.devices


def libtpu_version() -> str:
    """Returns a sentence that names the compiler whose estimates a table shows."""
    return f"Compiled by libtpu {importlib.metadata.version('libtpu')}."


def chip_of(workers: dj.Workers) -> Chip:
    """Returns the speeds and the memory of the workers' chips."""
    kind = next(iter(workers.sharding.device_set)).device_kind
    return CHIPS["v5e" if "lite" in kind else "v5p"]
