"""The protocol by which sites agree on rounds.

A round is decided by whoever first creates its record. Everyone reads that record back
and obeys it, so clocks and late listings affect only who is in it.
"""

import math
import random
import statistics
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from decentral_jax.sites import _files as files
from decentral_jax.sites import _snapshots
from decentral_jax.sites._files import Change, Record
from decentral_jax.sites._log import Follower, Model
from decentral_jax.sites._requests import Create, List, Sleep, Steps, Together
from decentral_jax.sites._transfers import Sections, decide, upload

# A change is left out if it is this many times longer than the median one, both per
# step, by which progress grows, and per root of the steps, by which noise grows.
OUTLIER = 20.0
# Seconds from which the pauses of a waiting site double, until they reach `poll`.
FIRST_PAUSE = 0.02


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
    """A site's side of the protocol.

    Args:
      site: A name that no other site has, or has had, in this run.
      manifest: Content of the run's manifest.
      model: Its state does not matter; `join` replaces it.
      timing: When to propose a record.
    """

    def __init__(self, site: str, manifest: bytes, model: Model, timing: Timing):
        super().__init__(manifest, model, timing.poll)
        self.site = site
        self._timing = timing

    def join(self, guess: Sections) -> Steps[None]:
        """Loads the present model. Only in the first round do others wait for it."""
        yield from self.start(guess)
        if self.position.round == 0:
            yield from self._notify("joins")

    def leave(self) -> Steps[None]:
        """Tells the others not to wait, also if an exchange was under way."""
        for number in self.position.round, self.position.round + 1:
            yield Create(files.site_key(number, self.site, "leaves"), b"")

    def others_are_ready(self) -> Steps[bool]:
        """Returns whether a quorum has ended its local steps of this round."""
        names = yield List(files.of_round("changes", self.position.round))
        return len(_sites(names, "ready")) >= self._timing.quorum

    def contribute(self, change: Change, compress: Compressor) -> Steps[Record]:
        """Offers a change, and returns the record of its round, with or without it.

        It fills in `previous` and `squared_norm`. Afterward, the model is the run's
        present one.
        """
        content = yield from self._get_record()
        if content is None:
            yield from self._notify("ready")
            # Uploads and downloads share the time, since links have two directions.
            changes: dict[str, bytes] = {}
            parts = [self._deliver(change, compress, changes), self._await(changes)]
            _, content = yield Together(parts)
        record = yield from self._follow(content)
        yield from self.catch_up()
        # Without this notice, a site that is a little late would always be late.
        if self.site not in self.position.sites:
            yield from self._notify("joins")
        return record

    def finish(self) -> Steps[None]:
        """Replaces the model by this round's snapshot, so that all have its bits."""
        number, sections = self.position.round, self.model.dump()
        content = yield from _snapshots.write(
            self.site, self.position, sections, self._poll
        )
        if not (yield from self._load_snapshot(content, number, sections)):
            raise ValueError(
                f"{files.snapshot_key(number)} of the run is damaged: delete it and "
                f"{files.of_round('sections', number)}, and start this site again."
            )

    def _notify(self, notice: str) -> Steps[None]:
        yield Create(files.site_key(self.position.round, self.site, notice), b"")

    def _deliver(
        self, change: Change, compress: Compressor, changes: dict[str, bytes]
    ) -> Steps[None]:
        """Uploads the parts of a change, then its own file, and adds that to these."""
        number = self.position.round

        def send(part: int) -> Steps[tuple[str, float]]:
            key = files.part_key(number, self.site, part)
            body, squared_norm = compress(part)
            self._downloaded[key] = body
            yield from upload(key, body, self._poll)
            return files.digest_of(body), squared_norm

        sent = yield Together([send(k) for k in range(len(self.model.part_bytes))])
        digests, norms = zip(*sent, strict=True)
        change = change._replace(previous=self.position.digest, squared_norm=sum(norms))
        content = files.seal(change._asdict(), files.join_digests(digests))
        key = files.site_key(number, self.site, "change")
        yield from upload(key, content, self._poll)
        changes[self.site] = self._downloaded[key] = content

    def _await(self, changes: dict[str, bytes]) -> Steps[bytes]:
        """Returns the record of the round, and proposes one when it is time.

        That is when this site and a quorum have delivered, and either all expected
        sites have, or the grace time has passed since. Sites propose in turns, which
        spares the store. `changes` collects the files of the changes, by site.
        """
        quorum, grace, poll = self._timing
        number, deadline = self.position.round, math.inf
        now = yield Sleep(0.0)
        pause = FIRST_PAUSE
        while (content := (yield from self._get_record())) is None:
            names = yield List(files.of_round("changes", number))
            unread = _sites(names, "change") - {self.site, *changes}
            yield Together([self._read_change(x, changes) for x in sorted(unread)])
            expected = {*self.position.sites, *_sites(names, "joins")}
            missing = expected - changes.keys() - _sites(names, "leaves")
            if self.site in changes and len(changes) >= quorum:
                turn = poll * sorted(changes).index(self.site)
                deadline = min(deadline, now + turn + (grace if missing else 0.0))
            if now >= deadline:
                record = yield from self._proposal(dict(changes), missing)
                key = files.record_key(number)
                return (yield from decide(key, files.encode_record(record), poll))
            senders = expected | _sites(names, "ready")
            is_few = len(senders) <= files.MOST_UNMERGED
            was_busy = is_few and (yield from self._download_ahead(senders))
            pause = min(2 * pause, poll)
            now = yield Sleep(0.0 if was_busy else pause)
        return content

    def _read_change(self, site: str, changes: dict[str, bytes]) -> Steps[None]:
        key = files.site_key(self.position.round, site, "change")
        content = yield from self._download(key, self._max_change_bytes)
        if content is not None:
            changes[site] = content

    def _download_ahead(self, sites: set[str]) -> Steps[bool]:
        """Downloads the parts that have appeared; returns whether there were any."""
        number = self.position.round
        folder = files.of_round("parts", number)
        listed = {f"{folder}/{name}" for name in (yield List(folder))}
        reads = [
            self._download(key, length)
            for part, length in enumerate(self.model.part_bytes)
            for site in sorted(sites)
            if (key := files.part_key(number, site, part)) in listed
            and key not in self._downloaded
        ]
        # Many connections, since each one is slow while uploads delay its ACKs.
        return any((yield Together(reads, width=24)))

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
            fits = len(digests[site]) == len(self.model.part_bytes)
            if not fits or change[:2] != (site, self.position.digest):
                left_out[site] = "of another model"
                continue
            # Even the steps of diverged sites count, so that their loops end.
            step = max(step, change.step)
            if all(0 <= x < math.inf for x in (change.weight, change.squared_norm)):
                changes[site] = change
            else:
                left_out[site] = "not finite"
        too_large = _outliers(changes.values(), 1) & _outliers(changes.values(), 0.5)
        left_out |= dict.fromkeys(sorted(too_large), "too large")
        sound = [site for site in changes if site not in left_out]
        # Of many changes, nobody reads all parts: whoever merges one checks it.
        if len(sound) <= files.MOST_UNMERGED:
            parts = yield from self._get_all_parts({x: digests[x] for x in sound})
            for bodies in parts:
                pairs = zip(sound, bodies, strict=True)
                left_out |= {site: "damaged" for site, body in pairs if not body}
        listed = {
            files.digest_of(contents[site]): changes[site]
            for site in sound
            if site not in left_out
        }
        return Record(self.position.digest, step, listed, left_out, sorted(missing))

    def _collect_merged(self, record: Record) -> Steps[list[bytes | None]]:
        """Merges this site's parts, and waits for the others'.

        The listed sites take the parts in turn. When no part has come for the grace
        time, each site merges those that are still missing.
        """
        sites = [change.site for change in record.changes.values()]
        number, parts = self.position.round, range(len(self.model.part_bytes))
        folder = files.of_round("merged", number)
        merged: dict[int, bytes | None] = {}

        def collect(wanted: list[int], width: int) -> Steps[None]:
            reads = [self._merged(record, k) for k in wanted]
            merged.update(zip(wanted, (yield Together(reads, width)), strict=True))

        # With fewer parts than sites, the work moves on from round to round.
        own = [k for k in parts if sites[(k + number) % len(sites)] == self.site]
        yield from collect(own, width=2)
        now = last_arrival = yield Sleep(0.0)
        while missing := [k for k in parts if k not in merged]:
            names = set((yield List(folder)))
            if listed := [k for k in missing if str(k) in names]:
                yield from collect(listed, width=8)
                now = last_arrival = yield Sleep(0.0)
            elif now - last_arrival >= self._timing.grace:
                # In its own order, a site finds most parts done by the others.
                random.Random(self.site).shuffle(missing)
                yield from collect(missing, width=1)
            else:
                now = yield Sleep(self._poll)
        return [merged[k] for k in parts]

    def _publish(self, key: str, content: bytes, max_bytes: int) -> Steps[bytes]:
        return (yield from decide(key, content, self._poll, max_bytes))


def _sites(names: Iterable[str], kind: str) -> set[str]:
    """Returns the sites that have a file of a kind among listed names."""
    parts = (name.rpartition(".") for name in names)
    return {site for site, _, suffix in parts if suffix == kind}


def _outliers(changes: Iterable[Change], power: float) -> set[str]:
    """Returns the sites whose changes, by a power of their steps, are far too long."""
    lengths = {
        change.site: math.sqrt(change.squared_norm) / max(change.steps, 1) ** power
        for change in changes
        if change.squared_norm > 0
    }
    # Of two changes, neither is the usual one.
    if len(lengths) < 3:
        return set()
    usual = statistics.median(lengths.values())
    return {site for site, length in lengths.items() if length > OUTLIER * usual}
