"""Notices if the address of a run has come to hold another one, or none."""

import time
from collections.abc import Callable
from typing import Any

from decentral_jax.sites._files import MANIFEST, MANIFEST_COPY, MAX_JSON_BYTES
from decentral_jax.sites._protocol._requests import Create, Delete, Get, Request
from decentral_jax.sites._runtime._address import LocalStore

# In a bucket, a look takes a round trip. Only a write waits for one, and only if the
# last one is so many seconds old.
BUCKET_SECONDS = 5.0


class RunGuard:
    """Answers requests, but only while the store holds the run that it first held.

    Args:
      store: The store of obstore.
      send: Returns its answer to a request.
      metadata: Returns what it knows about a file; None if that is missing.
    """

    def __init__(
        self, store: Any, send: Callable[[Request], Any], metadata: Callable[[str], Any]
    ):
        self._send = send
        self._metadata = metadata
        self._store = store
        self._is_folder = isinstance(store, LocalStore)
        self._manifest: bytes | None = None
        self._version: Any = None  # of the manifest's file, when it was last compared
        self._checked_at = 0.0
        self._last_record = MANIFEST_COPY  # a key, which sorts before those of records

    def answer(self, request: Request) -> Any:
        """Sends a request once; see `_check` for its errors."""
        is_due = time.time() - self._checked_at > BUCKET_SECONDS
        if self._is_folder or (is_due and isinstance(request, Create | Delete)):
            self._check()  # so that nothing is written to another place
        found = self._send(request)
        if self._is_folder:
            self._check()  # so that no answer from another place is believed
        if self._manifest is None and found:
            match request:
                case Get(key) if key == MANIFEST:
                    self._manifest = found
                case Create(key, content) if key == MANIFEST:
                    self._manifest = content
        if (
            found
            and isinstance(request, Get | Create)
            and request.key.startswith("rounds/")
        ):
            self._last_record = max(self._last_record, request.key)
        return found

    def _check(self) -> None:
        """Raises a `ValueError` if the run is gone, and an `OSError` for a lost folder.

        A bucket that is unavailable fails. A share that has been unmounted looks like
        an empty folder instead, in which a site would continue without the others.
        """
        if self._manifest is None:
            return
        start = time.time()  # which, unlike a monotonic clock, counts a suspension
        found = self._metadata(MANIFEST)
        if found is None and self._is_folder:
            raise OSError(
                f"{MANIFEST} has vanished from {self._store.prefix}: check that this "
                "folder is still mounted."
            )
        # A rule of the bucket may have deleted only old files, which no site needs now.
        if found is None and self._metadata(self._last_record) is None:
            raise ValueError(
                "the run at this address has been deleted: restore it from a backup, "
                "or start this job again for a new run."
            )
        version = found and (found["e_tag"], found["last_modified"], found["size"])
        if version and version != self._version:
            # With its copy, a damaged manifest is still that of this run.
            reads = (Get(key, MAX_JSON_BYTES) for key in (MANIFEST, MANIFEST_COPY))
            if self._manifest not in map(self._send, reads):
                raise ValueError(
                    "this address now holds another run than the one that this job has "
                    "opened: end the job, or start it again with its run's new address."
                )
        self._version, self._checked_at = version, start
