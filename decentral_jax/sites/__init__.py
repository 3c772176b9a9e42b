"""Independent jobs that train one model through a bucket or a shared folder.

It needs the extra `sites`.
"""

from decentral_jax._core.wording import suggest_names
from decentral_jax.sites import trainers
from decentral_jax.sites._plan import Plan, plan
from decentral_jax.sites._site import Site

__all__ = ["Plan", "Site", "plan", "trainers"]

suggest_names(__name__)
