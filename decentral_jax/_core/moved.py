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
    (
        "algorithms._compressed",
        "transforms._def",
        ["def_a_sgd", "def_sgd", "detached_sgd"],
    ),
    ("algorithms._decentralized", "transforms._detag", ["detag"]),
    ("algorithms._local_updates", "transforms._mll_sgd", ["mll_sgd"]),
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
    ("transforms._amsgrad", "transforms._apam", ["ScaleByAmsgradState", "amsgrad"]),
    ("transforms._amsgrad", "transforms._projection", ["project"]),
    (
        "transforms._asynchronous",
        "transforms._apam",
        ["AsynchronousState", "asynchronous"],
    ),
    (
        "transforms._error_feedback",
        "transforms._def",
        ["AveragedState", "DetachedState", "ResidualState", "error_feedback"],
    ),
    (
        "transforms._grab",
        "transforms._d_grab",
        ["PairBalance", "d_grab", "pair_balance"],
    ),
    (
        "transforms._multi_level",
        "transforms._mll_sgd",
        ["MultiLevelSharesState", "MultiLevelState", "multi_level"],
    ),
    (
        "transforms._operating",
        "transforms._mll_sgd",
        ["OperatingRatesState", "operating_rates"],
    ),
    (
        "transforms._tracking",
        "transforms._detag",
        ["AcceleratedTrackingState", "accelerated_tracking"],
    ),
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
