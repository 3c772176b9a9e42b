"""Turns the address of a store into a client of obstore."""

import logging
import os
from pathlib import Path
from typing import Any

from decentral_jax._core.redaction import check_no_keys
from decentral_jax._core.urls import check_not_url, cut_at_delimiter
from decentral_jax.sites._runtime._errors import said_by

try:
    import obstore
    import obstore.exceptions
    from obstore.store import AzureStore, GCSStore, LocalStore, S3Store, from_url
except ImportError as error:
    raise ImportError(
        'dj.sites needs obstore: run pip install "decentral_jax[sites]".'
    ) from error

logger = logging.getLogger("decentral_jax.sites")

# Seconds of one request. obstore's 30 are too few where several share a slow link.
REQUEST_TIMEOUT = "300s"
# obstore's own retries cover a dropped connection. More would delay naming a cause.
RETRIES: Any = {"max_retries": 2}
# Each option of the HTTP client has a variable per provider, such as AWS_PROXY_URL.
PREFIXES = {S3Store: "AWS_", AzureStore: "AZURE_", GCSStore: "GOOGLE_"}
CLIENT_OPTIONS = (
    "allow_http",
    "allow_invalid_certificates",
    "connect_timeout",
    "default_content_type",
    "http1_only",
    "http2_keep_alive_interval",
    "http2_keep_alive_timeout",
    "http2_keep_alive_while_idle",
    "http2_only",
    "pool_idle_timeout",
    "pool_max_idle_per_host",
    "proxy_ca_certificate",
    "proxy_excludes",
    "proxy_url",
    "randomize_addresses",
    "read_timeout",
    "timeout",
    "user_agent",
)


def open_store(address: Any, *, create: bool) -> Any:
    """Returns the obstore store of a URL, of a folder, or of such a store."""
    if isinstance(address, LocalStore):
        return _open_folder(Path(address.prefix or "/"), create)
    if not isinstance(address, str | os.PathLike):
        if not type(address).__module__.startswith("obstore"):
            raise TypeError(
                "store must be a URL, a folder, or a store of obstore, got "
                f'{type(address).__name__}: pass, for example, "s3://bucket/run".'
            )
        return address
    text = os.fspath(address)
    folder = folder_of(text)
    if folder is None:
        return _open_url(text)
    return _open_folder(folder, create)


def folder_of(address: str) -> Path | None:
    """Returns the folder that an address names; None for the URL of a bucket."""
    check_no_keys("store", address)
    text = address.removeprefix("file://")
    if "://" in text:
        return None
    if not text:
        raise ValueError(
            'store must not be empty: pass a URL or a folder, such as "run".'
        )
    if text == address:
        check_not_url("store", text)
    return Path(text).expanduser()


def _open_folder(folder: Path, create: bool) -> LocalStore:
    if not create and not folder.is_dir():
        raise ValueError(f"{folder} is not a folder: pass the address of a run.")
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise OSError(
            f"the folder {folder} cannot be created: pass one in which this user may "
            f"write. It says: {error}"
        ) from error
    # The program may change its working directory later.
    return LocalStore(folder.resolve(), automatic_cleanup=False)


def _open_url(url: str) -> Any:
    start, delimiter = cut_at_delimiter(url)
    if delimiter:
        # The rest may be a signature, which must not reach a log.
        raise ValueError(
            f"store has a {delimiter!r} after {start!r}, which ends the path of a URL, "
            "so several addresses would name one run. For a run of its own, write "
            f'"%23" for each "#", and "%3F" for each "?". If a run has been stored '
            f"through this address, pass {start!r} to open it."
        )
    # This variable counts for all providers.
    allow_http = os.environ.get("AWS_ALLOW_HTTP", "").lower() in ("true", "1")
    options: Any = {"timeout": REQUEST_TIMEOUT, "allow_http": allow_http}
    try:
        if bundle := url.startswith("s3") and os.environ.get("AWS_CA_BUNDLE"):
            options["root_certificate"] = Path(bundle).read_bytes()
        store = from_url(url, client_options=options, retry_config=RETRIES)
    except (OSError, ValueError, obstore.exceptions.BaseError) as error:
        raise ValueError(
            f"store={url!r} cannot be opened: pass a URL such as "
            f'"s3://bucket/run", or a folder, and check its variables: {said_by(error)}'
        ) from None
    # Given any options, obstore ignores all of the environment's. Add them back.
    prefix = PREFIXES.get(type(store))
    for option in CLIENT_OPTIONS if prefix else ():
        name = f"{prefix}{option.upper()}"
        if value := os.environ.get(name):
            extended = options | {option: value}
            try:
                store = from_url(url, client_options=extended, retry_config=RETRIES)
                options = extended
            except (ValueError, obstore.exceptions.BaseError) as error:
                if option.startswith("proxy"):
                    raise ValueError(
                        f"{name} cannot be used: correct it, or unset it. It says: "
                        f"{said_by(error)}"
                    ) from None
                # Other programs read some of these names, in other formats.
                logger.info("%s is ignored: %s", name, said_by(error))
    return store
