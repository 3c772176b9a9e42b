"""Carries out the protocol's requests on a bucket or a folder, through obstore."""

import contextlib
import logging
import os
import time
from pathlib import Path
from typing import Any

from decentral_jax.sites._requests import (
    Create,
    Delete,
    Exists,
    Get,
    List,
    Request,
    Result,
    Sleep,
    Steps,
)

try:
    import obstore
    from obstore import exceptions
    from obstore.store import LocalStore, from_url
except ImportError as error:
    raise ImportError(
        'dj.sites needs obstore: run pip install "decentral_jax[sites]".'
    ) from error

logger = logging.getLogger(__package__)

# Seconds for which a request is repeated, and between two attempts at most.
PATIENCE = 3600.0
FIRST_PATIENCE = 30.0  # at the start, when the address may be wrong
LONGEST_PAUSE = 10.0
# Seconds of one request. obstore's 30 are too few for a model on a slow link.
REQUEST_TIMEOUT = "3600s"
# Errors that do not pass with time.
REFUSALS = (
    PermissionError,
    exceptions.PermissionDeniedError,
    exceptions.UnauthenticatedError,
    exceptions.NotSupportedError,
    exceptions.InvalidPathError,
)


def open_store(address: Any, *, create: bool) -> Any:
    """Returns the obstore store of a URL or a folder; a store stays as it is."""
    if not isinstance(address, str | os.PathLike):
        if not type(address).__module__.startswith("obstore"):
            raise TypeError(
                f"store must be a URL, a folder, or a store of obstore, got "
                f'{address!r}: pass, for example, "s3://bucket/run".'
            )
        return address
    text = os.fspath(address).removeprefix("file://")
    if "://" in text:
        # These options replace all that the environment has for the HTTP client.
        allow_http = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("true", "1")
        options: Any = {"timeout": REQUEST_TIMEOUT, "allow_http": allow_http}
        try:
            return from_url(text, client_options=options)
        except (ValueError, exceptions.BaseError) as error:
            raise ValueError(
                f"store={text!r} cannot be opened: pass a URL such as "
                f'"s3://bucket/run", or a folder. obstore says: {error}'
            ) from error
    if not text:
        raise ValueError(
            'store must not be empty: pass a URL or a folder, such as "run".'
        )
    folder = Path(text).expanduser()
    if not create and not folder.is_dir():
        raise ValueError(f"{folder} is not a folder: pass the address of a run.")
    return LocalStore(folder, automatic_cleanup=False, mkdir=create)


def run(steps: Steps[Result], store: Any, patience: float = PATIENCE) -> Result:
    """Runs a part of the protocol to its end.

    Raises:
      OSError: If the store refuses a request, or fails for `patience` seconds.
    """
    answer = None
    while True:
        try:
            request = steps.send(answer)
        except StopIteration as end:
            return end.value
        answer = _insist(request, store, patience)


def _insist(request: Request, store: Any, patience: float) -> Any:
    """Repeats a request until the store answers."""
    start, pause = time.monotonic(), 0.0
    while True:
        try:
            return _answer(request, store)
        except REFUSALS as error:
            raise OSError(
                f"the store refuses {request[0]}: check the address, and that the keys "
                f"may read, list, write, and delete there. It says: {error}"
            ) from error
        except (OSError, exceptions.BaseError) as error:
            if time.monotonic() - start >= patience:
                raise OSError(
                    f"the store has failed for {patience:g} seconds: check its "
                    f"address, and start again when it answers. It says: {error}"
                ) from error
            if not pause:
                reason = str(error).partition("\n")[0]
                logger.warning("the store fails, and is asked again: %s", reason)
            pause = min(2 * pause + 0.1, LONGEST_PAUSE)
            time.sleep(pause)


def _answer(request: Request, store: Any) -> Any:
    match request:
        case Get(key, max_bytes):
            with contextlib.suppress(FileNotFoundError):
                found = obstore.get(store, key)
                return b"" if found.meta["size"] > max_bytes else bytes(found.bytes())
        case Exists(key):
            with contextlib.suppress(FileNotFoundError):
                obstore.head(store, key)
                return True
            return False
        case Create(key, content):
            with contextlib.suppress(exceptions.AlreadyExistsError):
                obstore.put(store, key, content, mode="create")
        case List(folder):
            entries = obstore.list(store, folder).collect()
            return [entry["path"].removeprefix(f"{folder}/") for entry in entries]
        case Delete(key):
            with contextlib.suppress(FileNotFoundError):
                obstore.delete(store, key)
        case Sleep(seconds):
            time.sleep(seconds)
            return time.monotonic()
    return None
