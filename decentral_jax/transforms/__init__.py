"""The functions below are building blocks for decentralized training with optax.

Most of them return a gradient transformation; :doc:`/reference/algorithms` shows how to
chain them. Their states are documented here too, as classes such as `GossipState`.

In the equations, :math:`n` is the number of workers. :math:`x_i`, :math:`g_i`, and
:math:`u_i` are the parameters, the gradient, and the incoming update of worker
:math:`i`. :math:`W` is the mixing matrix of `topology`, and :math:`C` is the
compressor.
"""

from decentral_jax.transforms import (
    _asynchronous,
    _base,
    _error_feedback,
    _gossip,
    _local_steps,
    _ordering,
    _outer_steps,
    _wrappers,
)
from decentral_jax.transforms._asynchronous import *
from decentral_jax.transforms._base import *
from decentral_jax.transforms._error_feedback import *
from decentral_jax.transforms._gossip import *
from decentral_jax.transforms._local_steps import *
from decentral_jax.transforms._ordering import *
from decentral_jax.transforms._outer_steps import *
from decentral_jax.transforms._wrappers import *

__all__: list[str] = []
__all__ += _asynchronous.__all__
__all__ += _base.__all__
__all__ += _error_feedback.__all__
__all__ += _gossip.__all__
__all__ += _local_steps.__all__
__all__ += _ordering.__all__
__all__ += _outer_steps.__all__
__all__ += _wrappers.__all__
