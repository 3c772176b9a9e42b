"""The protocol by which sites agree on rounds.

A round is decided by whoever first creates its record. Everyone reads that record back
and obeys it, so clocks and late listings affect only who is in it.
"""

import math
import statistics
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Change, Record
from decentral_jax.sites._log import TRIES, Follower, Model, parse_manifest
from decentral_jax.sites._requests import (
    Create,
    Delete,
    Exists,
    Get,
    List,
    Sleep,
    Steps,
)

# A change is left out if it is this many times longer than the median one. Lengths are
# divided by the root of the steps, by which noise grows.
OUTLIER = 20.0


class Timing(NamedTuple):
    """When a site proposes a record; see `Site`."""

    quorum: int
    grace: float
    poll: float


def check_store(site: str) -> Steps[None]:
    """Checks that the store keeps the first of two writes, on which all else relies."""
    key = f"probes/{site}"
    yield from _upload(key, b"first", poll=1.0)
    yield Create(key, b"other")
    content = yield Get(key, len(b"first"))
    yield Delete(key)
    if content != b"first":
        raise OSError(
            "the store overwrites files that must be created only once: use one with "
            "conditional writes, such as S3, GCS, Azure, or a folder with hard links."
        )


def agree_on_manifest(
    settings: dict[str, Any], first_model: Callable[[], bytes], poll: float
) -> Steps[bytes]:
    """Returns the run's manifest, and begins the run if there is none.

    Raises:
      ValueError: If the run has other settings.
    """
    content = yield Get(files.MANIFEST, files.MAX_JSON_BYTES)
    if content is None:
        # The model comes first, so that no manifest names one that does not exist.
        model = first_model()
        digest = files.digest_of(model)
        yield from _upload(files.first_key(digest), model, poll)
        proposal = files.to_json({"format": files.FORMAT, **settings, "first": digest})
        content = yield from _decide(files.MANIFEST, proposal, poll)
        if parse_manifest(content)["first"] != digest:
            yield Delete(files.first_key(digest))
    manifest = parse_manifest(content)
    for name, value in settings.items():
        if manifest.get(name) != value:
            raise ValueError(
                f"{_difference(name, manifest.get(name), value)}: use the run's "
                "settings and model, or start a new run at another address."
            )
    return content


def _difference(name: str, theirs: Any, ours: Any) -> str:
    if isinstance(theirs, dict) and isinstance(ours, dict):
        key = next(k for k in (*theirs, *ours) if theirs.get(k) != ours.get(k))
        return _difference(f"{name} {key}", theirs.get(key), ours.get(key))
    return f"the run has {name} = {theirs!r}, and this site {ours!r}"


def _upload(key: str, content: bytes, poll: float) -> Steps[None]:
    """Writes a file that nobody else writes, or only with equivalent content."""
    for _ in range(TRIES):
        yield Create(key, content)
        if (yield Exists(key)):
            return
        yield Sleep(poll)
    raise _not_kept(key)


def _decide(
    key: str, proposal: bytes, poll: float, max_bytes: int = files.MAX_JSON_BYTES
) -> Steps[bytes]:
    """Returns the content of a key: the first proposal that any site has made."""
    for _ in range(TRIES):
        yield Create(key, proposal)
        if (content := (yield Get(key, max_bytes))) is not None:
            return content
        yield Sleep(poll)
    raise _not_kept(key)


def _not_kept(key: str) -> OSError:
    return OSError(
        f"the store has not kept {key} after {TRIES} writes: check its rules for "
        "deleting files, and start this site again."
    )


def _sites(names: Iterable[str], kind: str) -> set[str]:
    """Returns the sites that have a file of a kind among listed names."""
    parts = (name.rpartition(".") for name in names)
    return {site for site, _, suffix in parts if suffix == kind}


class Member(Follower):
    """A site's side of the protocol.

    Args:
      site: A name that no other site has, or has had, in this run.
      manifest: Content of the run's manifest.
      model: Its state does not matter; `join` replaces it.
      timing: When to propose a record.
    """

    def __init__(self, site: str, manifest: bytes, model: Model, timing: Timing):
        super().__init__(manifest, model, timing.poll)
        self.site, self._timing = site, timing

    def join(self) -> Steps[None]:
        """Loads the present model. Only in the first round do others wait for it."""
        yield from self.start()
        if self.position.round == 0:
            yield from self._notify("joins")

    def leave(self) -> Steps[None]:
        """Tells the others not to wait for this site."""
        yield from self._notify("leaves")

    def others_are_ready(self) -> Steps[bool]:
        """Returns whether a quorum has ended its local steps of this round."""
        names = yield List(files.changes_folder(self.position.round))
        return len(_sites(names, "ready")) >= self._timing.quorum

    def contribute(self, change: Change, body: bytes) -> Steps[Record]:
        """Offers a change, and returns the record of its round, with or without it.

        Afterward, the model is the run's present one.
        """
        content = yield from self._get_record()
        if content is None:
            yield from self._notify("ready")
            key = files.site_key(self.position.round, self.site, "change")
            sealed = files.seal(change, body)
            yield from _upload(key, sealed, self._poll)
            self._downloaded[files.digest_of(sealed)] = sealed
            content = yield from self._await_record({self.site: sealed})
        record = yield from self._follow(content)
        yield from self.catch_up()
        # Without this notice, a site that is a little late would always be late.
        if self.site not in self.position.sites:
            yield from self._notify("joins")
        return record

    def finish(self) -> Steps[None]:
        """Replaces the model by this round's snapshot, so that all have its bits."""
        number = self.position.round
        key, snapshot = files.snapshot_key(number), self.snapshot()
        limit = self.model.snapshot_bytes + files.MAX_SEAL_BYTES
        if not self._load(
            (yield from _decide(key, snapshot, self._poll, limit)), number
        ):
            raise ValueError(
                f"{key} of the run is damaged: delete it, and start this site again."
            )

    def snapshot(self) -> bytes:
        """Returns the content of a snapshot of the present model."""
        return files.seal(self.position, self.model.dump())

    def _notify(self, notice: str) -> Steps[None]:
        yield Create(files.site_key(self.position.round, self.site, notice), b"")

    def _await_record(self, fetched: dict[str, bytes]) -> Steps[bytes]:
        """Returns the record of the round, and proposes one when it is time.

        That is when a quorum has delivered, and either all expected sites have, or the
        grace time has passed since. Sites propose in turns, which spares the store.
        """
        quorum, grace, poll = self._timing
        number, deadline = self.position.round, math.inf
        now = yield Sleep(0.0)
        while (content := (yield from self._get_record())) is None:
            names = yield List(files.changes_folder(number))
            delivered = _sites(names, "change") | {self.site}
            expected = {*self.position.sites, *_sites(names, "joins")}
            missing = expected - delivered - _sites(names, "leaves")
            # Downloads need not wait for the last site.
            for site in sorted(delivered - fetched.keys()):
                if (change := (yield from self._get_change(site))) is not None:
                    fetched[site] = self._downloaded[files.digest_of(change)] = change
            if len(fetched) >= quorum:
                turn = poll * sorted(fetched).index(self.site)
                deadline = min(deadline, now + turn + (grace if missing else 0.0))
            if now >= deadline:
                proposal = files.encode_record(self._proposal(fetched, missing))
                return (yield from _decide(files.record_key(number), proposal, poll))
            now = yield Sleep(poll)
        return content

    def _proposal(self, fetched: dict[str, bytes], missing: set[str]) -> Record:
        """Returns a record that lists the sound changes among these."""
        changes, left_out, steps = {}, {}, [0]
        for site, content in sorted(fetched.items()):
            try:
                header, body = files.unseal(content)
                change = files.as_change(header)
            except ValueError:
                left_out[site] = "damaged"
                continue
            fits = change.site == site and len(body) == self.model.change_bytes
            if not fits or change.previous != self.position.digest:
                left_out[site] = "of another model"
                continue
            # Even the steps of diverged sites count, so that their loops end.
            steps.append(change.steps)
            numbers = change.weight, change.squared_norm
            if all(0 <= x < math.inf for x in numbers) and self.model.is_finite(body):
                changes[files.digest_of(content)] = change
            else:
                left_out[site] = "not finite"
        for digest in _outliers(changes):
            left_out[changes.pop(digest).site] = "too large"
        step = self.position.step + max(steps)
        return Record(self.position.digest, step, changes, left_out, sorted(missing))


def _outliers(changes: dict[str, Change]) -> list[str]:
    """Returns the digests of changes that are far longer than most."""
    lengths = {
        digest: math.sqrt(change.squared_norm / max(change.steps, 1))
        for digest, change in changes.items()
        if change.squared_norm > 0
    }
    # Of two changes, neither is the usual one.
    if len(lengths) < 3:
        return []
    usual = statistics.median(lengths.values())
    return [digest for digest, length in lengths.items() if length > OUTLIER * usual]


def save_snapshot(number: int, content: bytes, poll: float) -> Steps[None]:
    """Writes a snapshot, and deletes what precedes the one before it.

    Two snapshots remain, in case one is damaged. Records stay: otherwise, a site that
    has slept could decide an old round again.
    """
    yield from _upload(files.snapshot_key(number), content, poll)
    numbers = filter(None, map(files.round_in, (yield List("snapshots"))))
    oldest_kept = max((x for x in numbers if x < number), default=0)
    for folder in "changes", "snapshots":
        for name in (yield List(folder)):
            if (found := files.round_in(name)) is not None and found < oldest_kept:
                yield Delete(f"{folder}/{name}")
