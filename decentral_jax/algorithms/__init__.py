r"""Each algorithm is a function that returns an optax optimizer.

The first argument of most algorithms is the optimizer that each worker runs: an optax
optimizer, or a learning rate or schedule for plain SGD. :doc:`/reference/optimizers`
says which optimizers work, and :doc:`/reference/algorithms` compares the algorithms.
With `dj.Workers(n)`, leave `axis_name`, the name of the worker axis, at its default.

The equations assume plain SGD and default arguments, and use these symbols:

- :math:`n` is the number of workers, and :math:`\gamma` is the learning rate.
- :math:`x_i`, :math:`g_i`, and :math:`e_i` are the parameters, the gradient, and the
  residual of worker :math:`i`. :math:`x` is the model that all workers share.
- :math:`X` and :math:`G` hold the parameters and the gradients of all workers, one
  worker per row. A prime, as in :math:`X'`, marks the value in the next step.
- :math:`W` is the mixing matrix of the topology, and :math:`C` is the compressor.
"""

from decentral_jax.algorithms import (
    _all_reduce,
    _compressed,
    _decentralized,
    _local_updates,
    _papers,
    _send_less,
)
from decentral_jax.algorithms._all_reduce import *
from decentral_jax.algorithms._compressed import *
from decentral_jax.algorithms._decentralized import *
from decentral_jax.algorithms._local_updates import *
from decentral_jax.algorithms._papers import *
from decentral_jax.algorithms._send_less import *

__all__: list[str] = []
__all__ += _all_reduce.__all__
__all__ += _compressed.__all__
__all__ += _decentralized.__all__
__all__ += _local_updates.__all__
__all__ += _papers.__all__
__all__ += _send_less.__all__
