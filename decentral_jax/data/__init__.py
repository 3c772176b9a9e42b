"""Batches of training examples for all workers, read on the host.

Iterators save and restore their position in the same way as those of Grain, so each can
be replaced by another one.
"""

from decentral_jax._core.wording import suggest_names
from decentral_jax.data._loader import Loader, split
from decentral_jax.data._prefetch import Prefetcher, prefetch
from decentral_jax.data._text import read_text

__all__ = ["Loader", "Prefetcher", "prefetch", "read_text", "split"]

suggest_names(__name__)
