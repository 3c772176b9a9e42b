"""PyTorch's DDP with its hooks, Decent-DP, and torchft's DiLoCo, by name.

`PROGRAMS[name](model, make, address, period, delay)` wraps a model, and an optimizer
that `make` constructs from parameters. It returns the function to call with a batch,
and the optimizer to step, or None if the backward pass also takes the step. Only DiLoCo
uses the other arguments: the address of this host, the number of steps per exchange,
and of steps during which an exchange may continue.
"""

import contextlib
import itertools
import os
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch  # pyright: ignore[reportMissingImports]
from torch import distributed, nn  # pyright: ignore[reportMissingImports]
from torch.distributed.algorithms.ddp_comm_hooks import (  # pyright: ignore[reportMissingImports]
    default_hooks,
    powerSGD_hook,
)

from benchmarks.support.answers import RANK, SIZE

# Each run of torchft in a process has a lighthouse at the next port.
PORTS = itertools.count(29_783)
_servers = contextlib.ExitStack()  # of the last run


def _ddp(model: nn.Module, make: Callable, *_, hook: Callable = lambda: None) -> tuple:
    # With several buckets, the callbacks of PowerSGD wait for each other forever.
    net = nn.parallel.DistributedDataParallel(
        model,
        gradient_as_bucket_view=True,
        bucket_cap_mb=25 if hook == _powersgd else None,
    )
    if found := hook():
        net.register_comm_hook(*found)
    return net, make(model.parameters())


def _powersgd() -> tuple:
    state = powerSGD_hook.PowerSGDState(
        None, matrix_approximation_rank=4, start_powerSGD_iter=2
    )
    return state, powerSGD_hook.powerSGD_hook


def _decent_dp(model: nn.Module, make: Callable, *_) -> tuple:
    from decent_dp.ddp import (  # pyright: ignore[reportMissingImports]
        DecentralizedDataParallel,
    )

    net = DecentralizedDataParallel(
        model,
        optim_fn=lambda named: make([parameter for _, parameter in named]),
        topology="one-peer-exp",
    )
    return net, None


def _diloco(model: Any, make: Callable, address: str, period: int, delay: int) -> tuple:
    from torchft import (  # pyright: ignore[reportMissingImports]
        Manager,
        ProcessGroupGloo,
    )
    from torchft.coordination import (  # pyright: ignore[reportMissingImports]
        LighthouseServer,
    )
    from torchft.local_sgd import DiLoCo  # pyright: ignore[reportMissingImports]

    _servers.close()
    distributed.barrier()
    port = next(PORTS)
    if RANK == 0:
        model.lighthouse = LighthouseServer(bind=f"0.0.0.0:{port}", min_replicas=SIZE)
    # Each replica has a store of its own.
    model.store = distributed.TCPStore(
        "0.0.0.0", 0, is_master=True, wait_for_workers=False
    )
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=600)),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=SIZE,
        use_async_quorum=False,
        init_sync=False,
        timeout=timedelta(seconds=600),
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=model.store.port,
        lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port}",
        replica_id=f"replica_{RANK}",
        hostname=address,
    )
    _servers.callback(manager.shutdown)
    optimizer = make(model.parameters())
    model.diloco = DiLoCo(
        manager,
        [model],
        optimizer,
        torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.6, nesterov=True),
        sync_every=period,
        fragment_sync_delay=delay,
        use_bucketization=True,
    ).__enter__()
    return model, optimizer


PROGRAMS: dict[str, Callable[..., tuple]] = {
    "PyTorch DDP": _ddp,
    "DDP, fp16": partial(_ddp, hook=lambda: (None, default_hooks.fp16_compress_hook)),
    "DDP, PowerSGD": partial(_ddp, hook=_powersgd),
    "Decent-DP": _decent_dp,
    "torchft DiLoCo": _diloco,
}
