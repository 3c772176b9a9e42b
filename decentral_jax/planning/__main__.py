"""Tests the network between machines, and says which algorithm suits it.

Start `python -m decentral_jax.planning host0 host1` on both host0 and host1. If they
cannot connect, the command names the cause, such as a closed port. Otherwise, it runs
an all-reduce, measures the links, and prints how to start training. If you name no
machines, it tests two local processes, or the processes of the job that it runs in.

`--step train:step` times a function of your own, `step()` in `train.py`, which takes a
training step on one machine and returns the parameters. With it, or with `--parameters`
and `--compute`, the command predicts the time to the same loss, and names one call.
"""

import argparse
import importlib
import os
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import optax

from decentral_jax import launch
from decentral_jax._collectives.mixing import average
from decentral_jax._core.pipes import quiet_if_output_closes
from decentral_jax._core.version import __version__
from decentral_jax._core.wording import counted
from decentral_jax._processes import initialize
from decentral_jax._processes._environment import (
    COORDINATOR,
    NUM_PROCESSES,
    PROCESS_ID,
    address,
    found_options,
    given_numbers,
)
from decentral_jax._workers import Workers
from decentral_jax.planning import measure, plan
from decentral_jax.planning._reach import PROBLEMS, Machine, Meeting, own_number

# Seconds in which JAX's first all-reduce must end.
FIRST_EXCHANGE = 25.0
# Bytes of the messages that measure bandwidth: 0.1 seconds at 10 Mbit/s.
SIZE = 125_000
# A link is slow if it has less than this share of the median bandwidth.
SLOW = 0.5


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    given = sys.argv[1:] if arguments is None else list(arguments)
    options = _parser().parse_args(given)
    names = options.machines
    if len(names) < 2:
        if not found_options(given_numbers()):
            _say("one machine: testing two processes on its loopback interface")
            command = [sys.executable, "-m", "decentral_jax.planning", *given]
            return launch.run(command, 2)
        initialize()
        _advise(options, [f"process {i}" for i in range(jax.process_count())])
        return 0
    machines = [Machine(name) for name in names]
    number = own_number(machines) if options.number is None else options.number
    if number not in range(len(names)):
        _say(f"--number must be from 0 to {len(names) - 1}, got {number}")
        return 1
    if number == 0 and not machines[0].ip:
        # The first machine must know its own address, which is that of the coordinator.
        _say(f"{machines[0].name} {PROBLEMS['unknown']}")
        return 1
    versions = {"jax": jax.__version__, "decentral_jax": __version__}
    with Meeting(machines, number, versions) as meeting:
        _say(f"looking for {counted(len(names) - 1, 'other machine')}")
        if not meeting.wait(options.wait, _say):
            return 1
        _say("all machines reach each other")
        initialize(
            FIRST_EXCHANGE,
            coordinator_address=meeting.coordinator,
            num_processes=len(names),
            process_id=number,
        )
        _advise(options, names)
    first = address(machines[0].host, machines[0].port)
    _say(
        f"start training here by\n{COORDINATOR}={first} {NUM_PROCESSES}={len(names)} "
        f"{PROCESS_ID}={number} python train.py"
    )
    return 0


def _parser() -> argparse.ArgumentParser:
    about, _, details = (__doc__ or "").partition("\n\n")
    parser = argparse.ArgumentParser(
        prog="python -m decentral_jax.planning", description=about, epilog=details
    )
    parser.add_argument(
        "machines",
        nargs="*",
        metavar="machine",
        help="name or address of each machine, also with a port, such as 10.0.0.1:7000",
    )
    parser.add_argument("--number", type=int, help="place of this machine in the list")
    parser.add_argument(
        "--wait", type=float, default=60.0, help="seconds to look for the others"
    )
    parser.add_argument("--step", metavar="MODULE:FUNCTION", help="your training step")
    parser.add_argument("--parameters", type=float, help="number of parameters")
    parser.add_argument("--compute", type=float, help="seconds per step on one machine")
    parser.add_argument("--steps", type=int, help="number of steps of the whole run")
    parser.add_argument(
        "--different-data",
        action="store_true",
        help="each machine has its own kind of data, such as its own users",
    )
    return parser


def _say(text: str) -> None:
    print(text, flush=True)


def _advise(options: argparse.Namespace, names: Sequence[str]) -> None:
    """Measures the network, and prints the plan for it in process 0."""
    n = jax.process_count()
    devices = [
        next(device for device in jax.devices() if device.process_index == i)
        for i in range(n)
    ]
    workers = Workers(n, devices=devices)
    late = threading.Timer(FIRST_EXCHANGE, _end_late)
    late.daemon = True
    late.start()
    jax.block_until_ready(workers.spmd(average)(workers.shard(np.ones(n, np.float32))))
    late.cancel()
    network = measure(workers, size=SIZE, repeats=2)
    seconds, params = options.compute, None
    if options.parameters:
        params = jax.ShapeDtypeStruct((int(options.parameters),), np.float32)
    if options.step:
        seconds, params = _timed(options.step)
        own = workers.shard(np.full(n, seconds, np.float32))
        seconds = float(workers.gather(own).max())
    if jax.process_index():
        return
    _say(_described(network, names))
    if params is None or seconds is None:
        _say(
            "for the time of each algorithm, pass --step, or --parameters and "
            "--compute, on all machines"
        )
        return
    found = plan(
        params,
        network,
        compute=seconds,
        num_steps=options.steps,
        different_data=options.different_data,
        optimizer=optax.adamw(1e-3),
    )
    _say(f"with AdamW, to the final loss of an all-reduce:\n{found}")


def _end_late() -> None:
    _say(
        "JAX's first all-reduce does not end: it may use another interface. On GPUs, "
        "set NCCL_SOCKET_IFNAME to the one between the machines; see `ip route`"
    )
    os._exit(1)


def _timed(name: str) -> tuple[float, Any]:
    """Returns the median seconds of the user's step, and the parameters."""
    module, _, function = name.partition(":")
    step = getattr(importlib.import_module(module), function)
    params = jax.block_until_ready(step())  # compiles
    times = []
    for _ in range(5):
        start = time.perf_counter()
        jax.block_until_ready(step())
        times.append(time.perf_counter() - start)
    return float(np.median(times)), params


def _described(network: Any, names: Sequence[str]) -> str:
    """Returns the bandwidth between the machines, and names slow links."""
    n = network.num_workers
    between = np.triu_indices(n, 1)
    speeds, delay = 8e-6 * network.bandwidth, 1e3 * np.median(network.latency[between])
    least, median, most = np.quantile(speeds[between], [0, 0.5, 1])
    lines = [f"links: {_rounded(least)} to {_rounded(most)}, {delay:.2g} ms"]
    pairs = zip(*np.nonzero(np.triu(speeds < SLOW * median, 1)), strict=True)
    slow = {(int(i), int(j)): float(speeds[i, j]) for i, j in pairs}
    for i, name in enumerate(names):
        own = [pair for pair in slow if i in pair]
        if n > 2 and len(own) == n - 1:
            lines.append(f"all links of {name} are slow: {_rounded(slow[own[0]])}")
            slow = {pair: speed for pair, speed in slow.items() if pair not in own}
    lines += [
        f"the link between {names[i]} and {names[j]} is slow: {_rounded(speed)}"
        for (i, j), speed in slow.items()
    ]
    return "\n".join(lines)


def _rounded(speed: float) -> str:
    """Returns a bandwidth in Mbit/s with three digits."""
    return f"{float(f'{speed:.3g}'):g} Mbit/s"


if __name__ == "__main__":
    with quiet_if_output_closes():
        sys.exit(main())
