"""Models that are kept under a name.

Each is a whole copy outside of the log, so the clean-up of rounds cannot touch it. Of
the versions under one name, the best one counts. A version is deleted only by a writer
who has seen a better one complete, so a name never loses its model. That holds without
any lock, because the order follows from the keys alone.
"""

import math
import re
from collections.abc import Iterable
from typing import NamedTuple

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol._requests import Get, List, Sleep, Steps, Together
from decentral_jax.sites._protocol._transfers import (
    Sections,
    decide,
    delete,
    digests_of,
    download_sections,
    upload_sections,
)

SECTION_BYTES = 2**22
READS = 20  # of a name, whose version may be replaced while it is read


class Version(NamedTuple):
    """One model under a name."""

    step: int
    serial: int  # tells apart versions of the same step
    loss: float  # infinite if none was given

    def __str__(self) -> str:
        return f"{self.step}_{self.serial}_{self.loss!r}".replace("+", "")

    @property
    def rank(self) -> tuple[float, int, int]:
        """The best version has the highest rank: the lowest loss, then the latest."""
        return -self.loss, self.step, self.serial


def checked_name(name: object) -> str:
    """Returns the name of a kept model, or raises. A number would mean a round."""
    if not isinstance(name, str) or not re.fullmatch(
        r"[A-Za-z][A-Za-z0-9_-]{0,59}", name
    ):
        raise ValueError(
            "the name of a model must begin with a letter, and have at most 60 "
            f'letters, digits, "-", or "_", got {name!r}: pass, for example, "best".'
        )
    return name


def checked_loss(loss: float | None) -> float:
    """Returns the loss of a `Version`, or raises."""
    if loss is None:
        return math.inf
    if not math.isfinite(loss := float(loss)):
        raise ValueError(
            f"loss must be finite, got {loss}: check it before you keep the model."
        )
    return loss


def write(
    site: str,
    name: str,
    sections: Sections,
    step: int,
    loss: float,
    poll: float,
    *,
    replaces: bool = True,
) -> Steps[None]:
    """Keeps a model, unless the name has a better one, and deletes the worse ones."""
    best, digests = (yield from _best(name)), digests_of(sections)
    content = files.seal({}, files.join_digests(digests))
    version = Version(step, 0, loss)
    if best and (best.step, best.loss) == (step, loss):
        # Often, all sites keep the same model.
        if content == (yield Get(f"kept/{name}/{best}", files.MAX_JSON_BYTES)):
            return
        version = version._replace(serial=best.serial + 1)
    if best and (best.rank > version.rank or not replaces):
        if replaces and loss == math.inf > best.loss:
            raise ValueError(
                f"{name!r} holds a model with a loss, which one without a loss cannot "
                "replace: pass its loss, too, or another name."
            )
        return
    folder = f"models/{name}/{version}"
    # One request at a time leaves most of the link to the exchanges.
    yield from upload_sections(site, folder, sections, digests, poll, width=1)
    first = yield from decide(f"kept/{name}/{version}", content, poll)
    if first != content and files.is_intact(first):
        # Another writer has been faster with another model of this step and loss.
        unused = {*digests} - {*files.digests_in(first)}
        yield Together([delete(f"{folder}/{digest}") for digest in sorted(unused)])
    yield from _delete_all_but_the_best(name, version)


def read(name: str, sections: Sections, poll: float) -> Steps[Version | None]:
    """Fills `sections` with the model under a name; returns None if there is none."""
    failed = None
    for _ in range(READS):
        version = yield from _best(name)
        if version == failed:
            break
        if version:
            content = yield Get(f"kept/{name}/{version}", files.MAX_JSON_BYTES)
            if content and files.is_intact(content):
                digests = files.digests_in(content)
                folder = f"models/{name}/{version}"
                if (
                    yield from download_sections(
                        folder, digests, SECTION_BYTES, sections
                    )
                ):
                    return version
            failed = version
        yield Sleep(poll)
    if failed is None:
        return None
    raise ValueError(
        f"the model {name!r} is damaged, or is replaced faster than it can be read: "
        f"try again, restore models/{name} from a copy, or choose another model."
    )


def listed() -> Steps[dict[str, Version]]:
    """Returns the version that counts for each name, in the order of their steps."""
    by_name: dict[str, list[str]] = {}
    for key in (yield List("kept")):
        name, _, version = key.partition("/")
        by_name.setdefault(name, []).append(version)
    best = {name: x for name, keys in by_name.items() if (x := _best_of(keys))}
    return dict(sorted(best.items(), key=lambda pair: pair[1].step))


def _delete_all_but_the_best(name: str, own: Version) -> Steps[None]:
    """That includes the writer's own version, if a better one has overtaken it."""
    # A listing may lack the own version.
    best = max(own, (yield from _best(name)) or own, key=lambda x: x.rank)
    for folder in f"kept/{name}", f"models/{name}":
        worse = [
            f"{folder}/{key}"
            for key in (yield List(folder))
            if (other := _version_in(key)) and other.rank < best.rank
        ]
        yield Together([delete(key) for key in worse])


def _best(name: str) -> Steps[Version | None]:
    return _best_of((yield List(f"kept/{name}")))


def _best_of(keys: Iterable[str]) -> Version | None:
    versions = filter(None, map(_version_in, keys))
    return max(versions, key=lambda x: x.rank, default=None)


def _version_in(key: str) -> Version | None:
    """Returns the version with which a listed key begins; None for a foreign file."""
    text = key.partition("/")[0]
    try:
        step, serial, loss = text.split("_")
        version = Version(int(step), int(serial), float(loss))
    except ValueError:
        return None
    return version if str(version) == text and not math.isnan(version.loss) else None
