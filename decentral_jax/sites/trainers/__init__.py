"""The following functions turn a job of Tunix, Keras, MaxText, or Levanter into a site.

Training steps then update the site's own parameters, while evaluations, checkpoints,
and exports use the common model. So the devices hold the trained parameters twice. See
the :doc:`guide </trainers>`.

Each function takes a `store`, the bucket or folder that the sites share. The functions
also accept the keyword arguments of `dj.sites.Site`, except `step` and `untrained`. The
argument `num_steps` defaults to the total number of steps configured in the trainer.
For any other trainer, use `Guest`, on which these functions are built.
"""

from decentral_jax.sites.trainers._guest import Guest
from decentral_jax.sites.trainers._keras._callback import keras
from decentral_jax.sites.trainers._levanter import levanter
from decentral_jax.sites.trainers._maxtext import maxtext
from decentral_jax.sites.trainers._tunix import tunix

__all__ = ["Guest", "keras", "levanter", "maxtext", "tunix"]
