"""Writing snapshots, and deleting what they replace."""

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Position
from decentral_jax.sites._protocol._requests import List, Steps, Together
from decentral_jax.sites._protocol._transfers import (
    Sections,
    decide,
    delete,
    digests_of,
    upload_sections,
)


def write(
    site: str, position: Position, sections: Sections, poll: float, width: int = 4
) -> Steps[bytes]:
    """Offers a snapshot, and returns the one that counts: the first complete one."""
    folder, digests = files.of_round("sections", position.round), digests_of(sections)
    yield from upload_sections(site, folder, sections, digests, poll, width)
    content = files.seal(files.fields_of(position), files.join_digests(digests))
    return (yield from decide(files.snapshot_key(position.round), content, poll))


def write_and_clean_up(
    site: str, position: Position, sections: Sections, poll: float
) -> Steps[None]:
    """Writes a snapshot, and deletes what precedes the one before it.

    Two snapshots remain, in case one is damaged. Records stay: otherwise, a site that
    has slept could decide an old round again.
    """
    # One request at a time leaves most of the link to the exchanges.
    yield from write(site, position, sections, poll, width=1)
    numbers = filter(None, map(files.round_in, (yield List("snapshots"))))
    oldest_kept = max((x for x in numbers if x < position.round), default=0)
    # Readers rely on changes being deleted before the means that were merged of them.
    for folder in "snapshots", "sections", "changes", "parts", "merged":
        old = [
            f"{folder}/{name}"
            for name in (yield List(folder))
            if (number := files.round_in(name)) is not None and number < oldest_kept
        ]
        yield Together([delete(key) for key in old])
