"""Classes and functions at the places where earlier releases defined them.

A pickle names a class by the module that defined it, even if that module is private.
A program may also have imported a function from the public module that defined it.
Whoever moves such a name adds it here; tests/contracts/test_old_paths.py notices.
"""

import sys
import types

# The earlier module, the present module, and the names that have moved.
MOVED = [
    ("_exchange.numbers", "_core.numbers", ["Covered"]),
    ("_local_optimizer", "transforms._local_optimizer", ["PhasesState"]),
    ("peers._traces", "peers._records", ["Heard"]),
    ("peers._traces", "peers._simulation", ["simulate"]),
    (
        "processes",
        "processes._agreement",
        ["agree", "agrees", "check_initialized", "on_first", "tell_all"],
    ),
    ("topology.core", "topology._checks", ["check_topology"]),
    ("topology.graphs", "topology._matrices", ["fill_diagonal"]),
    ("topology.graphs", "topology.custom", ["from_graph", "from_matrix"]),
    (
        "transforms._tracking",
        "transforms._exact_phases",
        ["ExactPhasesState", "exact_phases"],
    ),
    ("workers", "workers._workers", ["check_workers"]),
]


def keep_old_paths() -> None:
    """Adds the moved names of all imported modules to their earlier modules.

    The earlier modules cannot import them: most such imports would be circular. A
    package calls this function after it has imported its modules.
    """
    for earlier, present, names in MOVED:
        source = sys.modules.get(f"decentral_jax.{present}")
        if source is None:  # its package is imported at its first use
            continue
        # An empty module stands in for one that no longer exists.
        path = f"decentral_jax.{earlier}"
        target = sys.modules.setdefault(path, types.ModuleType(path))
        for name in names:
            setattr(target, name, getattr(source, name))
