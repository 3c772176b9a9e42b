"""Fields of this library's states that a stored state may lack.

What `init` gives such a field suits the rest of a stored state.
"""

from collections.abc import Mapping
from typing import Any

from decentral_jax import transforms

NEW_FIELDS: dict[Any, str] = {
    transforms.AcceleratedTrackingState: "peak",
    transforms.AccumulationState: "excess",
    transforms.AveragedState: "batch_weights",
    transforms.CompressedTrackingState: "heard",
    transforms.DetachedState: "batch_weights",
    transforms.ExchangeState: "batch_weights",
    transforms.LocalDetagState: "peak",
    transforms.MultiLevelState: "batch_weights",
    transforms.PeriodicAveragingState: "batch_weights",
    transforms.StreamingState: "batch_weights",
    transforms.TrackGradientsState: "peak",
}


def has_new_field(node: object, name: str) -> bool:
    """Returns whether the child of a node with this name is a new field."""
    kinds = tuple(kind for kind, field in NEW_FIELDS.items() if field == name)
    if isinstance(node, Mapping):
        # `nnx.state` turns states into mappings, and omits fields without arrays.
        return len(node) > 1 and any({*node} <= {*kind._fields} for kind in kinds)
    return isinstance(node, kinds)


def is_new_field(parent: str, key: str) -> bool:
    """Like `has_new_field`, for the name of a class, and the last part of a path."""
    return any(
        key == f"['{field}']" or (parent, key) == (kind.__name__, f".{field}")
        for kind, field in NEW_FIELDS.items()
    )
