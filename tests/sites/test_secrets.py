"""No message, log, or traceback of sites has a secret."""

import logging
import traceback
from pathlib import Path

import pytest
from obstore.store import HTTPStore

import decentral_jax as dj
from decentral_jax.__main__ import main
from decentral_jax._core.redaction import check_no_keys, redacted_address
from decentral_jax.sites import __main__ as command
from decentral_jax.sites._protocol._probe import ask
from decentral_jax.sites._protocol._requests import Get
from decentral_jax.sites._runtime import _address, _store
from tests.support.sites import s3_server
from tests.support.sites.counting import ZEROS, Site

SECRET = "hush1234"


@pytest.fixture
def server(monkeypatch, tmp_path, capfd, caplog):
    """Fails a test that prints or logs the secret."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_address, "RETRIES", {"max_retries": 0})
    caplog.set_level(logging.DEBUG, "decentral_jax")
    with s3_server.serving(monkeypatch) as started:
        yield started
    logged = [record.getMessage() for record in caplog.get_records("call")]
    assert SECRET not in "".join([*capfd.readouterr(), *logged])


def refusal(function, *arguments, **options):
    """Returns the message of a call's error, whose whole traceback must be clean."""
    with pytest.raises((OSError, TypeError, ValueError)) as info:
        function(*arguments, **options)
    assert SECRET not in "".join(traceback.format_exception(info.value))
    assert SECRET not in repr(info.value)
    return str(info.value)


def read(store):
    driver = _store.Driver(_store.open_store(store, create=False))
    try:
        return driver.start(ask(Get("file", 9)), patience=0.2).result(30)
    finally:
        driver.close()


@pytest.mark.parametrize(
    "address",
    [
        f"s3://key:{SECRET}@runs/a",
        f"s3://key:{SECRET}/+?#@ {SECRET}@runs/a",
        f"s3://{SECRET}@runs/a",
        f"s3://runs/a?signature={SECRET}",
        f"s3://runs/a#{SECRET}",
        f"unknown://key:{SECRET}@runs/a",
        Path(f"s3://key:{SECRET}@runs/a"),
        Path(f"s3://runs/a?signature={SECRET}"),
        f"s3://key:{SECRET}@runs/a".encode(),
    ],
    ids=lambda x: repr(x).replace(SECRET, "x"),
)
def test_an_address_with_a_secret_is_refused_without_showing_it(address, server):
    Site(ZEROS, "run").close()
    refusal(Site, ZEROS, address)
    refusal(dj.sites.load, address, like=ZEROS)
    refusal(next, dj.sites.follow(address, like=ZEROS))
    refusal(dj.sites.keep, address, "best", ZEROS, step=0)
    refusal(dj.sites.fork, address, "new")
    refusal(dj.sites.fork, "run", address)
    if not isinstance(address, bytes):
        assert main(["check", str(address)]) == 1
        assert command.main([str(address)]) == 1
        assert command.main(["run", "--fork", str(address)]) == 1
    assert not server.seen
    assert [path.name for path in Path().iterdir()] == ["run"]


@pytest.mark.parametrize(
    "address",
    [
        "s3://runs/try@2",
        "s3://runs/12:30@lab",
        "abfss://runs@account.dfs.core.windows.net/a",
        "file:///data/12:30@lab",
        "me@lab/12:30",
    ],
)
def test_other_addresses_with_an_at_sign_stay_as_they_are(address):
    check_no_keys("store", address)
    assert redacted_address(address) == address


@pytest.mark.each_commit
@pytest.mark.parametrize("status", [400, 403, 500])
@pytest.mark.parametrize("place", ["token", "key", "endpoint"])
def test_a_failed_request_shows_no_secret(place, status, server, monkeypatch):
    said = "No."
    if place == "token":  # of a credential provider, so that no variable has it
        said = f"<CanonicalRequest>x-amz-security-token:{SECRET}\n</CanonicalRequest>"
        said += f"<Token-0>{SECRET}</Token-0>"
    elif place == "key":
        monkeypatch.setenv("AWS_SESSION_TOKEN", SECRET)
        said = f"<Message>{SECRET} is unknown.</Message>"
    else:
        monkeypatch.setenv("AWS_ENDPOINT", server.url.replace("//", f"//me:{SECRET}@"))
    body = f"<Error><Code>Refused</Code>{said}</Error>".encode()
    server.instead = lambda *_: (status, body)
    assert "Refused" in refusal(read, "s3://runs/a")


def test_the_url_of_a_store_object_is_shown_without_its_secrets(server):
    url = server.url.replace("//", f"//me:{SECRET}@") + f"/runs?signature={SECRET}"
    store = HTTPStore(url, client_options={"allow_http": True})
    assert "holds no run" in refusal(dj.sites.load, store, like=ZEROS)
    server.instead = lambda *_: s3_server.error(403, "AccessDenied")
    assert "refuses to read" in refusal(read, store)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("AWS_PROXY_URL", f"http://me:{SECRET}@127.0.0.1:no-port"),
        ("AWS_ENDPOINT", f"http://me:{SECRET}@127.0.0.1:no-port"),
        ("AWS_SESSION_TOKEN", f"{SECRET}\n"),
    ],
    ids=["proxy", "endpoint", "token"],
)
def test_a_malformed_variable_is_refused_without_showing_it(
    name, text, server, monkeypatch
):
    monkeypatch.setenv(name, text)
    refusal(read, "s3://runs/a")
    assert not server.seen
