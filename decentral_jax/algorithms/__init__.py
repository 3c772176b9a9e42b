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

from decentral_jax.algorithms._all_reduce import all_reduce_sgd
from decentral_jax.algorithms._compressed import (
    beer,
    choco_sgd,
    cser,
    demo,
    ef21,
    ef_sgd,
    powersgd,
    sgd_ia,
    sparta,
)
from decentral_jax.algorithms._decentralized import (
    d2,
    d_psgd,
    defacto,
    dsgt,
    qg_dsgdm,
    sgp,
)
from decentral_jax.algorithms._local_updates import (
    diloco,
    hl_sgd,
    k_gt,
    local_sgd,
    mtgc,
    scaffold,
    slowmo,
)
from decentral_jax.algorithms._send_less import send_less

# Each of the five papers is defined beside its mathematics.
from decentral_jax.transforms._asynchronous._apam import apam
from decentral_jax.transforms._error_feedback._def import detached_sgd
from decentral_jax.transforms._gossip._detag import detag
from decentral_jax.transforms._local_steps._mll_sgd import mll_sgd
from decentral_jax.transforms._ordering._d_grab import d_grab

__all__ = [
    "all_reduce_sgd",
    "apam",
    "beer",
    "choco_sgd",
    "cser",
    "d2",
    "d_grab",
    "d_psgd",
    "defacto",
    "demo",
    "detached_sgd",
    "detag",
    "diloco",
    "dsgt",
    "ef21",
    "ef_sgd",
    "hl_sgd",
    "k_gt",
    "local_sgd",
    "mll_sgd",
    "mtgc",
    "powersgd",
    "qg_dsgdm",
    "scaffold",
    "send_less",
    "sgd_ia",
    "sgp",
    "slowmo",
    "sparta",
]
