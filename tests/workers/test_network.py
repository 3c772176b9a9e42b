"""The network benchmark: hosts, rate limits, counters, tuning, and its figure."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import decentral_jax as dj
from benchmarks.network import __main__ as headline
from benchmarks.network import algorithms, figure, hosts, namespaces, tasks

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
            before = hosts.sent()
            subprocess.run(hosts.inside(0, sys.executable, "-c", SEND), check=True)
            out, _ = receiver.communicate(timeout=20)
        finally:
            receiver.kill()
        sent, packets = (hosts.sent() - before)[:, 0]
    received, seconds = out.split()
    assert received == "2000000"
    # The transfer takes 0.2 s at 80 Mbit/s, and a hundredth of that without a limit.
    assert float(seconds) > 0.15
    payload = sent - namespaces.HEADERS * packets
    assert 0.99 < payload / 2e6 < 1.05
    links = subprocess.run(["ip", "link"], capture_output=True, text=True).stdout
    assert "djx" not in links
    assert not list(Path("/etc/netns").glob("djx*"))


@pytest.mark.slow
@pytest.mark.parametrize(("target", "steps"), [(np.inf, 16), (-1, None)])
def test_steps_to_a_target(monkeypatch, target, steps):
    monkeypatch.setattr(tasks, "MOST_STEPS", 32)
    monkeypatch.setattr(tasks, "EVERY", 16)
    x, y = np.zeros((64, 28, 28, 1), np.float32), np.zeros(64, np.int32)
    task = tasks.TASKS["image"]._replace(load=lambda folder: (x, y, x, y))
    workers = dj.Workers(2, devices=jax.devices()[:1])
    for make in algorithms.algorithms(2, period=8).values():
        arrays = tasks.arrays(task, "", workers=2)
        training = algorithms.Training(workers, task, arrays, make, rate=0.1)
        assert training.until(target) == steps


def headline_rows(monkeypatch, settings, losses=(), longest=0.0):
    """Rows of a program whose steps take 1 s, and whose exchanges send 1,000 Mbit."""
    losses, periods = iter(losses), []

    def ask(what, *arguments):
        if what == "training":
            periods.append(arguments[-1])
        return [next(losses) if what == "loss" else 0]

    def limited(_, mbit, steps, run):
        assert steps % periods[-1] == 0
        return hosts.Measured(1 + 1000 / mbit / periods[-1], 0, 0, 0)

    monkeypatch.setattr(headline, "limited", limited)
    options = SimpleNamespace(mbit=[100, 10, 1000], longest=longest)
    group = SimpleNamespace(ask=ask)
    return headline._train(group, None, "image", "DDP", settings, options)


@pytest.mark.quick
@pytest.mark.parametrize(("loss", "steps"), [(0, 384), (9, np.inf), (np.nan, np.inf)])
def test_only_a_run_that_reaches_the_target_has_a_time(monkeypatch, loss, steps):
    rows = headline_rows(monkeypatch, [tasks.Best(0.1, 1)], [9] + [loss] * 100, np.inf)
    assert [row["seconds"] for row in rows] == [11 * steps, 101 * steps, 2 * steps]
    assert [row["mark"] for row in rows] == [" ", "~", "~"]


def test_training_is_timed_and_evaluated_in_whole_periods(monkeypatch):
    rows = headline_rows(monkeypatch, [tasks.Best(0.1, 1, 256)], [9, 0], np.inf)
    assert [row["steps"] for row in rows] == [768] * 3


def test_each_bandwidth_has_its_fastest_period(monkeypatch):
    settings = [tasks.Best(0.1, *each) for each in ((100, 4), (130, 32), (200, 128))]
    rows = headline_rows(monkeypatch, settings)
    assert [row["period"] for row in rows] == [32, 128, 4]
    assert [row["seconds"] for row in rows] == [170.625, 356.25, 125]


def test_waiting_for_hosts_ends():
    hosts.wait_until("they answer", iter([False, True]).__next__)
    with pytest.raises(TimeoutError, match="waited 0 s until they answer"):
        hosts.wait_until("they answer", iter([False] * 9).__next__, seconds=0)


def test_figure(tmp_path):
    rows = [
        {"task": task, "mbit": mbit, "name": name, "steps": 64, "seconds": 5}
        for task in ("image", "language")
        for mbit in (100, 10)
        for name in ("PyTorch DDP", "1-bit DiLoCo")
    ]
    figure.draw(rows, tmp_path / "some.png")
    assert (tmp_path / "some.png").read_bytes().startswith(b"\x89PNG")
    figure.draw([row | {"name": "other"} for row in rows], tmp_path / "none.png")
    figure.draw([row | {"steps": "inf"} for row in rows], tmp_path / "none.png")
    assert not (tmp_path / "none.png").exists()
