"""Which of its past models a run still has."""

import itertools
import math
from collections.abc import Callable
from typing import Any

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Record
from decentral_jax.sites._protocol import _kept
from decentral_jax.sites._protocol._manifest import first_step_of
from decentral_jax.sites._protocol._requests import Exists, Get, List, Steps, Together

GAP_PROBES = 11  # files after a missing one, at doubling distances
MOST_GAPS = 100

KeyOf = Callable[[int], str]  # names the files of a numbered series


def count_rounds(known: int | None = None) -> Steps[int]:
    """Returns the number after the last record, at a cost that does not grow with it.

    It searches from `known` rounds, or else from the latest snapshot. Of a run that
    goes on, the result is at least what it was at the call.
    """
    if known is None:
        snapshots = map(files.round_in, (yield List("snapshots")))
        known = max(filter(None, snapshots), default=0)
    return (yield from count_files(files.record_key, known))


def count_files(key_of: KeyOf, known: int) -> Steps[int]:
    """Returns the number after the last file of a series, which may have gaps."""
    count = known
    for _ in range(MOST_GAPS):
        count = yield from first_missing(key_of, count)
        if not (later := (yield from beyond_gap(key_of, count))):
            break
        count = later
    return count


def beyond_gap(key_of: KeyOf, number: int) -> Steps[int | None]:
    """Returns the number of a later file, if that of a number is missing."""

    def exists(number: int) -> Steps[bool]:
        return (yield Exists(key_of(number)))

    numbers = [number + 2**k for k in range(GAP_PROBES)]
    found = yield Together([exists(x) for x in numbers], len(numbers))
    later = max(itertools.compress(numbers, found), default=None)
    return later if later and not (yield from exists(number)) else None


def first_missing(key_of: KeyOf, start: int) -> Steps[int]:
    """Doubles a distance until no file is there, and then halves it."""
    distance = 0
    while (yield Exists(key_of(start + distance))):
        start += distance + 1
        distance = 2 * distance + 1

    def exists(number: int) -> Steps[bool]:
        return (yield Exists(key_of(number)))

    return (yield from first_false(exists, start, start + distance))


def first_false(
    holds: Callable[[int], Steps[bool]], start: int, stop: int
) -> Steps[int]:
    """Finds by bisection where a condition stops holding, at `stop` at the latest."""
    while start < stop:
        middle = (start + stop) // 2
        if (yield from holds(middle)):
            start = middle + 1
        else:
            stop = middle
    return start


def read_record(number: int) -> Steps[Record | None]:
    """Returns None if a record is missing, and raises a `ValueError` if damaged."""
    content = yield Get(files.record_key(number), files.MAX_JSON_BYTES)
    return None if content is None else files.decode_record(content, number)


def intact_record(number: int) -> Steps[Record | None]:
    """Returns None if a record is missing or damaged."""
    try:
        return (yield from read_record(number))
    except ValueError:
        return None


def kept_rounds() -> Steps[list[range]]:
    """Returns the numbers of rounds after which the model can still be had."""
    count = yield from count_rounds()
    snapshots = {0, *filter(None, map(files.round_in, (yield List("snapshots"))))}
    names = yield List("changes")
    has_changes = {files.round_in(name) for name in names if name.endswith(".change")}
    spans: list[range] = []
    for start in sorted(snapshots):
        if not (spans and start in spans[-1]):
            end = start
            while end < count and end in has_changes:
                end += 1
            spans.append(range(start, end + 1))
    return spans


def describe_kept(settings: dict[str, Any]) -> Steps[str]:
    """Returns the kept rounds and names, with their steps, as a part of a sentence."""

    def with_step(number: int) -> Steps[str]:
        if not number:
            return f"0 (step {first_step_of(settings)})"
        record = yield from intact_record(number - 1)
        return f"{number} (step {record.step})" if record else str(number)

    def of_span(span: range) -> Steps[str]:
        ends = yield Together([with_step(x) for x in sorted({span[0], span[-1]})])
        return " to ".join(ends)

    rounds = yield Together([of_span(span) for span in (yield from kept_rounds())])
    names = [
        f"{name} (step {step}{f', loss {loss:.4g}' * (loss < math.inf)})"
        for name, (step, _, loss) in (yield from _kept.listed()).items()
    ]
    models = f", and the models {', '.join(names)}" if names else ""
    return f"the rounds {', '.join(rounds)}{models}"
