"""Fields of this library's states that a stored state may lack.

What `init` gives such a field suits the rest of a stored state. As in stored data, the
classes appear here only by their names.
"""

from collections.abc import Mapping

# For each class, its other fields, and the one that a stored state may lack.
NEW_FIELDS = {
    "AcceleratedTrackingState": (
        "count total previous tracker now before inner",
        "peak",
    ),
    "AccumulationState": ("micro_step total inner", "excess"),
    "AveragedState": ("count shared residual detach memory", "batch_weights"),
    "CompressedTrackingState": ("count public away tracker gradient", "heard"),
    "DetachedState": ("count shared residual detach memory", "batch_weights"),
    "ExchangeState": ("count start outer covers", "batch_weights"),
    "LocalDetagState": ("count correction tracker inner", "peak"),
    "MultiLevelState": ("count covers", "batch_weights"),
    "PeriodicAveragingState": ("count start outer covers", "batch_weights"),
    "StreamingState": ("count common momentum residual sent measured", "batch_weights"),
    "TrackGradientsState": ("count tracker gradient", "peak"),
}


def has_new_field(node: object, name: str) -> bool:
    """Returns whether the child of a node with this name is a new field."""
    if isinstance(node, Mapping):
        # `nnx.state` turns states into mappings, and omits fields without arrays.
        others = {*node} - {name}
        kinds = [old.split() for old, new in NEW_FIELDS.values() if new == name]
        return bool(others) and any(map(others.issubset, kinds))
    return is_new_field(type(node).__name__, f".{name}")


def is_new_field(parent: str, key: str) -> bool:
    """Like `has_new_field`, for the name of a class, and the last part of a path."""
    return any(
        key == f"['{new}']" or (parent, key) == (kind, f".{new}")
        for kind, (_, new) in NEW_FIELDS.items()
    )
