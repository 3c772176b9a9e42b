"""The module `dj.data` reads training batches for all workers, on the host.

To save and restore the position of a `Loader`, call `get_state` and `set_state`.
Iterators of the data library Grain have the same two methods. If you use
`dj.data.prefetch`, call these methods on the iterator that `prefetch` returns, because
the iterator that you passed in has already read ahead.
"""

from decentral_jax.data._loader import Loader, split
from decentral_jax.data._ordered import ordered_batches
from decentral_jax.data._prefetch import Prefetcher, prefetch
from decentral_jax.data._text import read_text

__all__ = ["Loader", "Prefetcher", "ordered_batches", "prefetch", "read_text", "split"]
