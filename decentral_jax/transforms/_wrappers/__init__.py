"""What goes around, before, or inside any algorithm, such as accumulation."""

from decentral_jax.transforms._wrappers import (
    _accumulation,
    _clipping,
    _following,
    _for_workers,
    _sharded,
    _storm,
    _worker_adam,
)
from decentral_jax.transforms._wrappers._accumulation import *
from decentral_jax.transforms._wrappers._clipping import *
from decentral_jax.transforms._wrappers._following import *
from decentral_jax.transforms._wrappers._for_workers import *
from decentral_jax.transforms._wrappers._sharded import *
from decentral_jax.transforms._wrappers._storm import *
from decentral_jax.transforms._wrappers._worker_adam import *

__all__: list[str] = []
__all__ += _accumulation.__all__
__all__ += _clipping.__all__
__all__ += _following.__all__
__all__ += _for_workers.__all__
__all__ += _sharded.__all__
__all__ += _storm.__all__
__all__ += _worker_adam.__all__
