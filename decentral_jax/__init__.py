"""Decentralized and communication-efficient optimization for JAX.

Write the training step for one worker, name the axis, run it under any map.
On a slow network, keep the optimizer that you have tuned on one machine, divide its
weight decay by the number of workers, and send up to 200 times fewer bytes:

>>> import decentral_jax as dj, optax
>>> schedule = optax.linear_schedule(0.006, 0.0, 1050)  # our race also had a warm-up
>>> adamw = optax.adamw(schedule, weight_decay=0.1 / 8)
>>> tx = dj.send_less(adamw, ratio=200, num_steps=1050, outer="flat")

Seconds to the same loss, for a small language model on eight emulated machines with a
round trip of 60 ms. Those of DDP and `send_less` are counted, from padded steps and
measured exchanges. All are means of three seeds; our programs have twice the rate of
one machine. On the README's narrow link, where bytes count, sites tie with torchft.

    one machine        ############################################# 535
    one machine, Muon  ########################### 326
    DDP                ####################################### 468
    torchft            ################## 218
    GradientMail       #################### 239
    send_less          ######### 113
    sites              ########## 117

No rival had Muon: with Muon on both sides, we estimate that torchft's algorithm is a
little faster than ours on the narrow link. With our weight decay, one machine needs an
estimated 490 seconds, not 535.

Most programs need only these calls:

- `dj.send_less` wraps an optax optimizer for one job on a slow network.
- `dj.Workers` runs the step on all workers: on one device, on many, or, after
  `dj.initialize`, on several machines.
- `dj.sites.Site` lets independent jobs train one model through a bucket or a folder.
- `dj.planning.plan` predicts which of these is soonest on your network.
- `dj.data.Loader` and `dj.checkpoints.Checkpoints` feed and save a run.

The library also has the algorithms of five papers: DeTAG (`dj.detag`), detached error
feedback (`dj.detached_sgd`), D-GraB (`dj.d_grab`), APAM (`dj.apam`), and Multi-Level
Local SGD (`dj.mll_sgd`).

`help` on any of them shows an example. `dj.algorithms` has all other algorithms,
`dj.transforms` their parts, and `python -m decentral_jax` lists the commands.
"""

import importlib
from typing import Any

from decentral_jax import algorithms, compression, topology, traces, transforms
from decentral_jax._core.moved import keep_old_paths
from decentral_jax._core.version import __version__ as __version__
from decentral_jax._core.wording import fail
from decentral_jax.algorithms import *
from decentral_jax.communication import (
    Collective,
    CommunicationCost,
    communication_cost,
)
from decentral_jax.evaluation import consensus_distance, eval_params
from decentral_jax.faults import (
    ZeroNonfiniteState,
    sample_active,
    zero_nonfinite_updates,
)
from decentral_jax.mixing import (
    accelerated_mix,
    average,
    average_by_factors,
    mix,
    worker_index,
)
from decentral_jax.processes import initialize
from decentral_jax.traffic import CommunicationCosts, communication_costs
from decentral_jax.transforms import *
from decentral_jax.workers import Workers

__all__ = [
    "Collective",
    "CommunicationCost",
    "CommunicationCosts",
    "Workers",
    "ZeroNonfiniteState",
    "accelerated_mix",
    "algorithms",
    "average",
    "average_by_factors",
    "communication_cost",
    "communication_costs",
    "compression",
    "consensus_distance",
    "eval_params",
    "initialize",
    "mix",
    "sample_active",
    "topology",
    "traces",
    "transforms",
    "worker_index",
    "zero_nonfinite_updates",
]
__all__ += algorithms.__all__
__all__ += transforms.__all__

keep_old_paths()

# Modules that many programs do not need, imported at their first use.
_LATER = (
    "checkpoints",
    "data",
    "engine",
    "metrics",
    "peers",
    "planning",
    "sites",
    "testing",
)


def __dir__() -> list[str]:
    """Returns the public names, which `dir` and completion show."""
    return sorted([*__all__, *_LATER, "__version__"])


def __getattr__(name: str) -> Any:
    """Imports a module at its first use, or suggests names for an unknown name."""
    if name in _LATER:
        return importlib.import_module(f"decentral_jax.{name}")
    within = (
        f"{module}.{inner}"
        for module in ("compression", "topology", "traces")
        for inner in globals()[module].__all__
    )
    fail(__name__, name, [*__all__, *_LATER, *within])
