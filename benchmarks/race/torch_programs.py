"""The rivals of the race, which all use PyTorch: one process per machine."""

# pyright: reportMissingImports=false

import logging
import os
import socket
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks.race import task
from benchmarks.race.machine import Machine
from benchmarks.race.torch_model import Model, OuterMuon, optimizer_of, update

PORT = 29_783
PATIENCE = 5.0  # seconds for which the others wait for a machine that has died
LONGEST_WAIT = timedelta(seconds=600)


def ddp(machine: Machine) -> None:
    """Trains with DDP, which accumulates gradients; with a rank, it uses PowerSGD."""
    settings = machine.settings
    distributed.init_process_group(
        "gloo",
        f"tcp://{machine.addresses[0]}:{PORT}",
        LONGEST_WAIT,
        len(machine.addresses),
        machine.number,
    )
    model = Model(machine)
    optimizer = optimizer_of(model, settings)
    # The model fits into one bucket, so DDP could not send during the backward pass.
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=25)
    state, exchange = None, default_hooks.allreduce_hook
    if settings["rank"]:
        exchange = powerSGD_hook.powerSGD_hook
        state = powerSGD_hook.PowerSGDState(
            None, settings["rank"], start_powerSGD_iter=2
        )
    if settings["half"]:
        exchange = default_hooks.fp16_compress_wrapper(exchange)

    def paced_exchange(state, bucket):
        machine.pace()
        return exchange(state, bucket)

    wrapped.register_comm_hook(state, paced_exchange)
    count = settings["accumulate"]
    machine.wait_for_start()
    for step in range(0, settings["steps"], count):
        with wrapped.no_sync():
            for _ in range(count - 1):
                (wrapped(machine.batch()) / count).backward()
                machine.pace()
                machine.resume()
        (wrapped(machine.batch()) / count).backward()
        machine.resume()
        update(optimizer, machine.rate(step))
    machine.end(model.arrays())
    distributed.destroy_process_group()


def streaming_diloco(machine: Machine) -> None:
    """Trains with torchft. The first machine, which never dies, has the lighthouse."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    settings = machine.settings
    patience = PATIENCE * machine.slow_motion
    # A slow machine takes fewer steps between two exchanges, so that nobody waits.
    period, delay = (settings[x] // machine.slowness for x in ("period", "delay"))
    # A replica that returns gets the model from a host's name, which they would share.
    name = f"djx{machine.number}"
    socket.gethostname = lambda: name
    model = Model(machine)
    optimizer = optimizer_of(model, settings)
    optimizer.register_step_post_hook(lambda *_: machine.pace())  # before DiLoCo's
    lighthouse_address = f"{machine.addresses[0]}:{PORT}"
    lighthouse = machine.number == 0 and LighthouseServer(
        bind=lighthouse_address,
        min_replicas=len(machine.addresses) // 2 + 1,
        join_timeout_ms=60_000,  # as its command has it, so that a slow one counts
        quorum_tick_ms=10,
        heartbeat_timeout_ms=int(1000 * patience),
    )

    def load(state):
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    store = distributed.TCPStore(name, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=2 * patience)),
        load_state_dict=load,
        state_dict=lambda: {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
        },
        min_replica_size=1,
        use_async_quorum=False,
        init_sync=False,
        connect_timeout=LONGEST_WAIT,
        rank=0,
        world_size=1,
        store_addr=name,
        store_port=store.port,
        lighthouse_addr=f"http://{lighthouse_address}",
        replica_id=f"replica_{machine.number}",
        hostname=name,
    )
    fragments = _fragments(model, settings["fragments"])
    outer = [_outer_optimizer(model, fragment, settings) for fragment in fragments]
    diloco = DiLoCo(
        manager,
        fragments,
        optimizer,
        outer,
        period,
        use_bucketization=True,
        fragment_sync_delay=delay,
        fragment_update_alpha=settings["blend"],
    )
    stride = settings["period"] // len(fragments)
    if not machine.has_returned:
        _connect(manager, len(machine.addresses), fragments[0])
    machine.wait_for_start()
    with diloco:
        while (first := stride * manager.current_step()) < settings["steps"]:
            if settings["outer"] == "muon":
                [group] = outer[manager.current_step() % len(outer)].param_groups
                share = task.outer_rate_share(first + stride, settings)
                group["lr"] = settings["outer_rate"] * share
            for step in range(first, first + stride, machine.slowness):
                model(machine.batch()).backward()
                update(optimizer, machine.rate(step))
                machine.resume()
    machine.end(model.arrays())
    time.sleep(1)  # for the others' last commit
    manager.shutdown(wait=False)
    if lighthouse:
        lighthouse.shutdown()


def _outer_optimizer(
    model: Model, fragment: nn.Module, settings: dict[str, Any]
) -> torch.optim.Optimizer:
    if settings["outer"] == "muon":
        return OuterMuon(model, fragment, settings)
    return torch.optim.SGD(
        fragment.parameters(),
        settings["outer_rate"],
        settings["momentum"],
        nesterov=True,
    )


def _connect(manager: Any, machines: int, fragment: nn.Module) -> None:
    """Opens torchft's connections with an all-reduce of zeros, and commits no step."""
    deadline = time.monotonic() + LONGEST_WAIT.total_seconds()
    while time.monotonic() < deadline:
        manager.start_quorum(timeout=LONGEST_WAIT)
        if manager.num_participants() == machines:
            size = sum(x.numel() for x in fragment.parameters())
            manager.allreduce(torch.zeros(size)).wait()
            return
    raise TimeoutError("the other machines have not joined the quorum")


def _fragments(model: Model, count: int) -> list[nn.Module]:
    """Deals out the arrays of a model, the largest first."""
    arrays = sorted(model.parameters(), key=lambda x: -x.numel())
    return [nn.ParameterList(arrays[i::count]) for i in range(count)]


def gradient_mail(machine: Machine) -> None:
    """Trains with GradientMail. Without a common step, the rate follows the clock.

    A *syncer* is a ninth machine beside the bucket, which only merges the changes.
    """
    import gradientmail as gm

    logging.basicConfig(level=logging.INFO, format="%(relativeCreated)d %(message)s")
    settings = machine.settings
    role = "learner" if settings["syncer"] else "both"
    role = "syncer" if machine.number == task.MACHINES else role
    model = Model(machine)
    optimizer = optimizer_of(model, settings)
    alignments = {"overwrite": gm.Overwrite(), "blend": gm.Blend(0.5)}
    alignments |= {"carry": gm.Carry(), "adaptive": gm.Adaptive()}
    # It then sends updates in place of the model, and stores its state in fewer bits.
    compressed = {
        "commit_dtype": settings["dtype"],
        "residual_dtype": settings["dtype"],
    }
    compressed["momentum_dtype"] = "F8_E4M3"
    algorithm = gm.DiLoCo(
        sync_every=settings["period"],
        fragments=settings["fragments"],
        in_flight=min(2, settings["fragments"]),
        alignment=alignments[settings["alignment"]],
        quorum_size=settings["quorum"],
        follow=1,
        outer_lr=settings["outer_rate"],
        outer_momentum=settings["momentum"],
        merge={"rda": gm.Rda(), "mean": gm.WeightedMean()}[settings["merge"]],
        delta_dtype=settings["dtype"],
        **(compressed if settings["compress_all"] else {}),
    )
    mailbox = gm.S3Mailbox(
        "runs",
        "race",
        endpoint_url=os.environ["AWS_ENDPOINT"],
        region="us-east-1",
        request_checksums="when_required",
    )
    session = gm.Session(
        model,
        algorithm=algorithm,
        mailbox=mailbox,
        role=role,
        node_id=f"machine-{machine.number}",
        poll_interval=settings["poll"] * machine.slow_motion,
        compression="zstd" if settings["compress_all"] else "off",
        lease_every=PATIENCE * machine.slow_motion,
        lease_timeout=2 * PATIENCE * machine.slow_motion,
    )

    def train_step(step: int) -> int:
        model(machine.batch()).backward()
        update(optimizer, machine.rate(step))
        machine.pace()
        return task.BATCH * task.CONTEXT

    def steps() -> Iterator[int]:
        while (step := int(machine.seconds() / task.STEP_SECONDS)) < settings["steps"]:
            yield step
            machine.resume()

    session.join()
    machine.wait_for_start()
    session.run(train_step, steps())
    machine.end(model.arrays())


PROGRAMS = {"DDP": ddp, "torchft": streaming_diloco, "GradientMail": gradient_mail}

if __name__ == "__main__":
    torch.set_num_threads(1)
    this_machine = Machine()
    PROGRAMS[this_machine.program](this_machine)
