"""Wording of messages: counted nouns, quoted text, and hints for wrong names."""

import difflib
import re
import sys
from collections.abc import Sequence
from typing import NoReturn

# What to write in place of the names of version 0.1.
_REPLACED = {
    "ErrorFeedbackState": "dj.ResidualState, dj.DetachedState, or dj.AveragedState",
    "GuardState": "dj.ZeroNonfiniteState",
    "average_every": "dj.average, in the evaluation",
    "collectives": "dj.worker_index, dj.average, or dj.mix",
    "everywhere": "replicated",
    "guard_gradients": "dj.zero_nonfinite_updates",
    "independent_grab": "dj.grab or dj.pair_balance",
    "takes_part": "dj.sample_active",
}

# Characters that a terminal obeys, that reorder a line, that cannot be encoded, or that
# XML forbids.
_CONTROL = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)


def printable(text: object) -> str:
    """Returns text for a terminal or a plot, with control characters spelled out."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], str(text))


def later_format(path: object, found: int, latest: int) -> str:
    """Returns the message for a file whose format is newer than this version."""
    return (
        f"{path} has format {found}, and this version reads formats up to {latest}: a "
        "later version of decentral_jax wrote it. Install that version."
    )


def counted(number: float, noun: str) -> str:
    """Formats a number with its noun, as in 1 worker and 8 workers."""
    text = f"{number:g}" if isinstance(number, float) else str(number)
    ending = "es" if noun.endswith(("ch", "s")) and noun != "epoch" else "s"
    return f"{text} {noun}{'' if number == 1 else ending}"


def suggest_names(module: str) -> None:
    """Makes a module suggest similar public names for an unknown one.

    Python's own hints appear in printed tracebacks only, and ignore names that only
    begin like the unknown one, such as `one_peer_ring` for `one_peer`.
    """
    found = sys.modules[module]
    # Assigned here, and not in the module, where type checkers would accept any name.
    found.__getattr__ = lambda name: fail(module, name, found.__all__)


def fail(module: str, name: str, names: Sequence[str]) -> NoReturn:
    """Raises the `AttributeError` for an unknown name, with hints among `names`.

    A name in a submodule has a dot, as in `topology.ring`.
    """
    similar = [repr(found) for found in _similar(name, names)]
    hint = f". Did you mean {' or '.join(similar)}?" if similar else ""
    # Python fills in `name` and adds its own hint unless `obj` is given.
    raise AttributeError(
        f"module {module!r} has no attribute {name!r}{replacement(name) or hint}",
        obj=sys.modules[module],
    )


def replacement(name: str) -> str:
    """Returns the end of a message that says what to write for a name of 0.1."""
    return f": use {_REPLACED[name]}." if name in _REPLACED else ""


def _similar(name: str, names: Sequence[str]) -> list[str]:
    """Returns at most three names that are like `name`, or begin like it."""

    def plain(text):
        return text.rpartition(".")[2].replace("_", "").lower()

    wanted = plain(name)
    # Python and tools look for optional names such as `__wrapped__`.
    if name.startswith("__") or len(wanted) < 3:
        return []
    found = [other for other in names if plain(other) == wanted]
    found = found or [other for other in names if plain(other).startswith(wanted)]
    if not found:
        close = difflib.get_close_matches(wanted, [*map(plain, names)], n=1)
        found = [other for other in names if plain(other) in close]
    # Functions before classes if the name is in lower case.
    return sorted(found, key=lambda other: other.islower() != name.islower())[:3]
