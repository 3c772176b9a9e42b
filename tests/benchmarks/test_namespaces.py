"""Emulated hosts of the benchmarks: their rate limits, counters, and removal."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.network import hosts, namespaces

RECEIVE = """
import socket, time
with socket.create_server(("10.213.87.2", 7000)) as server:
    print("ready", flush=True)
    connection, _ = server.accept()
    begin, received = time.perf_counter(), 0
    while data := connection.recv(65536):
        received += len(data)
    print(received, time.perf_counter() - begin)
"""
SEND = """
import socket
with socket.create_connection(("10.213.87.2", 7000), 5) as connection:
    connection.sendall(bytes(2_000_000))
"""


def test_needs_root(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(PermissionError, match="need root"):
        namespaces.Hosts(2)


def test_a_refused_network_leaves_that_of_another_run_alone(monkeypatch):
    """The names are taken: nothing is removed, because it belongs to the other run."""
    called = []

    def refuse(words, **_):
        called.append(words)
        return subprocess.CompletedProcess(words, 2)

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(namespaces.subprocess, "run", refuse)
    with pytest.raises(FileExistsError, match="other run"), namespaces.Hosts(2):
        pass
    assert [words[:3] for words in called] == [["ip", "link", "add"]]


def test_a_terminated_run_removes_its_network(monkeypatch):
    called = []

    def run(words, **_):
        called.append(words)
        return subprocess.CompletedProcess(words, 0)

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(namespaces.subprocess, "run", run)
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"), namespaces.Hosts(0):
        signal.raise_signal(signal.SIGTERM)
    assert called[-1] == ["ip", "link", "del", namespaces.BRIDGE]
    assert signal.getsignal(signal.SIGTERM) is before


@pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc"))),
    reason="needs root, ip and tc",
)
def test_a_limited_link():
    with namespaces.Hosts(2) as hosts:
        hosts.limit(80)
        receiver = subprocess.Popen(
            hosts.inside(1, sys.executable, "-c", RECEIVE),
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            assert receiver.stdout is not None
            assert receiver.stdout.readline() == "ready\n"
            before = hosts.traffic()
            subprocess.run(hosts.inside(0, sys.executable, "-c", SEND), check=True)
            out, _ = receiver.communicate(timeout=20)
        finally:
            receiver.kill()
        traffic = hosts.traffic() - before
    received, seconds = out.split()
    assert received == "2000000"
    # The transfer takes 0.2 s at 80 Mbit/s, and a hundredth of that without a limit.
    assert float(seconds) > 0.15
    assert all(1 < x / 2e6 < 1.1 for x in traffic)
    links = subprocess.run(["ip", "link"], capture_output=True, text=True).stdout
    assert "djx" not in links
    assert not list(Path("/etc/netns").glob("djx*"))


def test_waiting_for_hosts_ends():
    hosts.wait_until("they answer", iter([False, True]).__next__)
    with pytest.raises(TimeoutError, match="waited 0 s until they answer"):
        hosts.wait_until("they answer", iter([False] * 9).__next__, seconds=0)
