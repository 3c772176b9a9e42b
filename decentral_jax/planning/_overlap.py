"""How much of an exchange can travel beside the gradient on this machine's devices."""

import jax

from decentral_jax.workers._compiler_options import starts_early


def hidden_share(is_flat: bool) -> float:
    """Returns the share for the flat rule in fragments, or for streaming DiLoCo.

    On GPUs, it is read from compiled programs. The flat rule sends parts to those who
    merge them, and gathers the results. XLA hides only one of these two halves.
    """
    if jax.default_backend() == "gpu":
        return starts_early() * (0.5 if is_flat else 1.0)
    return float(is_flat or jax.default_backend() == "tpu")
