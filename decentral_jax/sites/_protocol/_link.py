"""Finds out whether a link is narrow, so that the sizes of a new run can suit it.

What matters is the bytes that the link could carry in the time of one small request.
If these are few, it pays to save bytes with more requests.
"""

import math
import random

from decentral_jax.sites._protocol._probe import key_of
from decentral_jax.sites._protocol._requests import Delete, Get, Sleep, Steps
from decentral_jax.sites._protocol._transfers import decide, upload

KEY = "link"
MAX_FILE_BYTES = 16
PROBE_BYTES = 2**18
READS = 3  # of which the fastest counts
# A link is narrow if the probe takes more round trips than TCP's slow start explains,
# and more seconds than busy cores do.
MOST_ROUND_TRIPS = 6
MOST_SECONDS = 0.1
HEADER_BYTES = 1250  # of a signed request and its answer


def request_bytes(bandwidth: float, latency: float) -> int | None:
    """Returns the bytes that a request is worth, or None unless the link is narrow."""
    if PROBE_BYTES / bandwidth <= max(MOST_ROUND_TRIPS * latency, MOST_SECONDS):
        return None
    return max(round(bandwidth * latency), HEADER_BYTES)


def agree(site: str, poll: float) -> Steps[int | None]:
    """Returns `request_bytes` of whichever site has first measured its link."""
    content = yield Get(KEY, MAX_FILE_BYTES)
    if content is None:
        own = yield from _measure(key_of(f"{site}.link"), poll)
        content = yield from decide(KEY, b"%d" % (own or 0), poll, MAX_FILE_BYTES)
    return (int(content) or None) if content.isdigit() else None


def _measure(key: str, poll: float) -> Steps[int | None]:
    yield from upload(key, random.Random(0).randbytes(PROBE_BYTES), poll)
    latency = yield from _seconds_to_read(KEY)
    seconds = yield from _seconds_to_read(key)
    yield Delete(key)
    return request_bytes(PROBE_BYTES / seconds, latency) if seconds else None


def _seconds_to_read(key: str) -> Steps[float]:
    seconds = math.inf
    for _ in range(READS):
        start = yield Sleep(0.0)
        yield Get(key, PROBE_BYTES)
        seconds = min(seconds, (yield Sleep(0.0)) - start)
    return seconds
