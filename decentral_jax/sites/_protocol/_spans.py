"""Places in the sequence of all passes over a run's data, as lists of ranges."""

from collections.abc import Iterable, Sequence

Spans = list[range]  # in the order in which to read them
Ends = list[list[int]]  # the same as JSON


def count(spans: Spans) -> int:
    return sum(map(len, spans))


def split(spans: Spans, length: int) -> tuple[Spans, Spans]:
    """Returns so many first places, and the rest."""
    first, rest = [], []
    for span in spans:
        cut = max(length, 0)
        first.append(span[:cut])
        rest.append(span[cut:])
        length -= len(span)
    return joined(first), joined(rest)


def joined(spans: Iterable[range]) -> Spans:
    """Returns the same places in as few ranges as possible."""
    result: Spans = []
    for span in filter(None, spans):
        if result and result[-1].stop == span.start:
            result[-1] = range(result[-1].start, span.stop)
        else:
            result.append(span)
    return result


def below(spans: Spans, end: float) -> Spans:
    """Leaves out the places from `end` on."""
    return joined(range(span.start, int(min(span.stop, end))) for span in spans)


def to_ends(spans: Spans) -> Ends:
    return [[span.start, span.stop] for span in spans]


def from_ends(ends: Iterable[Sequence[int]], unit: int = 1) -> Spans:
    return [range(unit * start, unit * stop) for start, stop in ends]
