"""A compressor shortens each worker's arrays, and then averages them over workers.

To construct a compressor, call one of the lowercase functions, such as `top_k`. To
write your own compressor, subclass `Codec` if each worker can compress its arrays
alone. If all workers also send the same subset of the entries, start from `Selection`,
which is a subclass of `Codec`. Implement `Compressor` if you need to control the
exchange itself.

The descriptions use these terms:

- A *leaf* is one array of the pytree that is sent, such as the gradient of one weight
  matrix.
- A *payload* is the compressed form of a leaf: the arrays that a worker sends instead
  of the leaf.
- A *codec* is a compressor that computes each payload without communication. It has the
  methods `compress` and `decompress`.
- A codec is *linear* if `compress` and `decompress` are linear functions. An all-reduce
  can average the payloads of such a codec without decompressing them.
- The *memory* is the state that a compressor keeps between steps. Most compressors keep
  none.

In the equations, :math:`n` is the number of workers, and :math:`C(x)` is the array
:math:`x` after compression and decompression.
"""

from decentral_jax.compression._arc_top_k import ArcTopK, arc_top_k
from decentral_jax.compression._base import Codec, Compressor, Exchange, Selection
from decentral_jax.compression._bidirectional import Bidirectional, bidirectional
from decentral_jax.compression._blocks import BlockQuantize, block_quantize
from decentral_jax.compression._chunks import ChunkedTopK, chunked_top_k
from decentral_jax.compression._cosine import CosineTopK, cosine_top_k
from decentral_jax.compression._identity import Identity, Nothing, identity, nothing
from decentral_jax.compression._low_rank import LowRank, low_rank
from decentral_jax.compression._quantization import (
    Cast,
    Quantize,
    Sign,
    cast,
    quantize,
    sign,
)
from decentral_jax.compression._selection import (
    RandomBlock,
    RandomK,
    random_block,
    random_k,
)
from decentral_jax.compression._top_k import TopK, top_k
from decentral_jax.compression._top_one import TopOne, top_one

__all__ = [
    "ArcTopK",
    "Bidirectional",
    "BlockQuantize",
    "Cast",
    "ChunkedTopK",
    "Codec",
    "Compressor",
    "CosineTopK",
    "Exchange",
    "Identity",
    "LowRank",
    "Nothing",
    "Quantize",
    "RandomBlock",
    "RandomK",
    "Selection",
    "Sign",
    "TopK",
    "TopOne",
    "arc_top_k",
    "bidirectional",
    "block_quantize",
    "cast",
    "chunked_top_k",
    "cosine_top_k",
    "identity",
    "low_rank",
    "nothing",
    "quantize",
    "random_block",
    "random_k",
    "sign",
    "top_k",
    "top_one",
]
