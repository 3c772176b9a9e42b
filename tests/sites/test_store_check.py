"""`python -m decentral_jax check URL`."""

import time

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.__main__ import main
from decentral_jax.sites import _check
from decentral_jax.sites._protocol import _probe
from decentral_jax.sites._runtime import _address, _attempt, _store
from tests.support.sites import s3_server
from tests.support.sites.s3_server import error

RUN = {"a/manifest.json": b"{}", "a/probes/site": b"first"}


@pytest.fixture(autouse=True)
def briefly(monkeypatch):
    monkeypatch.setattr(_probe, "FILE_BYTES", (1000, 10_000))
    monkeypatch.setattr(_probe, "RACES", 2)
    monkeypatch.setattr(_probe, "SAMPLES", 3)
    monkeypatch.setattr(_address, "RETRIES", {"max_retries": 0})


@pytest.fixture
def server(monkeypatch):
    with s3_server.serving(monkeypatch) as started:
        started.files |= RUN
        yield started


def test_a_new_folder_passes_and_is_removed(tmp_path, capsys):
    assert main(["check", str(tmp_path / "new/run")]) == 0
    assert "Sites can use this store" in capsys.readouterr().out
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_the_numbers_are_the_stores_and_fit_the_plan(server, capsys, monkeypatch):
    monkeypatch.setattr(_probe, "ENOUGH_SECONDS", 0.2)

    def delay(action, key):
        time.sleep(0.03 * ("small" in key and action != "delete"))
        time.sleep(0.2 * ("large" in key and action == "read"))

    server.instead = delay
    assert main(["check", "s3://runs/a"]) == 0
    pairs = [x.split("=") for x in capsys.readouterr().out.splitlines()[-1].split(", ")]
    numbers = {name: float(value) for name, value in pairs}
    assert 0.03 <= numbers["latency"] < 0.5
    assert 8000 / 3 < numbers["bandwidth"] <= 8000 / 0.2
    dj.sites.plan(np.zeros(1000, "f"), sites=2, compute=1.0, **numbers)
    assert server.files == RUN
    keys = {key for action, key in server.seen if action != "list"}
    assert all(key.startswith("a/probes/check-") for key in keys)


@pytest.mark.parametrize(
    "rights", [["list"], ["read"], ["delete"], ["write"], ["list", "delete"]]
)
def test_each_missing_right_is_named(rights, server, capsys):
    refusal = error(403, "AccessDenied")
    server.instead = lambda action, _: refusal if action in rights else None
    assert main(["check", "s3://runs/a"]) == 1
    printed = capsys.readouterr().out
    assert f"FAILED: {', '.join(rights)}. Sites cannot" in printed
    assert "check the address, and that the keys" in printed
    assert server.files == RUN


def test_a_store_that_overwrites_fails(server, capsys):
    server.is_taken = lambda key: False
    assert main(["check", "s3://runs/a"]) == 1
    assert "FAILED: conditional writes." in capsys.readouterr().out
    assert server.files == RUN


@pytest.mark.slow
def test_a_store_that_looks_before_it_writes_fails(server, capsys):
    def write(key, body, is_conditional):
        if key in server.files:
            return error(412, "PreconditionFailed")
        time.sleep(0.2 * ("race" in key))
        server.files[key] = body
        return 200, b""

    server.write = write
    assert main(["check", "s3://runs/a"]) == 1
    assert "FAILED: racing writes." in capsys.readouterr().out
    assert server.files == RUN


def test_a_store_that_damages_files_fails(server, capsys):
    server.instead = lambda x, key: (
        (200, b"?") if x == "read" and "large" in key else ()
    )
    assert main(["check", "s3://runs/a"]) == 1
    assert "other bytes than were written" in capsys.readouterr().out


@pytest.mark.slow
def test_a_write_that_arrives_late_is_removed(server, monkeypatch):
    monkeypatch.setattr(_store, "FIRST_SILENCE", 0.05)
    delays = [0.7]

    def delay(action, key):
        if action == "write" and "small" in key and delays:
            time.sleep(delays.pop())

    server.instead = delay
    assert main(["check", "s3://runs/a"]) == 0
    _attempt.wait_for_attempts(5)
    assert server.files == RUN


def test_an_interrupted_check_cleans_up(server, monkeypatch):
    def interrupt(part, result):
        if part == "write":
            assert server.files != RUN
            raise KeyboardInterrupt

    monkeypatch.setattr(_check, "_show", interrupt)
    assert main(["check", "s3://runs/a"]) == 130
    assert server.files == RUN


@pytest.mark.parametrize("address", ["", "tape://run", "s3:/runs/a", "file/run"])
def test_a_bad_address_fails_in_one_line(address, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    assert main(["check", address]) == 1
    _, verdict = capsys.readouterr().out.splitlines()
    assert verdict.startswith("FAILED: ")
    assert ": pass " in verdict
