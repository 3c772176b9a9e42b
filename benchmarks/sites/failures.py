"""Runs of real sites under failures: do all of them end, and with one model?

`python -m benchmarks.sites.failures --store seaweedfs` makes 30 runs of three
processes. Each run meets all of these failures in a random order, and must commit
further rounds after each one:

- a site is killed and started again, or stopped for longer than the grace time;
- all sites are killed;
- the disk of the store, a tmpfs, is full; SeaweedFS is restarted afterward;
- SeaweedFS is killed and started again, or the folder is read-only for a while;
- a site's connections to SeaweedFS stall, and are then cut. A folder has no such thing:
  there, a site that cannot reach it is one that has stopped.

Several runs share one store at a time, and its failures. The sites minimize a noisy
quadratic. A run passes if they exit with the same bits, near the optimum.

Needs root; with --store seaweedfs also SeaweedFS, socat, and openssl.
"""

import contextlib
import hashlib
import logging
import multiprocessing
import os
import random
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

import decentral_jax as dj
from benchmarks.sites.bucket import Bucket
from decentral_jax.sites._arrays import _fragments
from experiments.errors import UsageError
from experiments.support import command
from experiments.support.tables import print_table

SITES = 3
GRACE = 2.0
STEP_SECONDS = 0.05
# Gives rounds of about a second. Without a cap, dozens of sites would fill the cores.
BYTES_PER_HOUR = 5e6
OUTAGE = 2 * GRACE  # seconds of a failure
LONGEST_WAIT = 240.0  # seconds without progress, after which a run hangs
# Rounds after the last failure. On a busy machine, a restarted site takes hundreds of
# steps while its first exchange compiles, and the model then overshoots. Exchanges undo
# that, and steps do not.
RECOVERY_ROUNDS = 20
NO_END = 2**30  # the last step of a run while failures are still to come

# Sites are forked from a process that has imported JAX, which saves most of the time.
CONTEXT = multiprocessing.get_context("forkserver")


def train(
    address: str,
    period: int | None,
    variables: dict[str, str],
    counters: Any,
    result: Path,
) -> None:
    """Runs a site. `counters` are the last step, and its present step and round."""
    os.environ.update(variables)
    logging.basicConfig(filename=result.with_suffix(".log"))
    _fragments.UNMERGED_BYTES = 0  # so that sites merge, as those of a large model do
    first = np.random.default_rng().normal(size=2000).astype("float32")
    pace: Any = {"period": period} if period else {"bytes_per_hour": BYTES_PER_HOUR}
    options: Any = {"outer": "adaptive", "grace": GRACE, "poll": 0.3}
    with dj.sites.Site(first, address, **options, **pace) as site:
        params = site.params
        rng = np.random.default_rng(site.seed)
        while site.step < counters[0]:
            time.sleep(STEP_SECONDS)
            gradient = np.asarray(params) - 1 + 0.1 * rng.standard_normal(2000, "f")
            params = site.sync(np.asarray(params) - 0.03 * gradient)
            counters[1:] = site.step, site.round
        params = np.asarray(site.finish(params))
    is_near = np.abs(params - 1).mean() < 0.1  # it began about 1 away
    result.write_text(hashlib.sha256(params).hexdigest() if is_near else "far")


class Relay:
    """Forwards connections on loopback to a port, unless they are to stall."""

    def __init__(self, port: int):
        self._target = "127.0.0.1", port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._sockets: set[socket.socket] = set()
        self.is_stalled = False
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with self._listener, contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=[near], daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        with near, contextlib.suppress(OSError), socket.socket() as far:
            far.connect(self._target)
            self._sockets.add(near)
            back = threading.Thread(target=self._copy, args=[far, near], daemon=True)
            back.start()
            self._copy(near, far)
            back.join()
        self._sockets.discard(near)

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while content := source.recv(65_536):
                if not self.is_stalled:
                    target.sendall(content)
        _cut(target)

    def mend(self) -> None:
        """Cuts the connections that have stalled, and lets new ones through."""
        for near in list(self._sockets):
            _cut(near)
        self.is_stalled = False

    def close(self) -> None:
        """Ends all connections."""
        _cut(self._listener)
        self.mend()


def _cut(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class Machine:
    """Where a site runs, and runs again."""

    def __init__(
        self, address: str, period: int | None, bucket: Bucket | None, result: Path
    ):
        self.result = result
        self.counters = CONTEXT.RawArray("i", [NO_END, 0, 0])
        self.relay = bucket and Relay(bucket.port)
        variables = {}
        if bucket and self.relay:
            endpoint = f"https://127.0.0.1:{self.relay.port}"
            variables = bucket.variables() | {"AWS_ENDPOINT": endpoint}
        self._arguments = address, period, variables, self.counters, result
        self.start()

    def start(self) -> None:
        """Starts the site."""
        self.process = CONTEXT.Process(target=train, args=self._arguments)
        self.process.start()

    def kill(self) -> None:
        """Ends the site without warning."""
        self.process.kill()
        self.process.join()

    def send(self, number: int) -> None:
        """Sends a signal to the site."""
        assert self.process.pid
        os.kill(self.process.pid, number)

    def close(self) -> None:
        """Ends all that runs here."""
        self.kill()
        if self.relay:
            self.relay.close()


@contextlib.contextmanager
def killed(machines: list[Machine]) -> Iterator[None]:
    """Kills sites, and starts them again."""
    for machine in machines:
        machine.kill()
    yield
    for machine in machines:
        machine.start()


@contextlib.contextmanager
def stopped(machines: list[Machine]) -> Iterator[None]:
    """Suspends sites."""
    for machine in machines:
        machine.send(signal.SIGSTOP)
    yield
    for machine in machines:
        machine.send(signal.SIGCONT)


@contextlib.contextmanager
def partitioned(machines: list[Machine]) -> Iterator[None]:
    """Drops all that sites and their store say to each other."""
    relays = [machine.relay for machine in machines if machine.relay]
    for relay in relays:
        relay.is_stalled = True
    yield
    for relay in relays:
        relay.mend()


@contextlib.contextmanager
def restarted(bucket: Bucket) -> Iterator[None]:
    """Kills the server, and starts it again."""
    bucket.kill()
    yield
    bucket.start()


@contextlib.contextmanager
def read_only(disk: Path) -> Iterator[None]:
    """Lets all writes to a mounted folder fail."""
    # This fails while a file is open for writing.
    for _ in range(100):
        words = ["mount", "-o", "remount,ro", disk]
        if not subprocess.run(words, capture_output=True).returncode:
            break
    else:
        raise RuntimeError(f"{disk} is always busy")
    yield
    subprocess.run(["mount", "-o", "remount,rw", disk], check=True)


@contextlib.contextmanager
def full(disk: Path, bucket: Bucket | None) -> Iterator[None]:
    """Fills a file system, and frees it again."""
    filler = disk / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(2**20)):
            pass
    yield
    filler.unlink()
    if bucket:  # which may otherwise go on failing some writes
        bucket.kill()
        bucket.start()


def wait_for_rounds(machines: list[Machine], count: int = 2) -> None:
    """Waits until each site has seen some further rounds."""
    goals = [machine.counters[2] + count for machine in machines]
    deadline = time.monotonic() + LONGEST_WAIT
    for machine, goal in zip(machines, goals, strict=True):
        while machine.counters[2] < goal:
            if time.monotonic() > deadline or not machine.process.is_alive():
                log = machine.result.with_suffix(".log").read_text()
                raise RuntimeError(f"{machine.result.name} hangs or has failed:\n{log}")
            time.sleep(0.1)


def passed(
    seed: int,
    count: int,
    folder: Path,
    bucket: Bucket | None,
    disk: Path | None = None,
    period: int | None = None,
) -> int:
    """Makes runs at the same time, and returns how many have ended with one model.

    Args:
      seed: For the order of the failures, their times, and their victims.
      count: Number of runs.
      folder: For the sites' results; without `bucket` and `disk`, also for the runs.
      bucket: The store. None means a folder.
      disk: A mounted file system with the store, which may fail, too.
      period: That of the sites; None lets them stream.
    """
    CONTEXT.set_forkserver_preload(["decentral_jax.sites"])
    rng = random.Random(seed)
    store = "s3://runs" if bucket else disk or folder
    with contextlib.ExitStack() as stack:

        def machine(run: str, number: int) -> Machine:
            started = Machine(
                f"{store}/{run}", period, bucket, folder / f"{run}-{number}"
            )
            return stack.enter_context(contextlib.closing(started))

        names = [f"run-{seed}-{k}" for k in range(count)]
        runs = [[machine(name, k) for k in range(SITES)] for name in names]
        everyone = [machine for run in runs for machine in run]
        failures: list[Callable[[], Any]] = [
            lambda: killed(list(map(rng.choice, runs))),
            lambda: stopped(list(map(rng.choice, runs))),
            lambda: killed(everyone),
        ]
        if bucket:
            failures.append(lambda: partitioned(list(map(rng.choice, runs))))
            failures.append(lambda: restarted(bucket))
        if disk:
            failures.append(lambda: full(disk, bucket))
        if disk and not bucket:
            failures.append(lambda: read_only(disk))
        for failure in rng.sample(failures, len(failures)):
            wait_for_rounds(everyone)
            time.sleep(rng.random())
            with failure():
                time.sleep(OUTAGE)
        wait_for_rounds(everyone, RECOVERY_ROUNDS)
        for run in runs:
            last_step = max(site.counters[1] for site in run) + rng.randint(50, 70)
            for site in run:
                site.counters[0] = last_step
        for site in everyone:
            site.process.join(LONGEST_WAIT)
        return sum(map(has_one_model, runs))


def has_one_model(run: list[Machine]) -> bool:
    """Returns whether all sites have ended well, and with the same bits."""
    if any(machine.process.exitcode != 0 for machine in run):
        return False
    results = {machine.result.read_text() for machine in run}
    return len(results) == 1 and results != {"far"}


@contextlib.contextmanager
def small_disk(folder: Path) -> Iterator[Path]:
    """Mounts a new file system in memory."""
    if os.geteuid() != 0:
        raise UsageError("a disk that fills up needs root: run this benchmark as root.")
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-osize=1g", "none", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def run_on_small_disk(seed: int, count: int, store: str, period: int | None) -> int:
    """Makes runs on a new store that can fill up, and returns how many pass."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        disk = stack.enter_context(small_disk(folder / "disk"))
        bucket = None
        if store == "seaweedfs":
            bucket = stack.enter_context(Bucket(disk, volume_mb=20))
        return passed(seed, count, folder, bucket, disk, period)


def main() -> None:
    """Runs the benchmark, and prints a row for each group of runs."""
    parser = command.parser(__doc__)
    parser.add_argument("--store", choices=["folder", "seaweedfs"], default="folder")
    parser.add_argument("--runs", type=int, default=30)
    parser.add_argument("--together", type=int, default=3, help="runs at a time")
    parser.add_argument("--period", type=int, help="by default, the sites stream")
    options = parser.parse_args()
    num_passed = 0

    def rows() -> Iterator[list[object]]:
        nonlocal num_passed
        for seed in range(0, options.runs, options.together):
            count = min(options.together, options.runs - seed)
            start = time.monotonic()
            num_passed += run_on_small_disk(seed, count, options.store, options.period)
            yield [seed + count, num_passed, f"{time.monotonic() - start:.0f}"]

    print_table(
        f"Runs of {SITES} sites under failures, with the store {options.store}",
        ["runs so far", "of which end with one model", "seconds of this group"],
        rows(),
    )
    if num_passed < options.runs:
        raise SystemExit(1)


if __name__ == "__main__":
    command.run(main)
