"""Provokes each complaint of `python -m decentral_jax.planning`, and does what it says.

All machines are on the loopback interface. Name servers and firewalls are simulated.
"""

import concurrent.futures
import contextlib
import dataclasses
import os
import socket
import subprocess
import sys

import pytest

from decentral_jax.planning import __main__ as planning_command
from decentral_jax.planning import _reach
from tests.support.ports import free_ports
from tests.support.waiting import LONGEST_WAIT

pytestmark = pytest.mark.slow

HOST, OTHER_INTERFACE, ITSELF = "127.0.0.1", "127.0.0.2", "127.0.1.1"
CONNECT = socket.create_connection


@dataclasses.dataclass
class Site:
    """Two machines, "a" and "b", and all that may keep them apart."""

    ports: list[int]
    # The names that each machine passes, and the addresses of these names.
    lists: tuple[str, str] = ("a b", "a b")
    address_of_b: str | None = HOST
    versions: tuple[str, str] = ("1", "1")
    b_runs: bool = True
    # What a firewall does with packets to the port of "b": "drop" or "reject".
    firewall: str = ""
    further_ports_open: bool = True
    port_is_taken: bool = False

    def resolve(self, name, port, *_, **__):
        known = {"a": HOST, "b": self.address_of_b, "c": HOST, HOST: HOST}
        if not known.get(name):
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (known[name], port))]

    def connect(self, address, timeout):
        ip, port = address
        firewall = self.firewall if port == self.ports[1] else ""
        if firewall == "reject":
            raise ConnectionRefusedError
        is_open = port in self.ports or self.further_ports_open
        if firewall == "drop" or ip != HOST or not is_open:
            raise TimeoutError
        return CONNECT(address, timeout)

    def machines(self, number):
        pairs = zip(self.lists[number].split(), self.ports, strict=True)
        return [_reach.Machine(f"{name}:{port}") for name, port in pairs]

    def meet(self, monkeypatch, seconds):
        """Returns whether all that run are ready, and what "a" has reported."""
        monkeypatch.setattr(socket, "getaddrinfo", self.resolve)
        monkeypatch.setattr(socket, "create_connection", self.connect)
        reports = [], []
        with contextlib.ExitStack() as stack:
            if self.port_is_taken:
                stack.enter_context(socket.create_server((HOST, self.ports[1])))
            meetings = [
                stack.enter_context(
                    _reach.Meeting(self.machines(i), i, {"jax": self.versions[i]})
                )
                for i in range(1 + self.b_runs)
            ]
            with concurrent.futures.ThreadPoolExecutor(2) as pool:
                waits = [
                    pool.submit(meeting.wait, seconds, told.append)
                    for meeting, told in zip(meetings, reports, strict=False)
                ]
            return all(wait.result() for wait in waits), "\n".join(reports[0])


@pytest.fixture
def ports():
    return free_ports(2)


BY_ADDRESS = {"lists": (f"a {HOST}", f"a {HOST}")}
CORRECT_HOSTS = {"address_of_b": HOST}
START = {"b_runs": True}
OPEN = {"firewall": ""}

# Key of `PROBLEMS` -> what is wrong with the site, words of the remedy, and the changes
# that follow it, each of which must suffice.
PROBLEMS = {
    "unknown": (
        {"address_of_b": None},
        "pass its IP address on all machines",
        BY_ADDRESS,
        CORRECT_HOSTS,
    ),
    "loopback": (
        {"address_of_b": ITSELF},
        "means this machine itself: pass its IP address on all machines",
        BY_ADDRESS,
        CORRECT_HOSTS,
    ),
    "silent": (
        {"b_runs": False, "firewall": "drop"},
        "start this command there, too, and check its address, and firewalls",
        START | OPEN,
    ),
    "refused": ({"b_runs": False}, "start this command there, too, or open", START),
    "interface": (
        {"address_of_b": OTHER_INTERFACE},
        f"on all machines, pass {HOST}",
        BY_ADDRESS,
    ),
    "closed": ({"firewall": "reject"}, "is closed: open it", OPEN),
    "mute": (
        {"b_runs": False, "port_is_taken": True},
        "another program uses the port",
        START | {"port_is_taken": False},
    ),
    "one port": (
        {"further_ports_open": False},
        "so open these, too",
        {"further_ports_open": True},
    ),
    "versions": (
        {"versions": ("1", "2")},
        "install the same ones",
        {"versions": ("2", "2")},
    ),
    "machines": (
        {"lists": ("a b", "c b")},
        "pass the same list everywhere",
        {"lists": ("a b", "a b")},
    ),
}


@pytest.mark.parametrize("problem", _reach.PROBLEMS)
def test_the_remedy_of_a_problem_works(problem, ports, monkeypatch):
    wrong, remedy, *changes = PROBLEMS[problem]
    # Here, the other loopback addresses stand for those of a network.
    is_loopback = property(lambda machine: machine.ip == ITSELF)
    monkeypatch.setattr(_reach.Machine, "is_loopback", is_loopback)
    monkeypatch.setattr(_reach, "PAUSE", 0.05)
    site = Site(ports, **wrong)
    with monkeypatch.context() as impatient:
        impatient.setattr(_reach, "PATIENCE", 0.5)
        ready, report = site.meet(monkeypatch, 2.0)
    assert not ready
    assert remedy in report
    for change in changes:
        assert dataclasses.replace(site, **change).meet(monkeypatch, 20.0) == (True, "")


def test_the_remedies_for_wrong_lists_work(ports, monkeypatch):
    site = Site(ports, address_of_b=None)
    monkeypatch.setattr(socket, "getaddrinfo", site.resolve)
    monkeypatch.setattr(socket, "gethostname", lambda: "here")
    monkeypatch.setattr(socket, "getfqdn", lambda: "here")
    monkeypatch.setattr(_reach.Machine, "is_loopback", False)
    with pytest.raises(ValueError, match="a host and a port up to 65535"):
        _reach.Machine("a:70000")
    assert _reach.Machine("a:7000").ip == HOST
    with pytest.raises(ValueError, match="pass the address under which the others"):
        _reach.own_number([_reach.Machine("b"), _reach.Machine("unknown")])
    assert _reach.own_number([_reach.Machine("b"), _reach.Machine(HOST)]) == 1


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ("a b --number 2", "from 0 to 1, got 2"),
        ("unknown b --number 0", "unknown has no address here: pass its IP address"),
    ],
)
def test_a_number_that_cannot_work_is_refused(
    arguments, remedy, ports, monkeypatch, capsys
):
    site = Site(ports)
    monkeypatch.setattr(socket, "getaddrinfo", site.resolve)
    monkeypatch.setattr(socket, "create_connection", site.connect)
    a, b, *options = arguments.split()
    machines = f"{a}:{ports[0]}", f"{b}:{ports[1]}"
    assert planning_command.main([*machines, *options, "--wait", "0.1"]) == 1
    assert remedy in capsys.readouterr().out


def on_both(folder, commands, variables=({}, {})):
    """Runs Python on two machines, and returns what each has printed."""

    def run(command, own_variables):
        usual = {"JAX_NUMPY_DTYPE_PROMOTION": "standard", "XLA_FLAGS": ""}
        ended = subprocess.run(
            [sys.executable, *command],
            env=os.environ | usual | own_variables,
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=LONGEST_WAIT,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        return list(pool.map(run, commands, variables))


@pytest.mark.long
def test_the_hints_of_the_command_work(ports, tmp_path):
    """The machines have one address, so that each must pass --number."""
    (tmp_path / "train.py").write_text(
        "import jax\n"
        "import decentral_jax as dj\n"
        "dj.initialize()\n"
        "print('processes:', jax.process_count())\n"
    )

    def command(options):
        start = ["-m", "decentral_jax.planning", *(f"{HOST}:{port}" for port in ports)]
        commands = [[*start, "--number", number, *options.split()] for number in "01"]
        return on_both(tmp_path, commands)

    outputs = command("")
    assert "pass --step, or --parameters and --compute, on all machines" in outputs[0]
    given, _ = command("--parameters 1e6 --compute 0.1 --different-data")
    assert "<- recommended" in given
    assert "assumes similar data" not in given

    # The last line starts training: variables, and then "python train.py".
    lines = [output.splitlines()[-1].split() for output in outputs]
    assert [words[-2:] for words in lines] == [["python", "train.py"]] * 2
    variables = [dict(word.split("=") for word in words[:-2]) for words in lines]
    for output in on_both(tmp_path, [["train.py"]] * 2, variables):
        assert "processes: 2" in output
