"""Reading a run: its manifest, its snapshots, and its log of rounds.

Like `_member`, this module has no sockets, threads, clocks, or arrays; see `_requests`.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from decentral_jax._core import bounded_json
from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Change, Position, Record
from decentral_jax.sites._requests import Get, List, Sleep, Steps

# How often to ask again for something that a store must show sooner or later.
TRIES = 120

Body = bytes | memoryview


class Model(Protocol):
    """The common model and the state of its outer step."""

    change_bytes: int  # length of the body of every change
    snapshot_bytes: int

    def dump(self) -> bytes:
        """Returns the body of a snapshot."""
        ...

    def load(self, body: Body) -> None:
        """Replaces the state by a first model, or the body of a snapshot."""
        ...

    def is_finite(self, body: Body) -> bool:
        """Returns whether all numbers of a change are finite."""
        ...

    def apply(self, changes: Sequence[tuple[Change, Body]], step: int) -> None:
        """Takes the outer step of a round that ends at this step of the run."""
        ...


def parse_manifest(content: bytes) -> dict[str, Any]:
    """Returns the fields of a manifest, or raises a `ValueError` with a remedy."""
    try:
        manifest = bounded_json.loads(content, files.MAX_JSON_BYTES)
        number = manifest["format"]
    except (ValueError, TypeError, KeyError):
        raise ValueError(
            f"{files.MANIFEST} at this address is not that of a run of sites: pass the "
            "address of a run, or an empty folder or prefix for a new one."
        ) from None
    if number != files.FORMAT:
        raise ValueError(
            f"the run has format {number!r}, and this version of decentral_jax reads "
            f"format {files.FORMAT}: install the version that has written it."
        )
    return manifest


class Follower:
    """Keeps a model up to date with the log.

    Args:
      manifest: Content of the run's manifest.
      model: Its state does not matter; `start` replaces it.
      poll: Seconds between two questions to the store.
    """

    def __init__(self, manifest: bytes, model: Model, poll: float):
        self.model = model
        self.position = Position(0, 0, files.digest_of(manifest), [])
        self._first = parse_manifest(manifest)["first"]
        self._poll = poll
        # Changes of the present round that have been downloaded, by their digests.
        self._downloaded: dict[str, bytes] = {}

    def start(self) -> Steps[None]:
        """Loads the run's present model."""
        if not (yield from self._load_later_snapshot()):
            key = files.first_key(self._first)
            content = yield Get(key, self.model.snapshot_bytes)
            if content is None or files.digest_of(content) != self._first:
                raise ValueError(
                    f"{key} of the run is missing or damaged, and there is no "
                    "snapshot: restore it from a copy, or start a new run at another "
                    "address."
                )
            self.model.load(content)
        yield from self.catch_up()

    def catch_up(self) -> Steps[None]:
        """Applies all records that exist."""
        while (content := (yield from self._get_record())) is not None:
            yield from self._follow(content)

    def _get_record(self) -> Steps[bytes | None]:
        return (yield Get(files.record_key(self.position.round), files.MAX_JSON_BYTES))

    def _get_change(self, site: str) -> Steps[bytes | None]:
        key = files.site_key(self.position.round, site, "change")
        return (yield Get(key, self.model.change_bytes + files.MAX_SEAL_BYTES))

    def _follow(self, content: bytes) -> Steps[Record]:
        """Applies the present round's record, or skips it by a later snapshot."""
        number = self.position.round
        record = files.decode_record(content, number)
        if record.previous != self.position.digest:
            raise ValueError(
                f"{files.record_key(number)} does not continue the rounds before it, "
                "so files of two runs are mixed: start a new run at an empty address."
            )
        for _ in range(TRIES):
            if (yield from self._download(record)):
                changes = [
                    (change, files.unseal(self._downloaded[digest])[1])
                    for digest, change in record.changes.items()
                ]
                self.model.apply(changes, record.step)
                sites = [change.site for change in record.changes.values()]
                digest = files.digest_of(content)
                self._move_to(Position(number + 1, record.step, digest, sites))
                return record
            # Changes are deleted only after a later snapshot has been written.
            if (yield from self._load_later_snapshot()):
                return record
            yield Sleep(self._poll)
        raise ValueError(
            f"a change in {files.changes_folder(number)} of the run is missing or "
            "damaged, and there is no later snapshot: restore it from a copy, or start "
            "this site again when a running one has written a snapshot."
        )

    def _download(self, record: Record) -> Steps[bool]:
        """Fetches the changes that a record lists; returns whether all are intact."""
        for digest, change in record.changes.items():
            if digest not in self._downloaded:
                content = yield from self._get_change(change.site)
                if content is None or files.digest_of(content) != digest:
                    return False
                self._downloaded[digest] = content
        return True

    def _load_later_snapshot(self) -> Steps[bool]:
        """Loads the latest intact snapshot, if it is ahead of the model."""
        numbers = filter(None, map(files.round_in, (yield List("snapshots"))))
        limit = self.model.snapshot_bytes + files.MAX_SEAL_BYTES
        for number in sorted(numbers, reverse=True):
            if number <= self.position.round:
                break
            if self._load((yield Get(files.snapshot_key(number), limit)), number):
                return True
        return False

    def _load(self, content: bytes | None, number: int) -> bool:
        """Loads the snapshot before a round, unless it is missing or damaged."""
        try:
            header, body = files.unseal(content or b"")
            position = Position(**header)
        except (ValueError, TypeError):
            return False
        if position.round != number or len(body) != self.model.snapshot_bytes:
            return False
        self.model.load(body)
        self._move_to(position)
        return True

    def _move_to(self, position: Position) -> None:
        self.position, self._downloaded = position, {}
