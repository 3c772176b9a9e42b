"""Where a model of a run is in its data, so that a fork can go on from there."""

from typing import Any

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol import _division, _history
from decentral_jax.sites._protocol._claims import check_same, read_division
from decentral_jax.sites._protocol._division import Division, Passes
from decentral_jax.sites._protocol._manifest import parse_manifest
from decentral_jax.sites._protocol._requests import Steps

RECENT_ROUNDS = 16  # whose records tell what the model has got since a claim


def seed_of(manifest: bytes) -> str:
    """Returns the seed of the order of a run's examples."""
    return _inherited(manifest).get("seed") or files.digest_of(manifest)


def first_division(manifest: bytes, passes: Passes, step: int) -> Division:
    """Returns the division before a run's first claim."""
    if old := _division.from_fields(_inherited(manifest)):
        check_same(old.passes._replace(epochs=passes.epochs), passes)
        return old.continued(passes, step)
    return Division(passes, step, 0, [], {})


def position_after(manifest: bytes, rounds: int) -> Steps[dict[str, Any]]:
    """Returns the field "data" of the origin of a fork, which begins after some rounds.

    Raises:
      ValueError: If the run's claims do not tell.
    """
    claims = yield from _history.count_files(files.claim_key, 0)
    all_rounds = yield from _history.count_rounds()

    def is_earlier(number: int) -> Steps[bool]:
        if (division := (yield from read_division(number))) is None:
            return False
        return (all_rounds if division.rounds is None else division.rounds) <= rounds

    count = yield from _history.first_false(is_earlier, 0, claims)
    if not count and (inherited := _inherited(manifest)):
        return inherited
    if not (count and (division := (yield from read_division(count - 1)))):
        raise ValueError(
            "the run does not tell which examples this model holds, because it had not "
            "used site.batches by then, or its claims do not name rounds: leave out "
            "continue_data, or stop the run and fork its present model."
        )
    for number in range(rounds)[-RECENT_ROUNDS:]:
        if record := (yield from _history.intact_record(number)):
            division = division.settled(_division.progress_in(record))
    return _division.to_fields(division) | {"seed": seed_of(manifest)}


def rounds_before(step: int) -> Steps[int]:
    """Returns the rounds that a model has at least, if a site kept it at a step."""

    def is_earlier(number: int) -> Steps[bool]:
        record = yield from _history.intact_record(number)
        return record is not None and record.step < step

    all_rounds = yield from _history.count_rounds()
    count = yield from _history.first_false(is_earlier, 0, all_rounds)
    return max(count - 1, 0)  # The last of them may have been under way.


def _inherited(manifest: bytes) -> dict[str, Any]:
    return parse_manifest(manifest).get("origin", {}).get("data", {})
