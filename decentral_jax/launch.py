"""Starts several processes of one script on this machine.

`python -m decentral_jax.launch --processes 4 train.py --rate 0.1` runs four processes
that find each other with `dj.initialize()`. The launcher prefixes each line of output
with the number of its process. If one process fails, the launcher ends the others.
Clusters have their own launchers; see docs/cluster.md.

`--peers 4` instead runs four processes that find each other with `dj.peers.Peer`. If a
signal ends one of them, the others continue, and the launcher starts it again.
`--sites 4` does the same for independent jobs, each of which is a `dj.sites.Site`.
"""

import argparse
import contextlib
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence

from decentral_jax._core.version import __version__
from decentral_jax._processes import _gpus, _tpus
from decentral_jax._processes._environment import (
    FINISHED,
    environment_alone,
    environment_of,
)
from decentral_jax._processes._output import Relay

__all__ = ["main", "run"]

# Seconds that processes have by default to end after a failure, before they are killed.
# A site needs up to 20 to hand in its steps.
GRACE = 30.0
# Seconds within which signals count as one: `timeout` and terminals send theirs twice.
ECHO = 0.2
# Seconds after which the launcher says for which processes it waits.
NOTICE = 2.0
# Number of times that a peer is started again after less than so many seconds.
TRIES, SOON = 5, 60.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Parses the command line, runs the processes, and returns the code of `run`."""
    parser = _parser()
    options = parser.parse_args(arguments)
    numbers = options.processes, options.peers, options.sites
    number = next((x for x in numbers if x is not None), None)
    # argparse would name a missing option before the unknown one that was meant.
    if number is None:
        parser.error("the following arguments are required: --processes")
    minima = {"processes": 1, "peers": 1, "sites": 1, "devices": 1, "grace": 0}
    for name, least in minima.items():
        value = getattr(options, name)
        if value is not None and not value >= least:
            parser.error(f"--{name} must be at least {least}, got {value:g}")
    command = [sys.executable, "-u", *["-m"] * options.m, options.script]
    command += options.arguments
    code = run(
        command,
        number,
        options.devices,
        peers=options.peers is not None,
        sites=options.sites is not None,
        grace=options.grace,
    )
    if sys.stdout is not None:
        try:
            sys.stdout.flush()
        except (OSError, ValueError):
            # Redirect the broken output; flushing it at exit would fail again.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m decentral_jax.launch",
        description="Run several processes of one script on this machine.",
    )
    add = parser.add_argument
    add("--version", action="version", version=f"decentral_jax {__version__}")
    numbers = parser.add_mutually_exclusive_group()
    numbers.add_argument(
        "--processes", type=int, help="number of processes, which run in lock-step"
    )
    numbers.add_argument(
        "--peers", type=int, help="number of processes that do not need each other"
    )
    numbers.add_argument(
        "--sites", type=int, help="number of jobs that share only a folder or a bucket"
    )
    add(
        "--devices",
        type=int,
        default=1,
        help="CPU devices or GPUs per process, or TPU chips per peer or site",
    )
    add(
        "--grace",
        type=float,
        default=GRACE,
        metavar="SECONDS",
        help="time to end, for example to save, after the failure of another "
        f"process; {GRACE:g} by default",
    )
    add("-m", action="store_true", help="run the script as a module")
    add("script", help="Python file, or module name with -m")
    add("arguments", nargs=argparse.REMAINDER, help="arguments of the script")
    return parser


def run(
    command: Sequence[str],
    processes: int,
    devices: int = 1,
    *,
    peers: bool = False,
    sites: bool = False,
    grace: float = GRACE,
) -> int:
    """Runs a command in several processes that can find each other.

    By default, the processes form one JAX job. The launcher passes Ctrl-C, SIGTERM, and
    SIGHUP on to all processes and their children, and waits for them. A second signal
    kills them. :doc:`/cluster` has the rules for devices, restarts, and signals.

    Args:
      command: The program and its arguments.
      processes: Number of processes.
      devices: CPU devices or GPUs per process, or TPU chips (1, 2, or 4) per peer or
        site. If the machine has too few GPUs or chips, all processes run on CPUs.
      peers: Whether each process is a job of its own that gets the addresses of the
        others, and is restarted if a signal ends it.
      sites: The same as `peers`, but without addresses. Pass at most one of the two.
      grace: Seconds that the processes have to exit on their own, for example to save,
        after another one has failed.

    Returns:
      0 if all processes exit with 0; otherwise, the exit code of the first one that
      fails, or 128 plus the number of the signal that ended it or the launcher. 141 if
      the reader of the output has closed it.
    """
    if peers and sites:
        raise ValueError("peers and sites exclude each other: pass only one of them.")
    needed = devices if peers or sites else processes * devices
    if _gpus.lack(needed):
        _say(
            f"all processes run on CPUs, because they need {needed} GPUs, and there "
            f"are only {len(_gpus.visible())}: for GPUs, start fewer processes, or "
            "give each fewer devices"
        )
    tpu_addresses = _free_addresses(processes if _tpus.visible() else 0)
    tpus: list[dict[str, str]] = [{}] * processes  # variables of each process
    if len(tpu_addresses) > 1:
        if obstacle := _tpus.obstacle(processes, devices, one_job=not (peers or sites)):
            _say(f"all processes run on CPUs, because {obstacle}")
            tpus = [{"JAX_PLATFORMS": "cpu"}] * processes
        else:
            tpus = [_tpus.of_job(k, devices, x) for k, x in enumerate(tpu_addresses)]
    addresses = _free_addresses(processes if peers else 1)  # or the coordinator's
    members: list[subprocess.Popen] = []
    pipe, relay = subprocess.PIPE, Relay()
    with _signals() as received, _guard(grace) as guard, socket.socket() as finished:
        # Listens as soon as any member has finished, for peers that return.
        finished.bind(("127.0.0.1", 0))

        def start(rank):
            if sites:
                env = environment_alone(rank, processes, devices)
            else:
                env = environment_of(addresses, processes, rank, devices, peers)
            env |= tpus[rank]
            if rank < len(members):
                env[FINISHED] = f"127.0.0.1:{finished.getsockname()[1]}"
                # Children of the old process may still hold its port.
                _signal(members[rank], signal.SIGKILL)
                members[rank].wait()
                guard(-members[rank].pid)
            # In its own session, one signal to its process group reaches its children.
            member = subprocess.Popen(
                command, env=env, stdout=pipe, stderr=pipe, start_new_session=True
            )
            members[rank : rank + 1] = [member]
            guard(member.pid)
            relay.add(member.stdout, sys.stdout, rank)
            relay.add(member.stderr, sys.stderr, rank)

        try:
            for rank in range(processes):
                if received:
                    break
                start(rank)
            if peers:
                _say(f"watch the peers: python -m decentral_jax.peers {addresses[0]}")
            relay.start()
            restart = start if peers or sites else None
            noun = "site" if sites else "peer"
            return _wait(members, received, relay, finished, restart, noun)
        finally:
            _end(members, received, grace)
            relay.stop()


@contextlib.contextmanager
def _signals() -> Iterator[list[int]]:
    """Collects signals that end the job in a list instead of raising exceptions."""
    received: list[int] = []
    before = {}
    last = -math.inf

    def collect(number: int, _: object) -> None:
        nonlocal last
        if time.monotonic() > last + ECHO:
            last = time.monotonic()
            received.append(number)

    # In other threads, the caller handles signals.
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            old = signal.getsignal(number)
            # `nohup` ignores SIGHUP. Shells ignore SIGINT in commands with `&`, but
            # someone who sends it wants the job to end.
            if number == signal.SIGHUP and old == signal.SIG_IGN:
                continue
            before[number] = old
            signal.signal(number, collect)
        # If the caller ignores this signal, the exit codes of children are lost.
        before[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        yield received
    finally:
        for number, old in before.items():
            signal.signal(number, signal.SIG_DFL if old is None else old)


# Program of the guard process. It reads the numbers of process groups, and negative
# numbers of groups that have ended. An empty line tells it to exit. If its input ends
# without one, the launcher has been killed, and the guard ends the process groups.
_GUARD = """
import os, signal, sys, time
groups = []
for line in sys.stdin:
    if not line.strip():
        sys.exit()
    number = int(line)
    groups.append(number) if number > 0 else groups.remove(-number)
def send(number):
    for group in list(groups):
        try:
            os.killpg(group, number)
        except OSError:
            groups.remove(group)
send(signal.SIGTERM)
deadline = time.monotonic() + float("{grace}")
while groups and time.monotonic() < deadline:
    time.sleep(0.1)
    send(0)
send(signal.SIGKILL)
"""


@contextlib.contextmanager
def _guard(grace: float) -> Iterator[Callable[[int], None]]:
    """Runs the guard process, and yields a function that sends it a number."""
    guard = subprocess.Popen(
        [sys.executable, "-S", "-E", "-c", _GUARD.format(grace=grace)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        text=True,
        # In its own session, so that the terminal does not end it with the launcher.
        start_new_session=True,
    )
    pipe = guard.stdin
    assert pipe is not None

    def tell(line):
        with contextlib.suppress(BrokenPipeError):
            pipe.write(f"{line}\n")
            pipe.flush()

    try:
        yield tell
    finally:
        tell("")
        with contextlib.suppress(BrokenPipeError):
            pipe.close()
        guard.wait()


class _Addresses(list[str]):
    """Addresses whose ports are reserved as long as this list exists."""


def _free_addresses(number: int) -> _Addresses:
    """Returns addresses on this machine with ports that no other program gets."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(number)]
        for free in sockets:
            # On Linux, others can then listen on the port that this socket holds, but
            # the system gives it to nobody who asks for any free port.
            free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            free.bind(("127.0.0.1", 0))
        addresses = _Addresses(f"127.0.0.1:{x.getsockname()[1]}" for x in sockets)
        if sys.platform == "linux":
            weakref.finalize(addresses, stack.pop_all().close)
        return addresses


def _code(member: subprocess.Popen) -> int | None:
    """Returns the exit code as shells do, or None while the member runs."""
    code = member.returncode
    if code is None and hasattr(os, "waitid"):
        # WNOWAIT leaves the process as a zombie. The system then does not reuse the
        # number of its process group, so it is safe to signal its children.
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        found = os.waitid(os.P_PID, member.pid, flags)
        if found is None:
            return None
        code = found.si_status * (1 if found.si_code == os.CLD_EXITED else -1)
    elif code is None:
        code = member.poll()
    return 128 - code if code is not None and code < 0 else code


def _wait(
    members: list[subprocess.Popen],
    received: list[int],
    relay: Relay,
    finished: socket.socket,
    start: Callable[[int], None] | None,
    noun: str,
) -> int:
    """Waits for the members or a signal, and returns the exit code; see `run`."""
    began = [time.monotonic()] * len(members)
    tries = [0] * len(members)  # starts of a peer that ended too soon, in a row
    returned: set[int] = set()  # peers that have been started again
    while True:
        if received:
            return 128 + received[0]
        if relay.broken or not relay.is_alive():
            return 128 + signal.SIGPIPE
        codes = [_code(member) for member in members]
        if 0 in codes:
            finished.listen()
        for rank, code in enumerate(codes):
            if not code or tries[rank] > TRIES:
                continue
            signaled = 128 < code < 128 + signal.NSIG
            # Without `start`, the processes run in lock-step.
            if start is None or not (signaled or rank in returned):
                if None in codes:
                    _say(f"process {rank} ended with {code}: ending the others")
                return code
            # A signal has ended a peer, or it has failed to return.
            soon = time.monotonic() - began[rank] < SOON
            tries[rank] = tries[rank] + 1 if soon else 0
            if tries[rank] > TRIES or not signaled:
                tries[rank] = TRIES + 1
                _say(f"{noun} {rank} ended with {code} again: it will not be restarted")
                continue
            _say(f"{noun} {rank} ended with {code}: restarting it")
            start(rank)
            returned.add(rank)
            began[rank], codes[rank] = time.monotonic(), None
        if None not in codes:
            return next(filter(None, codes), 0)
        time.sleep(0.05)


def _say(text: str) -> None:
    # After SIGHUP, the terminal has gone.
    with contextlib.suppress(OSError):
        print(text, file=sys.stderr)


def _end(members: list[subprocess.Popen], received: list[int], grace: float) -> None:
    """Signals all members and their children to end, and waits for them.

    A second signal kills them. So do `grace` seconds, after a failure, or after only
    children are left.
    """
    was_signaled = bool(received)
    number = signal.SIGINT if received[:1] == [signal.SIGINT] else signal.SIGTERM
    for member in members:
        _signal(member, number)
    deadline = time.monotonic() + grace
    notice_at = time.monotonic() + NOTICE
    left = list(members)
    orphaned: set[subprocess.Popen] = set()
    while left and len(received) < 2:
        time.sleep(0.02)
        left = [m for m in left if m.poll() is None or _signal(m, 0)]
        # Children may ignore Ctrl-C, and outlive their parent.
        for member in left:
            if member.returncode is not None and member not in orphaned:
                orphaned.add(member)
                _signal(member, signal.SIGTERM)
        now = time.monotonic()
        running = ", ".join(str(members.index(m)) for m in left if m not in orphaned)
        if running and was_signaled:
            deadline = now + grace
            if now > notice_at:
                notice_at = math.inf
                _say(f"waiting for the processes {running}: a second signal kills them")
        elif now > deadline:
            if running:
                _say(
                    f"process {running} did not end within {grace:g} seconds, and is "
                    "killed: for more time, pass --grace"
                )
            break
    for member in left:
        _signal(member, signal.SIGKILL)
    for member in members:
        member.wait()


def _signal(member: subprocess.Popen, number: int) -> bool:
    """Signals a member's process group, and returns whether the group exists."""
    try:
        os.killpg(member.pid, number)
        return True
    except (ProcessLookupError, PermissionError):
        return False


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
