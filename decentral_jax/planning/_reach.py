"""Whether machines that have never met reach each other, and what is in the way.

Each machine listens on the port of its address, as process 0 of a job does, and on a
further one that the system chooses, as JAX does on every machine. Each machine connects
to both ports of all others. The answers say whether the other machine is ready, so that
all of them go on together, and all of them learn what one has found.
"""

import contextlib
import ipaddress
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from decentral_jax._core.wording import printable
from decentral_jax._processes._environment import address, host_and_port
from decentral_jax._processes._rendezvous import (
    encoded,
    has_fields,
    listening,
    local_host,
    received,
)

DEFAULT_PORT = 7000
# Seconds for one connection, and between two attempts.
PATIENCE, PAUSE = 3.0, 0.5
# Connections that may wait: nobody accepts those to the further port.
QUEUE = 128
# Seconds after which problems are reported, while the search goes on.
REPORT_AFTER = 10.0
# Problems that a machine tells the others, so that its message is within the limit.
MAX_PROBLEMS = 100


class Machine:
    """Another machine, as this one sees it.

    Attributes:
      name: Its name or address, as the user has given it.
      ip: Address to which the name resolves here.
      port: Port on which it listens.
      state: What the last attempt to reach it has found: a key of `PROBLEMS`, or None
        if everything works.
      said: What it has answered or sent, if anything.
      source: Address from which it has reached this machine, if it has.
    """

    def __init__(self, text: str):
        has_port = text.count(":") == 1 or (text.startswith("[") and "]:" in text)
        given = text if has_port else f"{text}:{DEFAULT_PORT}"
        self.name, self.port = host_and_port(given, "each machine")
        try:
            found = socket.getaddrinfo(self.name, self.port, type=socket.SOCK_STREAM)
            self.ip = str(found[0][4][0])
        except OSError:
            self.ip = ""
        self.state: str | None = "silent" if self.ip else "unknown"
        self.said: dict[str, Any] = {}
        self.source = ""

    @property
    def is_loopback(self) -> bool:
        """Whether its address means the machine on which it is used."""
        return bool(self.ip) and ipaddress.ip_address(self.ip).is_loopback

    @property
    def host(self) -> str:
        """What to pass to `initialize`, to which a loopback address means only that."""
        return self.name if self.is_loopback else self.ip


# What is wrong with a machine, and the remedy.
PROBLEMS = {
    "unknown": "has no address here: pass its IP address on all machines, or add it to "
    "/etc/hosts",
    "loopback": "resolves to {ip} here, which means this machine itself: pass its IP "
    "address on all machines, or correct /etc/hosts",
    "silent": "does not answer at {ip}: start this command there, too, and check its "
    "address, and firewalls that drop packets",
    "refused": "is there, but nobody listens at {ip}, port {port}: start this command "
    "there, too, or open the port if a firewall rejects it",
    "interface": "reaches this machine from {source}, but does not answer at {ip}: "
    "on all machines, pass {source} in its place, the address of the interface between "
    "them",
    "closed": "runs this command, but its TCP port {port} is closed: open it for the "
    "other machines",
    "mute": "accepts connections at {ip}, port {port}, but says nothing: the command "
    "is suspended there, or another program uses the port",
    "one port": "opens only port {port}: JAX connects machines on further TCP ports, "
    "{ports}, so open these, too",
    "versions": "has other versions, {theirs} instead of {ours}: install the same ones",
    "machines": "was started with other machines: pass the same list everywhere",
}


def own_number(machines: Sequence[Machine]) -> int:
    """Returns which of the machines this one is.

    Raises:
      ValueError: If it is none of them, or might be several.
    """
    names = {socket.gethostname(), socket.getfqdn()}
    found = [i for i, each in enumerate(machines) if _is_here(each.ip)]
    # Any machine has loopback addresses. Many resolve their own name to one.
    found = [i for i in found if not machines[i].is_loopback] or [
        i for i in found if machines[i].name in names
    ]
    if len(found) == 1:
        return found[0]
    given = ", ".join(f"{each.name} ({each.ip or 'unknown'})" for each in machines)
    raise ValueError(
        f"one of the machines must be this one, {socket.gethostname()}, got {given}: "
        "pass the address under which the others reach it, on all machines, or its "
        "place in the list with --number, from 0."
    )


def _is_here(ip: str) -> bool:
    """Returns whether an address belongs to this machine."""
    try:
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        with socket.socket(family) as trial:
            trial.bind((ip, 0))
    except OSError:
        return False
    return bool(ip)


class Meeting:
    """Context manager that looks for all machines at the same time.

    Until it ends, it answers machines that are slower.

    Args:
      machines: All machines, in the same order everywhere.
      number: The place of this machine.
      versions: Versions that must be equal everywhere.
    """

    def __init__(
        self, machines: Sequence[Machine], number: int, versions: Mapping[str, str]
    ):
        self.machines, self.number = machines, number
        self._versions = dict(versions)
        self._others = [m for i, m in enumerate(machines) if i != number]
        for other in self._others:
            # Several processes on one machine may use its loopback addresses.
            if other.is_loopback and not machines[number].is_loopback:
                other.state = "loopback"
        host = local_host(machines[number].name)
        self._main = listening(host, machines[number].port, QUEUE)
        self._further = listening(host, 0, QUEUE)
        self._further_port = self._further.getsockname()[1]
        self._main.settimeout(PAUSE)
        self._is_over = threading.Event()
        self._tasks: list[threading.Thread] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        for task in self._tasks:
            task.join()
        self._main.close()
        self._further.close()

    def wait(self, seconds: float, report: Callable[[str], None] = print) -> bool:
        """Looks for the other machines, and returns whether all are ready.

        Args:
          seconds: Seconds to look for them.
          report: Receives each problem that lasts, once.
        """
        start = time.monotonic()
        self._tasks = [threading.Thread(target=self._answer, daemon=True)]
        self._tasks += [
            threading.Thread(target=self._look_for, args=[other], daemon=True)
            for other in self._others
            if other.state not in ("unknown", "loopback")
        ]
        for task in self._tasks:
            task.start()
        told: set[str] = set()
        while True:
            waited = time.monotonic() - start
            if all(m.state is None and m.said.get("ready") for m in self._others):
                # The port becomes that of JAX's coordinator.
                self._further.close()
                return True
            if waited > min(REPORT_AFTER, seconds):
                for problem, sentence in self.problems().items():
                    if problem not in told:
                        told.add(problem)
                        report(printable(sentence))
            if waited > seconds:
                return False
            time.sleep(0.1)

    @property
    def coordinator(self) -> str:
        """Address on which process 0 of a job can listen."""
        first = self.machines[0]
        port = first.said["further"] if self.number else self._further_port
        return address(first.host, port)

    def problems(self) -> dict[str, str]:
        """Returns all problems, and who says so if this machine does not have them."""
        found = {
            problem: f"{other.name} says: {problem}"
            for other in self._others
            for problem in other.said.get("problems", ())
        }
        return found | {problem: problem for problem in self._own()}

    def _own(self) -> list[str]:
        """Returns a sentence for each machine that this one does not reach."""
        found = []
        for other in self._others:
            state = other.state
            if state in ("silent", "refused") and other.source:
                # It runs this command, and reaches this machine.
                state = "interface" if other.source != other.ip else "closed"
            if state is not None:
                problem = PROBLEMS[state].format(
                    ip=other.ip,
                    port=other.port,
                    source=other.source,
                    ports=_further_ports(),
                    theirs=other.said.get("versions"),
                    ours=self._versions,
                )
                found.append(f"{other.name} {problem}")
        return found

    def _hello(self) -> dict[str, Any]:
        return {
            "number": self.number,
            "machines": [f"{m.name}:{m.port}" for m in self.machines],
            "versions": self._versions,
            "further": self._further_port,
            "ready": all(other.state is None for other in self._others),
            "problems": self._own()[:MAX_PROBLEMS],
        }

    def _answer(self) -> None:
        while not self._is_over.is_set():
            try:
                connection, source = self._main.accept()
            except TimeoutError:
                continue
            # The other machine may have given up.
            with connection, contextlib.suppress(OSError):
                hello = received(connection, PATIENCE)
                number = hello["number"] if has_fields(hello, number=int) else -1
                if number in range(len(self.machines)) and number != self.number:
                    self.machines[number].source = source[0].removeprefix("::ffff:")
                    connection.sendall(encoded(self._hello()))

    def _look_for(self, other: Machine) -> None:
        """Connects to another machine until both are ready."""
        while not self._is_over.is_set():
            other.state = self._found(other)
            if other.state is None and other.said["ready"]:
                return
            time.sleep(PAUSE)

    def _found(self, other: Machine) -> str | None:
        """Connects once, and returns the new state."""
        try:
            with socket.create_connection((other.ip, other.port), PATIENCE) as main:
                main.sendall(encoded(self._hello()))
                said = received(main, PATIENCE)
        except ConnectionRefusedError:
            return "refused"
        except OSError:
            return "silent"
        if not _is_hello(said):
            return "mute"
        other.said = said
        mine = self._hello()
        for key in ("machines", "versions"):
            if said.get(key) != mine[key]:
                return key
        if other.state is None:
            return None  # The further port was open.
        try:
            socket.create_connection((other.ip, said["further"]), PATIENCE).close()
        except OSError:
            return "one port"
        return None


def _is_hello(message: dict[str, Any]) -> bool:
    """Returns whether a message has the form of `Meeting._hello`."""
    return (
        has_fields(message, number=int, further=int, ready=bool, problems=list)
        and 0 < message["further"] < 2**16
        and all(isinstance(problem, str) for problem in message["problems"])
    )


def _further_ports() -> str:
    """Returns the ports that Linux chooses by itself."""
    try:
        text = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text("ascii")
    except OSError:
        return "which the system chooses"
    return " to ".join(text.split())
