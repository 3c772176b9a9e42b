"""Failures of a bucket: which are retried, and what users are told."""

import contextlib
import datetime
import itertools
import re
import threading
import time

import pytest
from obstore.store import S3Store

from decentral_jax.sites._protocol._probe import ask, check_store
from decentral_jax.sites._protocol._requests import Create, Delete, Exists, Get, List
from decentral_jax.sites._runtime import _address, _attempt, _errors, _store
from tests.support.pages import marked
from tests.support.sites import s3_server
from tests.support.sites.s3_server import error

REQUESTS = Get("k", 9), Exists("k"), Create("k", b"x"), List("k"), Delete("k")


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(_store, "LONGEST_PAUSE", 0.001)
    monkeypatch.setattr(_address, "RETRIES", {"max_retries": 0})
    with s3_server.serving(monkeypatch) as started:
        yield started


@contextlib.contextmanager
def driving(address="s3://runs/a"):
    """Yields a function that runs steps, with more patience than a test may take."""
    store = _store.open_store(address, create=True)
    with contextlib.closing(_store.Driver(store)) as driver:
        yield lambda steps, patience=3600: driver.start(steps, patience).result(10)


def failing(times, answer):
    answers = itertools.repeat(answer, times)
    return lambda *_: next(answers, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "answer", "message"),
    [
        ("list", error(403, "AccessDenied"), "refuses to list"),
        ("read", error(403, "AccessDenied"), "refuses to read"),
        ("write", error(401, "Unauthorized"), "refuses to write"),
        ("delete", error(403, "AccessDenied"), "refuses to delete"),
        ("write", error(501, "NotImplemented"), "lacks conditional writes"),
        ("list", error(501, "NotImplemented"), "refuses to list such"),
        ("write", error(404, "NoSuchBucket"), "bucket does not exist"),
        ("write", error(301, "PermanentRedirect"), "set AWS_REGION"),
        ("write", error(403, "RequestTimeTooSkewed"), "set its clock"),
        ("write", error(400, "ExpiredToken"), "keys have expired"),
    ],
)
def test_a_start_stops_at_once_and_names_the_cause(action, answer, message, server):
    server.instead = lambda asked, _: answer if asked == action else None
    with driving() as run, pytest.raises(OSError, match=message):
        run(check_store("site"))


@pytest.mark.slow
def test_a_missing_bucket_is_no_missing_file(server):
    server.instead = lambda *_: error(404, "NoSuchBucket")
    with driving() as run, pytest.raises(OSError, match="bucket does not exist"):
        run(ask(Get("manifest.json", 9)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "answer",
    [
        error(401, "Unauthorized"),
        error(403, "AccessDenied"),
        error(400, "ExpiredToken"),
    ],
)
def test_keys_that_have_worked_are_tried_again(answer, server, caplog):
    with driving() as run:
        run(check_store("site"))
        for request in REQUESTS:
            server.instead = failing(3, answer)
            run(ask(request))
            assert server.instead() is None
    assert len(caplog.records) == 1
    assert re.search("the store refuses|keys have expired", caplog.text)


@pytest.mark.slow
def test_a_failed_renewal_of_keys_is_tried_again(server, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "unused")
    failures = []

    def renew():
        if failures:
            raise failures.pop()
        keys = dict.fromkeys(["access_key_id", "secret_access_key", "token"], "test")
        return keys | {"expires_at": datetime.datetime.now(datetime.UTC)}

    store = S3Store("runs", credential_provider=renew)
    with driving(store) as run:
        run(ask(Create("first", b"")))
        failures.append(ConnectionError("no network"))
        server.instead = failing(1, error(400, "ExpiredToken"))
        time.sleep(0.15)  # for which obstore keeps even expired keys
        run(ask(Create("second", b"")))
    assert not failures
    assert [*server.files] == ["first", "second"]


@pytest.mark.slow
@pytest.mark.parametrize("request_", REQUESTS)
def test_a_token_that_cannot_renew_stops_a_run(request_, server, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "test")
    with driving() as run:
        run(check_store("site"))
        server.instead = lambda *_: error(400, "ExpiredToken")
        with pytest.raises(OSError, match=r"keys have expired.*<Code>ExpiredToken"):
            run(ask(request_))


@pytest.mark.slow
def test_an_outage_is_retried_from_the_start_until_patience_ends(server, caplog):
    server.instead = failing(2, error(503, "SlowDown"))
    with driving() as run:
        run(check_store("site"))
        server.instead = lambda *_: error(507, "XMinioStorageFull")
        with pytest.raises(OSError, match=r"failed for 0\.05 seconds.* is full"):
            run(ask(Create("k", b"")), 0.05)
    first, second = caplog.messages
    assert "SlowDown" in first
    assert "free some space" in second


@pytest.mark.slow
@pytest.mark.parametrize("request_", [Get("k", 2**26), *REQUESTS[1:]])
def test_a_silent_request_is_sent_again(request_, server, monkeypatch):
    monkeypatch.setattr(_store, "FIRST_SILENCE", 0.05)
    released = threading.Event()
    server.instead = lambda *_: len(server.seen) == 1 and released.wait(20) and None
    with driving() as run:
        run(ask(request_), 0.01)
    released.set()
    assert len(server.seen) >= 2


@pytest.mark.slow
def test_a_store_that_is_always_slow_gets_more_time(server, monkeypatch):
    monkeypatch.setattr(_store, "FIRST_SILENCE", 0.02)
    server.files["a/k"] = b"late"
    server.instead = lambda *_: time.sleep(0.1)
    with driving() as run:
        assert run(ask(Get("k", 9))) == b"late"


@pytest.mark.slow
def test_a_transfer_gets_time_for_its_bytes(server, monkeypatch):
    content = bytes(int(10 * _attempt.SLOWEST_RATE))
    server.pause_before_body = 0.4
    with driving() as run:
        run(ask(List("k")))
        monkeypatch.setattr(_store, "FIRST_SILENCE", 0.2)
        server.instead = lambda action, _: time.sleep(0.4 * (action == "write"))
        run(ask(Create("k", content)))
        assert run(ask(Get("k", len(content)))) == content
    assert [action for action, _ in server.seen] == ["list", "write", "read"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("AWS_ALLOW_HTTP", "false", "AWS_ALLOW_HTTP=true"),
        ("AWS_ENDPOINT", "127.0.0.1:1", "begin the endpoint with"),
        ("AWS_ACCESS_KEY_ID", "test\r", "line ends"),
    ],
)
def test_a_wrong_variable_is_named(name, value, message, server, monkeypatch):
    monkeypatch.setenv(name, value)
    with driving() as run, pytest.raises(OSError, match=message):
        run(check_store("site"))


@pytest.mark.slow
def test_missing_keys_are_named(server, monkeypatch):
    """The test's server stands for the metadata service."""
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", server.url)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    server.instead = lambda *_: (404, b"")
    with driving() as run, pytest.raises(OSError, match="no keys are set"):
        run(ask(Get("k", 9)), 0)


@pytest.mark.slow
def test_a_bug_is_not_taken_for_an_outage(tmp_path):
    with driving(tmp_path) as run, pytest.raises(TypeError):
        run(ask(Create("k", None)))


def test_the_manual_has_the_table_of_causes():
    rows = re.findall(r"^\| (.+?) \| (.+?) \|", marked("store-errors"), re.MULTILINE)
    assert rows[1:] == [(cause.name, cause.retry) for cause in _errors.CAUSES]
