"""Lets `pickle.load` find the classes of modules that have moved.

A pickle names a class by the module that defined it. No two of these classes have the
same name, so the name alone finds the present one.
"""

import sys
import types
from typing import Any

# The files of `transforms` that stored pickles name.
_TRANSFORMS = """
    accumulation adaptive_momentum agreement amsgrad apam asynchronous averaging
    changed_period compressed_gossip d_grab def delayed_nesterov detag detag_local
    drift_correction error_feedback error_reset exact_phases flat_exchange following
    gossip grab gradient_differences iterate_averaging kernel_halving local_optimizer
    local_tracking mll_sgd multi_level multi_level_correction operating ordering
    proximal push_sum quasi_global ringleader ringmaster storm streaming tracking
    weight_prediction
""".split()  # noqa: SIM905
OLD_MODULES = [
    *(f"decentral_jax.transforms._{name}" for name in _TRANSFORMS),
    "decentral_jax.transforms._gossip._detag",
    "decentral_jax.transforms._gossip._detag_prompt",
    "decentral_jax.transforms._outer_steps._changed_period",
    "decentral_jax._exchange",
    "decentral_jax._exchange.numbers",
    "decentral_jax._local_optimizer",
    "decentral_jax.communication",
    "decentral_jax.faults",
    "decentral_jax.topology.core",
    "decentral_jax.traffic",
    "decentral_jax.workers",
    "decentral_jax.workers._workers",
]
# The packages that define the classes of those modules.
PACKAGES = (
    "decentral_jax._core.",
    "decentral_jax._traffic.",
    "decentral_jax._workers.",
    "decentral_jax.topology.",
    "decentral_jax.transforms.",
)


class _DetagStateWithPeak:
    """Turns the fields that `DetagState` has in the old modules into a present one."""

    def __new__(cls, count: Any, correction: Any, inner: Any, peak: Any, *sizes: Any):
        return _class_named("DetagState")(count, correction, inner, *sizes)


def _old_class(name: str) -> type:
    """Returns the class that opens the pickles of a name in an old module."""
    return _DetagStateWithPeak if name == "DetagState" else _class_named(name)


def _class_named(name: str) -> type:
    """Returns the present class of a name."""
    for path, module in sys.modules.copy().items():
        found = vars(module).get(name) if path.startswith(PACKAGES) else None
        if isinstance(found, type) and found.__module__ == path:
            return found
    raise AttributeError(f"decentral_jax has no class {name!r}")


def install() -> None:
    """Makes each old module answer with the present class of a name."""
    for path in OLD_MODULES:
        # Some of these paths are those of packages that exist.
        module = sys.modules.setdefault(path, types.ModuleType(path))
        module.__getattr__ = _old_class
