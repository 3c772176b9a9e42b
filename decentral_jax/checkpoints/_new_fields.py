"""Fields of this library's states that a stored state may lack.

What `init` gives such a field suits the rest of a stored state. As in stored data, the
classes appear here only by their names.
"""

from collections.abc import Mapping

# For each class, its other fields, and those that a stored state may lack.
NEW_FIELDS = {
    "AcceleratedTrackingState": (
        "count total previous tracker now before inner",
        "peak recent_sizes",
    ),
    "AccumulationState": ("micro_step total inner", "excess"),
    "AveragedState": ("count shared residual detach memory", "batch_weights"),
    "CompressedTrackingState": (
        "count public away tracker gradient",
        "heard recent_sizes",
    ),
    "DetachedState": ("count shared residual detach memory", "batch_weights"),
    "DetagState": ("count correction inner", "recent_sizes"),
    "DriftCorrectionState": ("count correction total memory", "recent_sizes"),
    "ExchangeState": ("count start outer covers", "batch_weights"),
    "ForWorkersState": (
        "count smoothed own_squares smoothed_squares inner_state",
        "waiting",
    ),
    "GradientDifferencesState": ("count estimate mean memory", "recent_sizes"),
    "LocalDetagState": ("count correction tracker inner", "peak recent_sizes"),
    "MultiLevelState": ("count covers", "batch_weights"),
    "OperatingRatesState": ("count inner", "shares_time"),
    "PeriodicAveragingState": ("count start outer covers", "batch_weights"),
    "StreamingState": ("count common momentum residual sent measured", "batch_weights"),
    "TrackGradientsState": ("count tracker gradient", "peak recent_sizes"),
}


def has_new_field(node: object, name: str) -> bool:
    """Returns whether the child of a node with this name is a new field."""
    if isinstance(node, Mapping):
        # `nnx.state` turns states into mappings, and omits fields without arrays.
        return any(
            name in new.split() and {name} < {*node} <= {*old.split(), *new.split()}
            for old, new in NEW_FIELDS.values()
        )
    return is_new_field(type(node).__name__, f".{name}")


def is_new_field(parent: str, key: str) -> bool:
    """Like `has_new_field`, for the name of a class, and the last part of a path."""
    return any(
        key == f"['{name}']" or (parent, key) == (kind, f".{name}")
        for kind, (_, new) in NEW_FIELDS.items()
        for name in new.split()
    )
