"""Prints a run: what it has kept, its sites, and its rounds."""

import itertools
import math
import time
from typing import Any

from decentral_jax._core.wording import printable
from decentral_jax.sites import _files as files
from decentral_jax.sites._arrays._streamed_model import layouts_of
from decentral_jax.sites._periodic._layout import Layout
from decentral_jax.sites._protocol import _history, _presence
from decentral_jax.sites._protocol._claims import latest_claim
from decentral_jax.sites._protocol._division import progress_in
from decentral_jax.sites._protocol._pace import Report
from decentral_jax.sites._protocol._requests import Modified, Sleep, Steps
from decentral_jax.sites._protocol._spikes import Spikes

MOST_GONE = 10  # sites to list that have left or are silent
SILENCE = 6 * _presence.SECONDS  # after which a site counts as gone


def show(settings: dict[str, Any], last: int, poll: float | None) -> Steps[None]:
    """Prints the last rounds. With `poll`, it looks for new ones at that interval."""
    count = yield from _history.count_rounds()
    megabytes = _megabytes_per_change(settings)
    if settings["period"] is None:
        total = sum(megabytes)
        print(f"{count} rounds, {len(megabytes)} fragments of {total:.3g} MB together")
    else:
        period = settings["period"]
        print(f"{count} rounds, period {period}, {megabytes[0]:.3g} MB per change")
    _print([f"the run keeps {(yield from _history.describe_kept(settings))}"])
    _print((yield from _about_data(count)))
    _print((yield from _signs_of_life(count)))
    if start := max(count - last, 0):
        print(f"for the rounds 0 to {start - 1}, pass --last {count}")
    has_ended, spikes = False, Spikes(len(megabytes))
    for number in itertools.count(start):
        try:
            while not (record := (yield from _history.read_record(number))):
                if number < count:
                    raise ValueError(f"{files.record_key(number)} is missing")
                if poll is None:
                    return
                yield Sleep(poll)
        except ValueError as error:
            _print([f"round {number}: {error}"])
            continue
        _print(_lines(number, record, megabytes[number % len(megabytes)]))
        before = spikes.present
        spikes.note(number, record)
        if spikes.present and not before:
            _print([str(spikes.present)])
        if record.step >= (settings["num_steps"] or math.inf) and not has_ended:
            has_ended = True
            print("the run has reached its num_steps", flush=True)


def _print(lines: list[str]) -> None:
    for line in lines:
        print(printable(line), flush=True)


def _about_data(count: int) -> Steps[list[str]]:
    """Returns a line about the examples, if the sites divide them."""
    if not (claim := (yield from latest_claim())):
        return []
    division = claim.division
    if count and (record := (yield from _history.intact_record(count - 1))):
        division = division.settled(progress_in(record))
    length, _, epochs = division.passes
    examples = division.held
    passes = f"{examples / length:.3g}{f' of {epochs}' * bool(epochs)} passes"
    lines = [f"the model holds {examples:,} examples, {passes} over the data"]
    if division.skipped:
        lines.append(f"{division.skipped:,} more were skipped after a divergence")
    return lines


def _signs_of_life(count: int) -> Steps[list[str]]:
    """Returns lines about the times of the last round and of the sites."""
    lines, now, gone = [], time.time(), 0
    if count and (written := (yield Modified(files.record_key(count - 1)))):
        lines.append(f"its last round ended {_duration(now - written)} ago")
    for heard, site, has_left in (yield from _presence.last_heard()):
        is_gone = has_left or now - heard > SILENCE
        gone += is_gone
        if gone <= MOST_GONE or not is_gone:
            event = "left" if has_left else "was last heard"
            lines.append(f"site {site} {event} {_duration(now - heard)} ago")
    if gone > MOST_GONE:
        lines.append(f"{gone - MOST_GONE} further sites were last heard before that")
    return lines


def _duration(seconds: float) -> str:
    for unit, length in ("days", 86_400), ("hours", 3600), ("minutes", 60):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(seconds, 0):.0f} seconds"


def _megabytes_per_change(settings: dict[str, Any]) -> list[float]:
    """Returns one number per fragment."""
    shapes = [x["shape"] for x in settings["leaves"].values()]
    if settings["period"] is not None:
        return [sum(Layout([*map(math.prod, shapes)]).part_bytes) / 1e6]
    return [sum(x.part_bytes()) / 1e6 for x in layouts_of(settings)]


def _lines(number: int, record: files.Record, megabytes: float) -> list[str]:
    total = megabytes * len(record.changes)
    lines = [f"round {number}, to step {record.step}, {total:.3g} MB"]
    for change in record.changes.values():
        metrics = "".join(f", {k} {v:.4g}" for k, v in change.metrics.items())
        steps = f"{change.steps} steps"
        if change.pace is not None:
            steps = f"period {steps}, {Report.of(change).describe()}"
        lines.append(f"  {change.site}: {steps}{metrics}")
    lines += [f"  {site}: left out, {why}" for site, why in record.left_out.items()]
    return lines + [f"  {site}: late or gone" for site in record.missed]
