"""Compressors: average arrays over workers in fewer bytes than an all-reduce sends.

Lowercase functions such as `top_k` construct compressors. To write your own compressor,
implement `Compressor`, `Codec` or `Selection`.
"""

from decentral_jax._core.wording import suggest_names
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

suggest_names(__name__)
