"""Downloads many past rounds at once, for a site that joins.

One after the other, each would take three round trips, which is about as long as a
live round. Nothing is checked here: a site replays these files like any others.
"""

import itertools
from collections.abc import Mapping
from typing import NamedTuple

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol._log import (
    Fragment,
    Model,
    max_change_bytes,
    with_untrained,
)
from decentral_jax.sites._protocol._requests import Get, Sleep, Steps, Together

# Limits of a group. A site replays one while it downloads the next.
FIRST_ROUNDS = 4
MOST_ROUNDS = 32
MOST_BYTES = 32 * files.MIB  # beyond those of the first round
ROUNDS_AT_ONCE = 8
REQUESTS = 16  # at once, for records, and for each of these rounds


class PastRound(NamedTuple):
    """What has been downloaded of a round."""

    record: bytes
    files: dict[str, bytes]  # by key


class Group(NamedTuple):
    """Successive rounds that were asked for together."""

    numbers: range
    rounds: dict[int, PastRound]  # up to the first one without a record
    seconds: float  # of the download

    @property
    def is_whole(self) -> bool:
        return len(self.rounds) == len(self.numbers)


def most_rounds(model: Model, untrained_bytes: int) -> int:
    """Returns how many rounds a group may have."""
    arrays = max(x.most_unmerged * sum(x.part_bytes) for x in model.fragments)
    return min(1 + MOST_BYTES // max(arrays + untrained_bytes, 1), MOST_ROUNDS)


def read_rounds(numbers: range, model: Model, untrained_bytes: int) -> Steps[Group]:
    """Downloads the records of some rounds, and then all that these need."""
    start = yield Sleep(0.0)
    records = yield from _read(
        {files.record_key(k): files.MAX_JSON_BYTES for k in numbers}
    )
    present = [*itertools.takewhile(lambda k: files.record_key(k) in records, numbers)]
    rounds = {k: PastRound(records[files.record_key(k)], {}) for k in present}
    reads = [
        _complete(past, k, model.fragments[k % len(model.fragments)], untrained_bytes)
        for k, past in rounds.items()
    ]
    yield Together(reads, ROUNDS_AT_ONCE)
    return Group(numbers, rounds, (yield Sleep(0.0)) - start)


def _complete(
    past: PastRound, number: int, fragment: Fragment, untrained_bytes: int
) -> Steps[None]:
    """Adds the files that the replay of a round needs."""
    try:
        record = files.decode_record(past.record, number)
    except ValueError:
        return  # The replay reports it.
    changes = record.changes
    is_merged = len(changes) > fragment.most_unmerged
    limits = {
        files.untrained_key(number, change.site): untrained_bytes
        for change in with_untrained(record)[:1]
    }
    for part, length in enumerate(fragment.part_bytes):
        if is_merged:
            limit = fragment.merged_bytes[part] + files.MAX_SEAL_BYTES
            limits[files.merged_key(number, part)] = limit
        else:
            limits |= {
                files.part_key(number, x.site, part): length for x in changes.values()
            }
    past.files.update((yield from _read(limits)))

    keys = [files.site_key(number, x.site, "change") for x in changes.values()]
    if is_merged:
        # One change vouches for the merged parts; see `Follower._are_original`.
        keys = keys[:1]
    else:
        past.files.update(_rebuilt_changes(past, number, record, fragment))
    lacking = {key: max_change_bytes(fragment) for key in keys if key not in past.files}
    past.files.update((yield from _read(lacking)))


def _rebuilt_changes(
    past: PastRound, number: int, record: files.Record, fragment: Fragment
) -> dict[str, bytes]:
    """Returns the files of changes that follow from the record and from their parts.

    That saves half of a small model's requests.
    """
    found = {}
    for digest, change in record.changes.items():
        parts = range(len(fragment.part_bytes))
        bodies = (
            past.files.get(files.part_key(number, change.site, k), b"") for k in parts
        )
        content = files.encode_change(change, map(files.digest_of, bodies))
        if files.digest_of(content) == digest:
            found[files.site_key(number, change.site, "change")] = content
    return found


def _read(limits: Mapping[str, int]) -> Steps[dict[str, bytes]]:
    """Returns the files that exist."""
    found = {}

    def read(key: str) -> Steps[None]:
        if (content := (yield Get(key, limits[key]))) is not None:
            found[key] = content

    yield Together([*map(read, limits)], REQUESTS)
    return found
