"""Which site has which examples of a run's data, as a value.

The places of all passes are numbered from 0; `_examples` says what they hold. Each is
not handed out yet, in the share of one site, returned, skipped, or in the model. Places
beyond the last pass only fill batches, and count for nothing.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple, Self

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol._spans import (
    Spans,
    below,
    count,
    from_ends,
    joined,
    split,
    to_ends,
)


class Passes(NamedTuple):
    """The arguments of `Site.batches`. Only the batch size may differ between sites."""

    examples: int
    batch_size: int
    epochs: int | None

    @property
    def places(self) -> float:
        """The examples of all passes, which are infinitely many without `epochs`."""
        return self.examples * (self.epochs or math.inf)


class Progress(NamedTuple):
    """The model holds those of a site's batches from `start` to `stop`, as it counts.

    Of earlier ones, only the site knows which are lost, until its next claim tells.
    """

    start: int
    stop: int


class Dropped(NamedTuple):
    """Batches of a site whose steps a part of the model will never get."""

    start: int
    stop: int
    is_skipped: bool  # or else to be read again


class Share(NamedTuple):
    """The whole batches of one site that the model does not hold yet."""

    places: Spans
    batch_size: int
    before: int  # batches that the site has read before these
    renewed: int = 0  # number of the site's last claim
    rate: float = 0.0  # batches per second; 0 if the site does not know yet
    lease: float = 0.0  # seconds until its next claim; 0 in a claim without "lease"

    def divided(self, batches: int) -> tuple[Spans, Self]:
        """Returns the places in the site's first batches, and the share after them."""
        first, rest = split(self.places, (batches - self.before) * self.batch_size)
        return first, self._replace(places=rest, before=max(batches, self.before))


class Division(NamedTuple):
    """The content of a claim. Its methods return new values."""

    passes: Passes  # of the first site
    first_step: int  # of the run, at its first claim
    fresh: int  # the first place that no site has had
    returned: Spans
    shares: dict[str, Share]  # by site; none is empty
    skipped: int = 0  # examples with which a site has diverged
    inherited: int = 0  # examples that were done when the run was forked
    rounds: int | None = None  # after which the model holds what this says, if known
    # Whether the shuffles of a dataset of Grain have a new order in each pass. A run
    # whose claims have neither this field nor "rounds" keeps its place only without.
    reshuffles: bool = True
    # Whether that also holds for shuffles whose records are then grouped. It does only
    # in a run that began with claims that have "rounds", but no "reshuffles".
    regroups: bool = False

    @property
    def outstanding(self) -> Spans:
        """The places that have been handed out, and are not done."""
        shared = [span for share in self.shares.values() for span in share.places]
        return self.returned + shared

    @property
    def done(self) -> int:
        """The number of examples that nobody needs to read any more."""
        return self._count([range(self.fresh)]) - self._count(self.outstanding)

    @property
    def held(self) -> int:
        """The number of examples that the model holds."""
        return self.done - self.skipped

    @property
    def batches(self) -> int:
        """Those that the first site alone would read, in a run with `epochs`."""
        return -int((self.inherited - self.passes.places) // self.passes.batch_size)

    @property
    def is_complete(self) -> bool:
        return self.done == self.passes.places

    @property
    def has_free_examples(self) -> bool:
        """Whether a site can claim any."""
        return bool(self.returned) or self.fresh < self.passes.places

    def settled(self, progress: Mapping[str, Progress]) -> Self:
        """Moves batches into the model."""
        shares = {
            site: share.divided(progress[site].stop)[1]
            for site, share in self.shares.items()
            if site in progress and progress[site].start <= share.before
        }
        return self._with(shares)

    def without(self, site: str, dropped: Dropped) -> Self:
        """Takes batches from a share. The model must hold those before them."""
        if site not in self.shares:
            return self
        _, share = self.shares[site].divided(dropped.start)
        places, share = share.divided(dropped.stop)
        division = self._with({site: share})
        if dropped.is_skipped:
            return division._replace(skipped=self.skipped + self._count(places))
        return division._returning(places)

    def cut(self, site: str, end: int = 0) -> Self:
        """Takes back what a site would read after its first `end` batches."""
        if (share := self.shares.get(site)) is None:
            return self
        kept, rest = share.divided(end)
        return self._with({site: share._replace(places=kept)})._returning(rest.places)

    def extended(self, site: str, share: Share, batches: int) -> Self:
        """Gives a site a share, with up to so many further batches."""
        unread = max(self.passes.places - self.fresh, 0)
        wanted = int(min(batches * share.batch_size, count(self.returned) + unread))
        wanted += -wanted % share.batch_size
        old, returned = split(self.returned, wanted)
        fresh = self.fresh + wanted - count(old)
        places = joined([*share.places, *old, range(self.fresh, fresh)])
        division = self._replace(fresh=fresh, returned=[])._returning(returned)
        return division._with({site: share._replace(places=places)})

    def continued(self, passes: Passes, first_step: int) -> "Division":
        """Returns the first division of a fork, which may have other passes."""
        end = min(self.passes.places, passes.places)
        fresh = int(min(self.fresh, end))
        division = Division(passes, first_step, fresh, [], {}, self.skipped)
        division = division._returning(below(self.outstanding, end))
        return division._replace(
            inherited=division.done, reshuffles=self.reshuffles, regroups=self.regroups
        )

    def _count(self, places: Spans) -> int:
        return count(below(places, self.passes.places))

    def _returning(self, places: Spans) -> Self:
        needed = [x for x in self.returned + places if x.start < self.passes.places]
        # In this order, an earlier pass goes before a later one.
        return self._replace(returned=joined(sorted(needed, key=lambda x: x.start)))

    def _with(self, changed: dict[str, Share]) -> Self:
        shares = self.shares | changed
        return self._replace(shares={k: x for k, x in shares.items() if x.places})


def progress_in(record: files.Record) -> dict[str, Progress]:
    """Returns which batches of a round's sites the model holds at least after it."""
    changes = record.changes.values()
    return {x.site: Progress(x.dropped or 0, x.batches) for x in changes if x.batches}


def to_fields(division: Division) -> dict[str, Any]:
    """Returns a division as JSON. The batch size in "passes" is the unit of its places.

    That is always 0, for examples. Stored claims may also count batches.
    """

    def of_share(share: Share) -> dict[str, Any]:
        fields = share._asdict()
        return {"batches": to_ends(fields.pop("places")), **fields}

    return division._asdict() | {
        "passes": division.passes._replace(batch_size=0)._asdict(),
        "batch_size": division.passes.batch_size,
        "returned": to_ends(division.returned),
        "shares": {site: of_share(share) for site, share in division.shares.items()},
    }


def from_fields(fields: Any) -> Division | None:
    """Undoes `to_fields`, or returns None."""

    def to_share(fields: Any) -> Share:
        return Share(
            from_ends(fields["batches"], unit),
            int(fields.get("batch_size", unit)),
            int(fields["before"]),
            int(fields["renewed"]),
            float(fields["rate"]),
            float(fields.get("lease", 0)),
        )

    try:
        passes = Passes(*(fields["passes"][name] for name in Passes._fields))
        unit = int(passes.batch_size) or 1
        shuffles_all = "rounds" in fields and "reshuffles" not in fields
        return Division(
            passes._replace(batch_size=int(fields.get("batch_size", unit))),
            int(fields["first_step"]),
            unit * int(fields["fresh"]),
            from_ends(fields["returned"], unit),
            {site: to_share(x) for site, x in fields["shares"].items()},
            int(fields.get("skipped", 0)),
            int(fields.get("inherited", 0)),
            None if fields.get("rounds") is None else int(fields["rounds"]),
            bool(fields.get("reshuffles", shuffles_all)),
            bool(fields.get("regroups", shuffles_all)),
        )
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError):
        return None


def encode(division: Division) -> bytes:
    return files.seal(to_fields(division), b"")


def decode(content: bytes) -> Division | None:
    """Returns None if a claim is damaged."""
    try:
        return from_fields(files.unseal(content)[0])
    except ValueError:
        return None
