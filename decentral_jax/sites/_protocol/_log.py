"""Reading a run: its snapshots, and its log of rounds.

Like all of the protocol, this module has no sockets, threads, clocks, or arrays; see
`_requests`.
"""

import logging
import math
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Body, Change, Position, Record
from decentral_jax.sites._protocol._history import beyond_gap
from decentral_jax.sites._protocol._manifest import FORK, first_step_of, parse_manifest
from decentral_jax.sites._protocol._requests import (
    Compute,
    Exists,
    Get,
    List,
    Sleep,
    Steps,
    Together,
)
from decentral_jax.sites._protocol._transfers import Sections, download_sections

logger = logging.getLogger("decentral_jax.sites")

FIRST_PAUSE = 0.02  # seconds of a site that waits
QUICK_TRIES = 3  # to read a round, after which a file counts as damaged or lost
MERGING_POLLS = 50  # for which a reader waits for the sites to merge the last round


class Mean(Protocol):
    """The weighted mean of changes, which gets its parts in any order."""

    def add(self, part: int, bodies: Sequence[Body]) -> None:
        """Takes one part of each change."""
        ...

    def add_merged(self, part: int, body: Body) -> None:
        """Takes a result of `Fragment.merge`."""
        ...


class Fragment(Protocol):
    """What one round exchanges of the common model."""

    part_bytes: list[int]  # length of each part of a change
    merged_bytes: list[int]  # and of the mean of many changes

    @property
    def most_unmerged(self) -> int:
        """With more changes, sites download their mean, and not each of them."""
        ...

    def is_finite(self, part: int, body: Body) -> bool:
        """Returns whether all numbers in a part of a change are finite."""
        ...

    def merge(
        self, changes: Sequence[Change], part: int, bodies: Sequence[Body]
    ) -> bytes:
        """Returns a part of the mean of the changes. An empty body counts as 0."""
        ...

    def new_mean(self, weights: Sequence[float]) -> Mean:
        """Returns a mean without parts, for the model as it is now."""
        ...

    def apply(self, changes: Sequence[Change], mean: Any, step: int) -> None:
        """Takes the outer step with a whole mean, for a round that ends at a step."""
        ...


class Model(Protocol):
    """The common model and the state of its outer step."""

    section_bytes: int  # at most

    @property
    def fragments(self) -> Sequence[Fragment]:
        """The parts of the model that take turns; with a period, there is one."""
        ...

    def squared_norm(self) -> float:
        """Returns that of all trained parameters."""
        ...

    def new_sections(self) -> Sections:
        """Returns room for a model, which is empty."""
        ...

    def dump(self, *, momentum: bool = True) -> Sections:
        """Returns a copy of the state."""
        ...

    def load(self, sections: Sections) -> None:
        """Replaces the state by such a copy, or by a first model."""
        ...


def max_change_bytes(fragment: Fragment) -> int:
    """Returns the limit for the file that describes a change."""
    return files.MAX_SEAL_BYTES + files.DIGEST_BYTES * len(fragment.part_bytes)


def with_untrained(record: Record) -> list[Change]:
    """Returns the changes that come with untrained leaves, the foremost first."""
    changes = [x for x in record.changes.values() if x.untrained and x.weight > 0]
    return sorted(changes, key=lambda x: -x.step)


class _PartialMean(NamedTuple):
    """A mean, and what has gone into it."""

    weights: list[float]
    mean: Mean
    # Both by the numbers of the parts.
    bodies: dict[int, list[bytes]]
    latest: dict[int, list[bytes]]  # that are to go into it


class Follower:
    """Keeps a model up to date with the log, and writes nothing.

    Args:
      manifest: Content of the run's manifest.
      model: Its state does not matter; `start` replaces it.
      poll: Seconds between two questions to the store.
      until: The number of rounds after which to stop.

    Attributes:
      untrained: The bytes of the untrained leaves, if the run has any.
    """

    # A site warns after so many rounds of replay: those of two snapshots.
    _long_replay: float = math.inf

    def __init__(
        self, manifest: bytes, model: Model, poll: float, until: float = math.inf
    ):
        self.model = model
        fields = parse_manifest(manifest)
        self.position = Position(
            round=0,
            step=first_step_of(fields),
            digest=files.digest_of(manifest),
            sites=[],
            rounds_at_step=len(model.fragments) if fields["period"] is None else None,
            untrained=fields.get("first_untrained"),
        )
        self.untrained: bytes | None = None
        self._first = fields["first"]
        self._until = until
        self._poll = poll
        self._downloaded: dict[str, bytes] = {}  # files of the present round, by key
        self._under_way: set[str] = set()  # keys of downloads
        self._sound: set[tuple[str, str]] = set()  # keys and digests of checked parts
        self._mean: _PartialMean | None = None  # of the present round

    @property
    def is_settled(self) -> bool:
        """Whether each fragment has been exchanged at the run's present step."""
        at_step = self.position.rounds_at_step
        return at_step is None or at_step >= len(self.model.fragments)

    @property
    def _fragment(self) -> Fragment:
        """The fragment of the present round."""
        return self._fragment_of(self.position.round)

    def _fragment_of(self, number: int) -> Fragment:
        return self.model.fragments[number % len(self.model.fragments)]

    def _is_merged(self, changes: int) -> bool:
        """Returns whether, of so many changes, sites download only their mean."""
        return changes > self._fragment.most_unmerged

    def start(self, guess: Sections, goal: float = math.inf) -> Steps[None]:
        """Loads the run's present model; `guess` may have sections of its first one.

        `goal` is as in `catch_up`.
        """
        is_loaded = yield from self._load_later_snapshot()
        if not is_loaded:
            is_loaded = yield from self._load(
                "first", self._first, self.position, guess
            )
        if not is_loaded:
            raise ValueError(
                "the first model of the run is missing or damaged, and there is no "
                "snapshot: restore the folder first from a copy, or start a new run at "
                "another address."
            )
        yield from self.catch_up(goal)
        # A site that took a gap for the end of the log would decide that round again.
        while self.position.round < self._until and (
            yield from beyond_gap(files.record_key, self.position.round)
        ):
            key = files.record_key(self.position.round)
            yield from self._skip(f"{key} of the run is missing", self.position.round)
            yield from self.catch_up(goal)

    def catch_up(self, goal: float = math.inf) -> Steps[None]:
        """Applies the records that exist, until the model has at least `goal` rounds.

        Without a goal, a slow link may never get to the end of a run that goes on.
        """
        start = self.position.round
        while self.position.round < min(goal, self._until):
            if (content := (yield from self._get_record())) is None:
                return
            start = self._note_replay(start)
            yield from self._follow(content)

    def _note_replay(self, start: int) -> int:
        """Warns of a long replay since a round; returns the round to count from."""
        if self.position.round - start < self._long_replay:
            return start
        logger.warning(
            "this site still replays old rounds, now round %d. If its link is too slow "
            "to gain on the others, the run needs a longer period",
            self.position.round,
        )
        return self.position.round

    def _get_record(self) -> Steps[bytes | None]:
        return (yield Get(files.record_key(self.position.round), files.MAX_JSON_BYTES))

    def _follow(self, content: bytes) -> Steps[Record]:
        """Applies the present round's record, or skips it by a later snapshot.

        In place of a record that is damaged, it returns one without changes.
        """
        number = self.position.round
        empty = Record(self.position.digest, self.position.step, {}, {}, [])
        try:
            record = files.decode_record(content, number)
        except ValueError as error:
            yield from self._skip(str(error), number)
            return empty
        if record.previous != self.position.digest:
            fault = (
                f"{files.record_key(number)} does not continue the rounds before it, "
                "so a record is damaged, or files of two runs are mixed"
            )
            yield from self._skip(fault, max(number - 1, 0))
            return empty
        self._note_record(record)
        for _ in range(QUICK_TRIES):
            if (yield from self._apply(record, files.digest_of(content))):
                return record
            # Changes are deleted only after a later snapshot has been written.
            if (yield from self._load_later_snapshot()):
                return record
            yield Sleep(self._poll)
        fault = f"a change of round {number} of the run is missing or damaged"
        yield from self._skip(fault, number)
        return record

    def _note_record(self, record: Record) -> None:
        """Learns from the present round's record, before it is applied."""

    def _skip(self, fault: str, last_sound: int) -> Steps[None]:
        """Gets past a damaged round by a later snapshot, or raises a `ValueError`."""
        if not (yield from self._await_snapshot(fault)):
            raise ValueError(
                f"{fault}, and no later snapshot is there: restore the file from a "
                "copy, or go on from the model before it in a new run, with "
                f"{FORK} --at {last_sound}"
            )

    def _await_snapshot(self, fault: str) -> Steps[bool]:
        """Loads a later snapshot. A site also asks for one, and waits for it."""
        return (yield from self._load_later_snapshot())

    def _apply(self, record: Record, digest: str) -> Steps[bool]:
        """Moves past the present round, unless a file is missing or damaged."""
        untrained = yield from self._get_untrained(record)
        is_merged = self._is_merged(len(record.changes))
        apply = self._apply_merged if is_merged else self._apply_changes
        if not (yield from apply(record)):
            return False
        number, step, _, _, at_step, of_untrained = self.position
        if at_step is not None:
            at_step = at_step + 1 if record.step == step else 1
        if untrained:
            self.untrained, of_untrained = untrained, files.digest_of(untrained)
        sites = [change.site for change in record.changes.values()]
        self._move_to(
            Position(number + 1, record.step, digest, sites, at_step, of_untrained)
        )
        return True

    def _get_untrained(self, record: Record) -> Steps[bytes | None]:
        """Returns the untrained leaves of the foremost site whose file is intact."""
        length = len(self.untrained or b"")
        for change in with_untrained(record):
            if length and change.untrained:
                key = files.untrained_key(self.position.round, change.site)
                content = yield from self._verified(key, change.untrained, length)
                if len(content or b"") == length:
                    return content
        return None

    def _move_to(self, position: Position) -> None:
        self.position = position
        self._downloaded = {}
        self._sound = set()
        self._mean = None

    # Changes

    def _download(self, key: str, max_bytes: int) -> Steps[bytes | None]:
        while key in self._under_way:
            yield Sleep(FIRST_PAUSE)
        if key not in self._downloaded:
            self._under_way.add(key)
            content = yield Get(key, max_bytes)
            self._under_way.remove(key)
            if content is None:
                return None
            self._downloaded[key] = content
        return self._downloaded[key]

    def _verified(self, key: str, digest: str, max_bytes: int) -> Steps[bytes | None]:
        """Returns a file; None if it is missing, and b"" if it is damaged."""
        content = yield from self._download(key, max_bytes)
        if content is not None and files.digest_of(content) != digest:
            del self._downloaded[key]
            self._sound = {x for x in self._sound if x[0] != key}
            return b""
        return content

    @property
    def _max_change_bytes(self) -> int:
        return max_change_bytes(self._fragment)

    def _get_part(self, site: str, part: int, digest: str) -> Steps[bytes | None]:
        """Returns a part of a change; None if it is missing, and b"" if unsound."""
        key = files.part_key(self.position.round, site, part)
        length = self._fragment.part_bytes[part]
        if (key, digest) in self._sound:
            return self._downloaded[key]
        if body := (yield from self._verified(key, digest, length)):
            if not (len(body) == length and self._fragment.is_finite(part, body)):
                return b""
            self._sound.add((key, digest))
        return body

    def _digests_of_parts(self, record: Record) -> Steps[dict[str, list[str]] | None]:
        """Reads the listed changes' files; None unless all of them are intact."""
        sites = [change.site for change in record.changes.values()]
        keys = [files.site_key(self.position.round, site, "change") for site in sites]
        contents = yield Together(
            [
                self._verified(key, digest, self._max_change_bytes)
                for key, digest in zip(keys, record.changes, strict=True)
            ]
        )
        if not all(contents):
            return None
        lists = [files.digests_in(x) for x in contents]
        return dict(zip(sites, lists, strict=True))

    def _get_parts(self, digests: dict[str, list[str]], part: int) -> Steps[list]:
        """Returns the results of `_get_part` for one part of several changes."""
        reads = [self._get_part(site, part, x[part]) for site, x in digests.items()]
        return (yield Together(reads))

    def _mean_of(self, weights: list[float]) -> _PartialMean:
        """Returns the round's mean, and begins it anew if the weights are others."""
        if self._mean is None or self._mean.weights != weights:
            self._mean = _PartialMean(weights, self._fragment.new_mean(weights), {}, {})
        return self._mean

    def _add(self, weights: list[float], part: int, bodies: list[bytes]) -> Steps[None]:
        """Averages a part, unless that has been done with the same bytes."""
        _, mean, added, latest = self._mean_of(weights)

        def add() -> None:
            # An early guess must not overwrite the bytes that the record lists.
            if latest[part] is bodies:
                mean.add(part, bodies)

        if added.get(part) != bodies:
            added.pop(part, None)  # which is about to be overwritten
            latest[part] = bodies
            yield Compute(add)
            if latest[part] is bodies:
                added[part] = bodies

    def _average(
        self, weights: list[float], digests: dict[str, list[str]]
    ) -> Steps[set[str]]:
        """Completes the mean, or returns the sites with missing or unsound parts.

        Each part is decoded while the next ones are on their way.
        """
        failed = set()

        def add(part: int) -> Steps[None]:
            bodies = yield from self._get_parts(digests, part)
            pairs = zip(digests, bodies, strict=True)
            failed.update(site for site, body in pairs if not body)
            if not failed:
                yield from self._add(weights, part, bodies)

        parts = range(len(self._fragment.part_bytes))
        yield Together([add(k) for k in parts], width=4)
        return failed

    def _apply_changes(self, record: Record) -> Steps[bool]:
        """Takes the outer step, unless a change is missing or damaged."""
        changes = [*record.changes.values()]
        weights = [change.weight for change in changes]
        digests = yield from self._digests_of_parts(record)
        if digests is None or (yield from self._average(weights, digests)):
            return False
        mean = self._mean_of(weights).mean
        yield Compute(lambda: self._fragment.apply(changes, mean, record.step))
        return True

    # Means of many changes

    def _apply_merged(self, record: Record) -> Steps[bool]:
        """Takes the outer step, and adds sites with damaged parts to `left_out`."""
        merged = [x for x in (yield from self._collect_merged(record)) if x]
        if len(merged) < len(self._fragment.part_bytes):
            return False
        changes = [*record.changes.values()]
        key = files.site_key(self.position.round, changes[0].site, "change")
        if not (yield from self._are_original(merged, key)):
            return False
        mean = self._fragment.new_mean([change.weight for change in changes])
        for part, (header, body) in enumerate(map(files.unseal, merged)):
            mean.add_merged(part, body)
            record.left_out.update(dict.fromkeys(header["without"], "partly damaged"))
        yield Compute(lambda: self._fragment.apply(changes, mean, record.step))
        return True

    def _are_original(self, merged: list[bytes], change_key: str) -> Steps[bool]:
        """Returns whether merged parts are those that all other sites have applied.

        A site that has slept may merge a round again after its clean-up, with other
        rounding. The clean-up deletes changes first, so one that is still there after
        the parts were read shows that these are the original ones.
        """
        return (yield Exists(change_key))

    def _collect_merged(self, record: Record) -> Steps[list[bytes | None]]:
        """Returns the results of `_merged` for each part."""
        number, parts = self.position.round, range(len(self._fragment.part_bytes))
        # To merge a part itself, a reader would have to download all of its changes.
        for _ in range(MERGING_POLLS):
            if (yield Exists(files.record_key(number + 1))):
                break
            if len((yield List(files.of_round("merged", number)))) >= len(parts):
                break
            yield Sleep(self._poll)
        return (yield Together([self._merged(record, k) for k in parts], width=2))

    def _merged(
        self, record: Record, part: int, *, looks_first: bool = True
    ) -> Steps[bytes | None]:
        """Reads a part of the mean, or computes it; None if changes are missing."""
        key = files.merged_key(self.position.round, part)
        limit = self._fragment.merged_bytes[part] + files.MAX_SEAL_BYTES
        content = self._downloaded.pop(key, None)
        if content is None and looks_first:
            content = yield Get(key, limit)
        if content is None and (own := (yield from self._merge(record, part))):
            content = yield from self._publish(key, own, limit)
        if content is None or files.is_intact(content):
            return content
        return (yield from self._merge(record, part))

    def _merge(self, record: Record, part: int) -> Steps[bytes | None]:
        if (digests := (yield from self._digests_of_parts(record))) is None:
            return None
        bodies = yield from self._get_parts(digests, part)
        for site in digests:
            key = files.part_key(self.position.round, site, part)
            self._downloaded.pop(key, None)
            self._sound.discard((key, digests[site][part]))
        # A missing part has been deleted with its round, and must not count as 0.
        if None in bodies:
            return None
        without = [site for site, body in zip(digests, bodies, strict=True) if not body]
        changes = [*record.changes.values()]
        mean = yield Compute(lambda: self._fragment.merge(changes, part, bodies))
        return files.seal({"without": without}, mean)

    def _publish(self, key: str, content: bytes, max_bytes: int) -> Steps[bytes]:
        """Returns the content that counts. A site offers its own to the others."""
        yield from ()
        return content

    # Snapshots

    def _load_later_snapshot(self, lead: int = 0) -> Steps[bool]:
        """Loads the latest intact snapshot, if it is more than `lead` rounds ahead."""
        numbers = filter(None, map(files.round_in, (yield List("snapshots"))))
        for number in sorted((x for x in numbers if x <= self._until), reverse=True):
            if number <= self.position.round + lead:
                break
            content = yield Get(files.snapshot_key(number), files.MAX_JSON_BYTES)
            room = self.model.new_sections()
            if (yield from self._load_snapshot(content or b"", number, room)):
                return True
        return False

    def _load_snapshot(
        self, content: bytes, number: int, guess: Sections
    ) -> Steps[bool]:
        """Loads the snapshot before a round, unless it is incomplete or damaged."""
        try:
            header, body = files.unseal(content)
            position = files.from_fields(Position, header)
        except (ValueError, TypeError, AttributeError):
            return False
        folder, digests = files.of_round("sections", number), files.split_digests(body)
        if position.round != number:
            return False
        return (yield from self._load(folder, digests, position, guess))

    def _load(
        self, folder: str, digests: list[str], position: Position, guess: Sections
    ) -> Steps[bool]:
        """Loads a model, and moves to its position, if all its sections are intact."""
        untrained = None
        if position.untrained:
            key = f"{folder}/{position.untrained}"
            untrained = yield Get(key, files.MAX_UNTRAINED_BYTES)
            if files.digest_of(untrained or b"") != position.untrained:
                return False
        limit = self.model.section_bytes
        if not (yield from download_sections(folder, digests, limit, guess)):
            return False
        self.model.load(guess)
        self.untrained = untrained
        self._move_to(position)
        return True
