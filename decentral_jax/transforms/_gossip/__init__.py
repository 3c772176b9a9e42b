"""Gossip between neighbors, by `ppermute`. Begin with DeTAG, in `_detag.py`."""

from decentral_jax.transforms._gossip import (
    _compressed_gossip,
    _detag,
    _detag_local,
    _detag_prompt,
    _exact_phases,
    _gossip,
    _local_tracking,
    _push_sum,
    _quasi_global,
    _robust_gossip,
    _tracking,
)
from decentral_jax.transforms._gossip._compressed_gossip import *
from decentral_jax.transforms._gossip._detag import *
from decentral_jax.transforms._gossip._detag_local import *
from decentral_jax.transforms._gossip._detag_prompt import *
from decentral_jax.transforms._gossip._exact_phases import *
from decentral_jax.transforms._gossip._gossip import *
from decentral_jax.transforms._gossip._local_tracking import *
from decentral_jax.transforms._gossip._push_sum import *
from decentral_jax.transforms._gossip._quasi_global import *
from decentral_jax.transforms._gossip._robust_gossip import *
from decentral_jax.transforms._gossip._tracking import *

__all__: list[str] = []
__all__ += _compressed_gossip.__all__
__all__ += _detag.__all__
__all__ += _detag_local.__all__
__all__ += _detag_prompt.__all__
__all__ += _exact_phases.__all__
__all__ += _gossip.__all__
__all__ += _local_tracking.__all__
__all__ += _push_sum.__all__
__all__ += _quasi_global.__all__
__all__ += _robust_gossip.__all__
__all__ += _tracking.__all__
