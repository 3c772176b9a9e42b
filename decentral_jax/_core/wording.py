"""Wording of messages: counted nouns, and text that is safe to print."""

import re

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
