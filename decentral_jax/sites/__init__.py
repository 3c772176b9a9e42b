"""Sites are independent jobs that train one model together.

They communicate only through a *store*, which is a storage bucket or a shared folder.
They need the extra `sites`. Begin with `Site`, and its :doc:`guide </sites>`.
"""

from decentral_jax.sites import trainers
from decentral_jax.sites._fork import fork
from decentral_jax.sites._models import follow, keep, load
from decentral_jax.sites._plan import Plan, plan
from decentral_jax.sites._site import Site

__all__ = ["Plan", "Site", "follow", "fork", "keep", "load", "plan", "trainers"]
