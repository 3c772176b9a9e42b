"""`python -m decentral_jax.planning`: what keeps machines apart, and what to do."""

import concurrent.futures
import os
import re
import socket
import subprocess
import sys
import threading

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.planning import __main__ as command
from decentral_jax.planning import _reach
from tests.support.ports import free_ports
from tests.support.waiting import LONGEST_WAIT

HOST = "127.0.0.1"


@pytest.fixture
def ports():
    return free_ports(3)


def meet(ports, *, absent=(), seconds=20.0):
    """Returns for each machine whether it is ready, and what it has reported."""
    names = [f"{HOST}:{port}" for port in ports]

    def one(number):
        places, told = [_reach.Machine(name) for name in names], []
        with _reach.Meeting(places, number, {"jax": "0"}) as meeting:
            ready = meeting.wait(seconds, told.append)
            everyone.wait()  # else, a machine that is ready would leave the others
            return ready, told, meeting.coordinator if ready else None

    everyone = threading.Barrier(len(ports) - len(absent), timeout=seconds + 10)
    numbers = [i for i in range(len(ports)) if i not in absent]
    with concurrent.futures.ThreadPoolExecutor(len(numbers)) as pool:
        return list(pool.map(one, numbers))


@pytest.mark.slow
def test_machines_find_each_other(ports):
    found = meet(ports)
    assert [(ready, told) for ready, told, _ in found] == [(True, [])] * 3
    # JAX can listen on the coordinator's port.
    (address,) = {coordinator for _, _, coordinator in found}
    socket.create_server((HOST, int(address.split(":")[1]))).close()


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(_reach, "PATIENCE", 0.3)
    monkeypatch.setattr(_reach, "PAUSE", 0.05)


@pytest.mark.slow
def test_a_missing_machine_is_named_everywhere(ports, impatient):
    found = meet(ports, absent=[2], seconds=1.0)
    assert [ready for ready, _, _ in found] == [False, False]
    for _, told, _ in found:
        (problem,) = told
        assert re.search(f"nobody listens at {HOST}, port {ports[2]}: start", problem)


@pytest.mark.slow
def test_wrong_addresses(monkeypatch, impatient, ports):
    known = {"here": HOST, "there": "127.0.1.1", "far": "192.0.2.1"}

    def resolve(name, port, **_):
        if name not in known:
            raise socket.gaierror
        return [(socket.AF_INET, 1, 6, "", (known[name], port))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(socket, "gethostname", lambda: "here")
    names = ["here", "there", "nowhere"]
    machines = [
        _reach.Machine(f"{name}:{port}")
        for name, port in zip(names, ports, strict=True)
    ]
    assert _reach.own_number(machines) == 0
    with pytest.raises(ValueError, match=r"one of the machines must be this one, here"):
        _reach.own_number(machines[1:])
    machines[0].ip = "192.0.2.2"  # of an interface to other machines
    told = []
    with _reach.Meeting(machines, 0, {}) as meeting:
        assert not meeting.wait(0.5, told.append)
    assert "there resolves to 127.0.1.1 here, which means this machine" in told[0]
    assert "nowhere has no address here" in told[1]


@pytest.mark.parametrize(
    ("slow", "line"),
    [
        ([], None),
        ([(1, 2)], "the link between b and c is slow: 10 Mbit/s"),
        ([(0, 3), (1, 3), (2, 3)], "all links of d are slow: 10 Mbit/s"),
    ],
)
def test_slow_links_are_named(slow, line):
    speed = np.full((4, 4), 12.5e6)
    for i, j in slow:
        speed[i, j] = speed[j, i] = 1.25e6
    network = dj.planning.Network(speed, 1e-3)
    lines = command._described(network, "abcd").split("\n")
    assert lines[0].endswith("1 ms")
    assert lines[1:] == ([line] if line else [])


@pytest.mark.slow
def test_one_machine_uses_loopback(tmp_path):
    (tmp_path / "train.py").write_text(
        "import jax.numpy as jnp\ndef step():\n    return {'w': jnp.ones(1000)}\n"
    )
    ended = subprocess.run(
        [sys.executable, "-m", "decentral_jax.planning", "--step", "train:step"],
        env=os.environ | {"JAX_NUMPY_DTYPE_PROMOTION": "standard"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=LONGEST_WAIT,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.startswith("one machine: testing two processes")
    assert "links: " in ended.stdout
    assert "<- recommended" in ended.stdout
    assert "--different-data to the command" in ended.stdout
