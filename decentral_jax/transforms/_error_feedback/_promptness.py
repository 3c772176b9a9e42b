"""Whether error feedback delivers nearly all of a change at once.

If it does not, an outer momentum keeps moving the model until the rest arrives.
"""

from typing import TypeVar

import optax

from decentral_jax.compression import (
    Bidirectional,
    Cast,
    Compressor,
    Identity,
    Quantize,
)

Exchange = TypeVar("Exchange", bound=optax.GradientTransformation)

# An attribute of `update`, because a state does not hold its compressor.
_MARK = "_is_prompt"
# Streaming DiLoCo sends four bits per entry, with the momentum of DiLoCo.
FEWEST_BITS = 4


def loses_little(compressor: Compressor) -> bool:
    """Returns whether a compressor sends every entry, with at least four bits."""
    if isinstance(compressor, Bidirectional):
        return loses_little(compressor.codec)
    if isinstance(compressor, Quantize):
        return compressor.bits >= FEWEST_BITS
    return isinstance(compressor, Cast | Identity)


def with_promptness(exchange: Exchange, prompt: bool) -> Exchange:
    """Lets `is_prompt` answer for a new exchange."""
    setattr(exchange.update, _MARK, prompt)
    return exchange


def is_prompt(exchange: optax.GradientTransformation) -> bool:
    """Returns whether an exchange is known to hold back little."""
    return getattr(exchange.update, _MARK, False)
