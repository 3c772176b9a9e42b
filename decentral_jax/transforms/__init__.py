"""The functions below are building blocks for decentralized training with optax.

Most of them return a gradient transformation; :doc:`/reference/algorithms` shows how to
chain them. Their states are documented here too, as classes such as `GossipState`.

In the equations, :math:`n` is the number of workers. :math:`x_i`, :math:`g_i`, and
:math:`u_i` are the parameters, the gradient, and the incoming update of worker
:math:`i`. :math:`W` is the mixing matrix of `topology`, and :math:`C` is the
compressor.
"""

from decentral_jax._core.wording import suggest_names
from decentral_jax.transforms import (
    _accumulation,
    _adaptive_momentum,
    _agreement,
    _apam,
    _asynchronous,
    _averaging,
    _clipping,
    _compressed_gossip,
    _d_grab,
    _def,
    _delayed_nesterov,
    _detag,
    _detag_local,
    _drift_correction,
    _error_reset,
    _exact_phases,
    _flat_exchange,
    _following,
    _gossip,
    _grab,
    _gradient_differences,
    _iterate_averaging,
    _kernel_halving,
    _local_tracking,
    _mll_sgd,
    _multi_level_correction,
    _ordering,
    _projection,
    _proximal,
    _push_sum,
    _quasi_global,
    _ringleader,
    _ringmaster,
    _robust_gossip,
    _sharded,
    _storm,
    _streaming,
    _tracking,
    _used_gradients,
    _weight_prediction,
    _worker_adam,
)
from decentral_jax.transforms._accumulation import *
from decentral_jax.transforms._adaptive_momentum import *
from decentral_jax.transforms._agreement import *
from decentral_jax.transforms._apam import *
from decentral_jax.transforms._asynchronous import *
from decentral_jax.transforms._averaging import *
from decentral_jax.transforms._clipping import *
from decentral_jax.transforms._compressed_gossip import *
from decentral_jax.transforms._d_grab import *
from decentral_jax.transforms._def import *
from decentral_jax.transforms._delayed_nesterov import *
from decentral_jax.transforms._detag import *
from decentral_jax.transforms._detag_local import *
from decentral_jax.transforms._drift_correction import *
from decentral_jax.transforms._error_reset import *
from decentral_jax.transforms._exact_phases import *
from decentral_jax.transforms._flat_exchange import *
from decentral_jax.transforms._following import *
from decentral_jax.transforms._gossip import *
from decentral_jax.transforms._grab import *
from decentral_jax.transforms._gradient_differences import *
from decentral_jax.transforms._iterate_averaging import *
from decentral_jax.transforms._kernel_halving import *
from decentral_jax.transforms._local_tracking import *
from decentral_jax.transforms._mll_sgd import *
from decentral_jax.transforms._multi_level_correction import *
from decentral_jax.transforms._ordering import *
from decentral_jax.transforms._projection import *
from decentral_jax.transforms._proximal import *
from decentral_jax.transforms._push_sum import *
from decentral_jax.transforms._quasi_global import *
from decentral_jax.transforms._ringleader import *
from decentral_jax.transforms._ringmaster import *
from decentral_jax.transforms._robust_gossip import *
from decentral_jax.transforms._sharded import *
from decentral_jax.transforms._storm import *
from decentral_jax.transforms._streaming import *
from decentral_jax.transforms._tracking import *
from decentral_jax.transforms._used_gradients import *
from decentral_jax.transforms._weight_prediction import *
from decentral_jax.transforms._worker_adam import *

__all__: list[str] = []
__all__ += _accumulation.__all__
__all__ += _adaptive_momentum.__all__
__all__ += _agreement.__all__
__all__ += _apam.__all__
__all__ += _asynchronous.__all__
__all__ += _averaging.__all__
__all__ += _clipping.__all__
__all__ += _compressed_gossip.__all__
__all__ += _d_grab.__all__
__all__ += _def.__all__
__all__ += _delayed_nesterov.__all__
__all__ += _detag.__all__
__all__ += _detag_local.__all__
__all__ += _drift_correction.__all__
__all__ += _error_reset.__all__
__all__ += _exact_phases.__all__
__all__ += _flat_exchange.__all__
__all__ += _following.__all__
__all__ += _gossip.__all__
__all__ += _grab.__all__
__all__ += _gradient_differences.__all__
__all__ += _iterate_averaging.__all__
__all__ += _kernel_halving.__all__
__all__ += _local_tracking.__all__
__all__ += _mll_sgd.__all__
__all__ += _multi_level_correction.__all__
__all__ += _ordering.__all__
__all__ += _projection.__all__
__all__ += _proximal.__all__
__all__ += _push_sum.__all__
__all__ += _quasi_global.__all__
__all__ += _ringleader.__all__
__all__ += _ringmaster.__all__
__all__ += _robust_gossip.__all__
__all__ += _sharded.__all__
__all__ += _storm.__all__
__all__ += _streaming.__all__
__all__ += _tracking.__all__
__all__ += _used_gradients.__all__
__all__ += _weight_prediction.__all__
__all__ += _worker_adam.__all__

suggest_names(__name__)
