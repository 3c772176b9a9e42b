"""The five papers. Each is defined beside its mathematics, in `transforms`."""

from decentral_jax.transforms._asynchronous._apam import apam
from decentral_jax.transforms._error_feedback._def import detached_sgd
from decentral_jax.transforms._gossip._detag import detag
from decentral_jax.transforms._local_steps._mll_sgd import mll_sgd
from decentral_jax.transforms._ordering._d_grab import d_grab

__all__ = ["apam", "d_grab", "detached_sgd", "detag", "mll_sgd"]
