"""The protocol by which sites agree on rounds.

A round is decided by whoever first creates its record. Everyone else reads that record
and obeys it, so clocks and late listings affect only who is in it.
"""

import logging
import math
import random
from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Change, Record
from decentral_jax.sites._protocol import _history, _outliers, _snapshots
from decentral_jax.sites._protocol._history import count_rounds
from decentral_jax.sites._protocol._log import FIRST_PAUSE, Follower, Model
from decentral_jax.sites._protocol._requests import (
    Compute,
    Create,
    List,
    Sleep,
    Steps,
    Together,
)
from decentral_jax.sites._protocol._snapshots import Snapshot
from decentral_jax.sites._protocol._transfers import TRIES, decide, upload
from decentral_jax.sites._protocol._troubles import Troubles

logger = logging.getLogger("decentral_jax.sites")

# How often a site that cannot get past a round goes on waiting, if the run goes on.
MOST_WAITS = 30
QUORUM_SECONDS = 10.0  # at least, before a site says that it waits for a quorum
# Parts that are on their way at once. Each transfer is slow while the other direction
# delays its ACKs, but too many of them overflow a router's queue.
UPLOADS = 16
DOWNLOADS = 8  # merged parts, in each of two lanes


class Timing(NamedTuple):
    """When a site proposes a record; see `Site`."""

    quorum: int
    grace: float
    poll: float


class Compressor(Protocol):
    """Makes the parts of a site's change, each just before its upload."""

    def __call__(self, part: int, /) -> tuple[bytes, float]:
        """Returns a part, and its squared norm before compression."""
        ...


class Member(Follower):
    """What a site does in the protocol, with or without a period.

    Args:
      site: A name that no other site has, or has had, in this run.
      manifest: Content of the run's manifest.
      model: Its state does not matter; `start` replaces it.
      timing: When to propose a record.
      troubles: Those of the site.

    Attributes:
      own_untrained: The site's untrained leaves, which go with its first fragment.
    """

    def __init__(
        self,
        site: str,
        manifest: bytes,
        model: Model,
        timing: Timing,
        troubles: Troubles,
    ):
        super().__init__(manifest, model, timing.poll)
        self.site = site
        self._timing = timing
        # Whether the present round's record is new, so that nothing is merged yet.
        self._has_awaited_record = False
        self._listed: dict[int, list[Change]] = {}  # by recent round
        # By fragment, the sites whose last steps in it have been left out as too large.
        self._retrying: list[set[str]] = [set() for _ in model.fragments]
        self._troubles = troubles
        self.own_untrained: bytes | None = None

    @property
    def lacks_quorum(self) -> bool:
        """Whether the present round has waited for its quorum for long."""
        return "no_quorum" in self._troubles.present

    def snapshot(self) -> Snapshot:
        return Snapshot(self.position, self.model.dump(), self.untrained)

    def recent_changes(self, number: int) -> Steps[list[list[Change]]]:
        """Returns the changes of the last rounds with the fragment of a round."""
        count = len(self.model.fragments)
        numbers = range(number - count, -1, -count)[: _outliers.RECENT_ROUNDS]

        def read(earlier: int) -> Steps[None]:
            record = yield from _history.intact_record(earlier)
            self._listed[earlier] = [*record.changes.values()] if record else []

        if unread := [read(x) for x in numbers if x not in self._listed]:
            yield Together(unread)
        return [self._listed.get(x, []) for x in numbers]

    def leave(self) -> Steps[None]:
        """Tells the others not to wait, also if an exchange was under way."""
        for number in self.position.round, self.position.round + 1:
            yield Create(files.site_key(number, self.site, "leaves"), b"")

    def finish(self) -> Steps[None]:
        """Replaces the model by this round's snapshot, so that all have its bits."""
        number, snapshot = self.position.round, self.snapshot()
        content = yield from _snapshots.write(self.site, snapshot, self._poll)
        if not (yield from self._load_snapshot(content, number, snapshot.sections)):
            raise ValueError(
                f"{files.snapshot_key(number)} of the run is damaged: delete it and "
                f"{files.of_round('sections', number)}, and start this site again."
            )

    def _note_record(self, record: Record) -> None:
        self._troubles.clear("no_quorum")
        number = self.position.round
        oldest = number - len(self.model.fragments) * _outliers.RECENT_ROUNDS
        self._listed = {k: x for k, x in self._listed.items() if k >= oldest}
        self._listed[number] = [*record.changes.values()]
        retrying = self._retrying[number % len(self._retrying)]
        retrying -= {change.site for change in record.changes.values() if change.steps}
        retrying |= {x for x, fault in record.left_out.items() if fault == "too large"}

    def _await_snapshot(self, fault: str) -> Steps[bool]:
        if (yield from self._load_later_snapshot()):
            return True
        logger.info("%s: this site asks the running ones for a snapshot", fault)
        rounds = yield from count_rounds()
        for _ in range(MOST_WAITS):
            yield Create(files.of_round("wanted", self.position.round), b"")
            for _ in range(TRIES):
                yield Sleep(self._poll)
                if (yield from self._load_later_snapshot()):
                    return True
            before, rounds = rounds, (yield from count_rounds())
            if rounds == before:
                break
        return False

    def _note_wait(self, delivered: int, start: float, now: float) -> None:
        """Notes if the present round has waited for a quorum for long."""
        quorum, grace, _ = self._timing
        seconds = now - start
        if delivered < quorum and seconds >= max(grace, QUORUM_SECONDS):
            self._troubles.note(
                "no_quorum",
                now,
                "round %d has waited %.0f seconds for its quorum, and has %d of %d "
                "changes: start more sites, or start this one with a lower quorum",
                self.position.round,
                seconds,
                delivered,
                quorum,
            )

    def _notify(self, notice: str, content: bytes = b"") -> Steps[None]:
        yield Create(files.site_key(self.position.round, self.site, notice), content)

    @property
    def _base(self) -> str:
        """What a change of the present round must have as `previous`."""
        return self.position.digest

    def _pause(self, waited: float) -> float:
        """Seconds until the next question to the store, after waiting for so long."""
        return self._poll

    def _merging_grace(self, record: Record) -> float:
        """Seconds without a merged part, after which a site merges the missing ones."""
        return self._timing.grace

    def _mergers(self, record: Record) -> list[str]:
        """Returns the sites that take the parts of a round's mean in turn."""
        return [change.site for change in record.changes.values()]

    def _deliver(
        self, number: int, change: Change, compress: Compressor, at_once: bool = False
    ) -> Steps[bytes]:
        """Uploads the parts of a change for a round, then its file; returns that.

        With `at_once`, the file does not wait for the parts.
        """
        held: list[Steps[None]] = []  # writes that go together with the last one

        def write(key: str, content: bytes) -> Steps[None]:
            if number == self.position.round:
                self._downloaded[key] = content
            if at_once:
                held.append(upload(key, content, self._poll))
            else:
                yield from upload(key, content, self._poll)

        def send(part: int) -> Steps[tuple[str, float]]:
            body, squared_norm = yield Compute(lambda: compress(part))
            yield from write(files.part_key(number, self.site, part), body)
            return files.digest_of(body), squared_norm

        untrained = self.own_untrained
        is_due = number % len(self.model.fragments) == 0
        if is_due and untrained and untrained != self.untrained:
            yield from write(files.untrained_key(number, self.site), untrained)
            change = change._replace(untrained=files.digest_of(untrained))
        parts = range(len(self._fragment_of(number).part_bytes))
        sent = yield Together([send(k) for k in parts], UPLOADS)
        digests, norms = zip(*sent, strict=True)
        content = files.encode_change(change._replace(squared_norm=sum(norms)), digests)
        yield from write(files.site_key(number, self.site, "change"), content)
        yield Together(held)
        return content

    def _list(self, kind: str) -> Steps[list[str]]:
        """Returns the names in a folder of the present round."""
        return (yield List(files.of_round(kind, self.position.round)))

    def _decide(self, proposal: Record, turn: int, spacing: float) -> Steps[bytes]:
        """Returns the round's record. Sites propose in turns, to spare the store."""
        now = yield Sleep(0.0)
        own_turn, pauses = now + turn * spacing, pauses_up_to(spacing / 5)
        while now < own_turn:
            if (content := (yield from self._get_record())) is not None:
                return content
            now = yield Sleep(next(pauses))
        key = files.record_key(self.position.round)
        return (yield from decide(key, files.encode_record(proposal), self._poll))

    def _read_change(self, site: str, changes: dict[str, bytes]) -> Steps[None]:
        key = files.site_key(self.position.round, site, "change")
        content = yield from self._download(key, self._max_change_bytes)
        if content is not None:
            changes[site] = content

    def _proposal(self, contents: dict[str, bytes], missing: set[str]) -> Steps[Record]:
        """Returns a record that lists the sound changes among these."""
        changes, digests, left_out, step = {}, {}, {}, self.position.step
        for site, content in sorted(contents.items()):
            try:
                header, body = files.unseal(content)
                change = files.as_change(header)
            except ValueError:
                left_out[site] = "damaged"
                continue
            digests[site] = files.split_digests(body)
            fits = len(digests[site]) == len(self._fragment.part_bytes)
            if not fits or change[:2] != (site, self._base):
                left_out[site] = "of another model"
                continue
            # A site that finishes must reach its step, even if its model is unsound.
            step = max(step, 0 if change.steps else change.step)
            if all(0 <= x < math.inf for x in (change.weight, change.squared_norm)):
                changes[site] = change
            else:
                left_out[site] = "not finite"
        number, count = self.position.round, len(self.model.fragments)
        too_large = yield from _outliers.too_large(
            [*changes.values()],
            (yield from self.recent_changes(number)),
            self.model.squared_norm,
            self._retrying[number % count],
            run_step=self.position.step,
            earlier=range(number % count, number, count),
        )
        left_out |= dict.fromkeys(sorted(too_large), "too large")
        sound = {
            files.digest_of(contents[site]): change
            for site, change in changes.items()
            if site not in left_out
        }
        # Of many changes, nobody reads all parts: whoever merges one checks it.
        if not self._is_merged(len(sound)):
            of_sound = {x.site: digests[x.site] for x in sound.values()}
            weights = [change.weight for change in sound.values()]
            damaged = yield from self._average(weights, of_sound)
            left_out |= dict.fromkeys(sorted(damaged), "damaged")
        listed = {key: x for key, x in sound.items() if x.site not in left_out}
        # Steps that are left out do not use up the run.
        step = max([step, *(x.step for x in listed.values())])
        return Record(self.position.digest, step, listed, left_out, sorted(missing))

    def _own_parts(self, mergers: list[str]) -> list[int]:
        """Returns the parts of the present round that this site merges."""
        number, parts = self.position.round, range(len(self._fragment.part_bytes))
        # With fewer parts than sites, the work moves on from round to round.
        return [k for k in parts if mergers[(k + number) % len(mergers)] == self.site]

    def _collect_merged(self, record: Record) -> Steps[list[bytes | None]]:
        """Merges this site's parts, and meanwhile reads those of the others.

        When no part has come for the grace time, each site merges the missing ones.
        """
        parts = range(len(self._fragment.part_bytes))
        own = self._own_parts(self._mergers(record))
        merged: dict[int, bytes | None] = {}
        waiting = [k for k in parts if k not in own]  # that are not seen yet
        listed: list[int] = []  # that are seen, and not asked for yet

        def collect(part: int, *, looks_first: bool = True) -> Steps[None]:
            merged[part] = yield from self._merged(
                record, part, looks_first=looks_first
            )

        def merge() -> Steps[None]:
            looks_first = not self._has_awaited_record
            yield Together([collect(k, looks_first=looks_first) for k in own], width=4)

        def watch() -> Steps[None]:
            now = start = last_news = yield Sleep(0.0)
            while waiting:
                if new := (yield from self._find_merged(waiting)):
                    listed.extend(new)
                    waiting[:] = [k for k in waiting if k not in new]
                # The others need about as long to merge as this site does.
                if new or not merged.keys() >= set(own):
                    last_news = now
                elif now - last_news >= self._merging_grace(record):
                    # In its own order, a site finds most parts done by the others.
                    random.Random(self.site).shuffle(waiting)
                    yield Together([collect(k) for k in waiting], width=1)
                    waiting.clear()
                now = yield Sleep(self._pause(now - start) if waiting else 0.0)

        def read() -> Steps[None]:
            while listed or waiting:
                if batch := listed[:DOWNLOADS]:
                    del listed[:DOWNLOADS]
                    yield Together([collect(k) for k in batch], DOWNLOADS)
                else:
                    yield Sleep(max(self._pause(0.0) / 4, FIRST_PAUSE / 2))

        yield Together([merge(), watch(), read(), read()])
        return [merged[k] for k in parts]

    def _find_merged(self, parts: list[int]) -> Steps[list[int]]:
        """Returns those of some parts of the present round's mean that are there."""
        names = set((yield from self._list("merged")))
        return [k for k in parts if str(k) in names]

    def _publish(self, key: str, content: bytes, max_bytes: int) -> Steps[bytes]:
        # The others read it in the same time, and all must go on from the same bytes.
        return (yield from decide(key, content, self._poll, max_bytes, reads_back=True))


def pauses_up_to(longest: float) -> Iterator[float]:
    """Yields seconds that double, until they reach the longest pause."""
    pause = FIRST_PAUSE
    while True:
        pause = min(2 * pause, longest)
        yield pause


def sites_with(names: Iterable[str], kind: str) -> set[str]:
    """Returns the sites that have a file of a kind among listed names."""
    parts = (name.rpartition(".") for name in names)
    return {site for site, _, suffix in parts if suffix == kind}
