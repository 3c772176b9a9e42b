"""Descriptions of training states in files, and comparisons.

By the description next to the arrays, `restore` detects a different model or optimizer.
"""

import base64
import dataclasses
import itertools
import json
import logging
import sys
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.nnx import static_fields
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.states import state_attribute
from decentral_jax.checkpoints._new_fields import is_new_field

logger = logging.getLogger(__package__)

# For each node of a state, `[path, type]`, and for each leaf, `[path, dtype, shape]`.
Description = list[list[Any]]


def get(tree: object, name: str) -> PyTree:
    """Returns the key or attribute of a state with the given name, or None."""
    return tree.get(name) if isinstance(tree, Mapping) else getattr(tree, name, None)


def describe(state: Sequence[Any], axes: int) -> Description:
    """Describes the structure of a state, without its leading worker axes."""
    entries = []

    def visit(node, path):
        children, structure = jax.tree_util.tree_flatten_with_path(
            node, is_leaf=lambda x: x is not node
        )
        # Leaves have no node data.
        data: PyTree = structure.node_data()
        if data is None:
            shape = jnp.shape(node)[axes:]
            entries.append([path, str(jnp.result_type(node)), list(shape)])
            return
        kind, static = data
        names = [jax.tree_util.keystr(key, simple=True) for key, _ in children]
        fields = static_fields(node, names)
        if fields is not None:
            static = fields
        # The keys of dictionaries are already in the paths.
        if kind is dict or static is None:
            text = kind.__qualname__
        elif isinstance(static, kind):
            text = json.dumps(_static(static))
        else:
            text = f"{kind.__qualname__}{json.dumps(_static(static))}"
        entries.append([path, text])
        for key, child in children:
            visit(child, path + jax.tree_util.keystr(key))

    for i, tree in enumerate(state):
        visit(tree, f"state[{i}]")
    return entries


def leaf_paths(description: Description) -> list[str]:
    """Returns the paths of the leaves, in their order."""
    return [entry[0] for entry in description if len(entry) == 3]


BYTES = "decentral_jax.bytes"  # the key of an object that stands for bytes


def to_json(value: object) -> PyTree:
    """Converts NumPy arrays, NumPy scalars, and bytes for `json.dumps`."""
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, bytes):
        return {BYTES: base64.b64encode(value).decode()}
    raise TypeError(f"got {value!r} of type {type(value).__name__}")


def from_json(value: PyTree) -> PyTree:
    """Returns JSON values in which bytes are bytes again."""

    def decode(x):
        return base64.b64decode(x[BYTES]) if x.keys() == {BYTES} else x

    return json.loads(json.dumps(value), object_hook=decode)


def _static(value: object) -> PyTree:
    """Converts a static field to JSON, so that it is equal in other processes.

    Of values that JSON cannot represent, such as functions, only the type remains.
    """
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, type):
        return value.__qualname__
    if isinstance(value, Mapping):
        return {str(key): _static(x) for key, x in value.items()}
    if isinstance(value, list | tuple):
        return [_static(x) for x in value]
    name = type(value).__qualname__
    if dataclasses.is_dataclass(value):
        fields = [f.name for f in dataclasses.fields(value)]
        return {name: {field: _static(getattr(value, field)) for field in fields}}
    return name


def match(
    step: int, saved: Description, own: Description, renewed: Container[int] = ()
) -> list[int | None]:
    """Returns the number of the saved leaf for each leaf of a state; None if it is new.

    Programs and libraries change between two runs. An algorithm and a model are
    identified by the paths, shapes, and dtypes of their leaves, and by the classes of
    optimizer states, which are named tuples. These classes may have been renamed, and
    may have gained or lost fields, but not both. Modules and static fields may differ
    in any way, and so may the shapes of the leaves with the numbers `renewed`.
    """
    lost, gained = check_paths(step, saved, own, resized=bool(renewed))
    theirs, ours = _by_path(_compared(saved, bool(renewed))), _by_path(own)
    # Leaves come first: a shape says more than the static fields of an nnx layer.
    leaves = [path for path, entry in ours.items() if len(entry) == 2]
    may_differ = {path for number, path in enumerate(leaves) if number in renewed}
    places: dict[tuple[str, str], list[str]] = {}  # of each harmless difference
    for path in dict.fromkeys([*leaves, *ours]):
        got, expected = theirs.get(path, ours[path]), ours[path]
        if got == expected or (path in may_differ and got[:1] == expected[:1]):
            continue
        # Show long descriptions, such as that of an nnx.GraphDef, from 60 characters
        # before the first difference.
        pairs = itertools.zip_longest(got[0], expected[0])
        same = itertools.takewhile(lambda pair: pair[0] == pair[1], pairs)
        begin = len(list(same)) - 60
        before, now = _words(got, begin), _words(expected, begin)
        if len(got) == len(expected) == 1 and _is_same_class(got[0], expected[0]):
            places.setdefault((before, now), []).append(path)
            continue
        difference = f"at {path} it has {before}, expected {now}"
        if got[0] == "float32" and expected[0] in ("bfloat16", "float16"):
            difference += (
                ". If training widens this array, as optax does with a momentum for "
                "float32 gradients, take one step before you call restore"
            )
        raise _different(step, difference)
    changes = [f"{path} is new, and keeps its initial value" for path in gained]
    changes += [
        f"{path} is not used, so no save deletes this checkpoint" for path in lost
    ]
    if changes:
        message = (
            "the checkpoint of step %d continues, although the state has changed: %s"
        )
        logger.warning(message, step, "; ".join(changes))
    for (before, now), (path, *others) in places.items():
        more = f" and {len(others)} more places" if others else ""
        message = "the program has changed since step %d: %s%s had %s, has %s"
        logger.info(message, step, path, more, before, now)
    numbers = {path: i for i, path in enumerate(leaf_paths(saved))}
    return [numbers[path] if path in theirs else None for path in leaves]


def check_paths(
    step: int, saved: Description, own: Description, resized: bool
) -> tuple[list[str], list[str]]:
    """Returns the fields that a state has lost and gained; refuses other changes."""
    saved, own = _compared(saved, resized), _compared(own, resized)
    theirs, ours = _by_path(saved), _by_path(own)
    lost, gained = _only(saved, ours), _only(own, theirs)
    refused = [
        path
        for path, parent in (lost | gained).items()
        if not _is_field(path, parent, theirs, ours)
    ]
    if refused:
        raise _different(step, f"only one of them has {_some(refused)}")
    gained = [
        path
        for path, parent in gained.items()
        if parent is None or not is_new_field(ours[parent][0], path[len(parent) :])
    ]
    # A field may have been renamed or moved, and its trained values would be lost.
    if lost and gained:
        raise _different(
            step,
            f"only one of them has {_some(list(lost))}, which would go unused, while "
            f"{_some(gained)} would stay as initialized",
        )
    return list(lost), gained


def _compared(description: Description, resized: bool) -> Description:
    """Returns the entries that must agree between a checkpoint and a program.

    It depends on the number of workers whether the master of `asynchronous` keeps old
    iterates at all. Other workers do not need them.
    """
    masters = [path for path, kind, *_ in description if kind == "AsynchronousState"]
    ignored = tuple(f"{path}.recent" for path in masters if resized)
    return [entry for entry in description if not entry[0].startswith(ignored)]


def _different(step: int, difference: str) -> ValueError:
    """Returns the error for a checkpoint that does not fit the program's state."""
    return ValueError(
        f"the checkpoint of step {step} has a different model or optimizer: "
        f"{difference}. Pass the same trees as in save, with the same fields and "
        "settings, and convert the restored state; or pass another folder to start a "
        "new run."
    )


def _some(paths: list[str]) -> str:
    more = f" and {len(paths) - 3} more" if len(paths) > 3 else ""
    return ", ".join(paths[:3]) + more


def _by_path(description: Description) -> dict[str, list[Any]]:
    return {path: rest for path, *rest in description}


def _only(entries: Description, others: Container[str]) -> dict[str, str | None]:
    """Returns the outermost nodes whose leaves others lack: their paths and parents."""
    parents: dict[str, str | None] = {}
    found = {}
    above: list[str] = []
    for path, *rest in entries:
        while above and not path.startswith((f"{above[-1]}.", f"{above[-1]}[")):
            above.pop()
        parents[path] = above[-1] if above else None
        above.append(path)
        if len(rest) == 2 and path not in others:
            while (parent := parents[path]) is not None and parent not in others:
                path = parent
            found[path] = parent
    return found


def _is_field(
    path: str, parent: str | None, theirs: dict[str, Any], ours: dict[str, Any]
) -> bool:
    """Returns whether a path is a field that one class has gained or lost.

    An additional layer in a module, key in a dictionary, or transformation in a chain
    makes a different model or optimizer.
    """
    if parent is None:
        return False
    before, now = theirs[parent][0], ours[parent][0]
    if path[len(parent)] == ".":
        if _is_nnx_module(before) or _is_nnx_module(now):
            return False
        return _is_same_class(before, now)
    # In what `nnx.split` returns, optimizer states are dictionaries.
    is_split = ours["state[0]"][0].startswith('{"GraphDef"')
    return is_split and "['opt_state']" in parent and path[len(parent) + 1] == "'"


def _is_nnx_module(kind: str) -> bool:
    """Returns whether a type from `describe` is that of an nnx module.

    The name of the class is followed by its static fields: a JSON object for an nnx
    module, and a list for a dataclass. The entries of that list may be objects.
    """
    before_any_list, _, _ = kind.partition("[")
    return "{" in before_any_list


def _is_same_class(before: str, now: str) -> bool:
    """Returns whether two types of nodes are one class, which may have been renamed.

    Names mean nothing if there are static fields, as in modules and train states. A
    named tuple has been renamed if no class has its old name.
    """
    if before == now or any(mark in before + now for mark in "[{"):
        return True
    if before in ("NoneType", "dict", "list", "tuple"):
        return False
    # Modules of other types may load themselves when one looks into them.
    modules = [x for x in list(sys.modules.values()) if type(x) is ModuleType]
    found = [vars(x).get(before) for x in modules]
    classes = [x for x in found if isinstance(x, type) and issubclass(x, tuple)]
    return not any(x.__qualname__ == before for x in classes)


def check_constants(step: int, saved: PyTree, own: PyTree) -> None:
    """Checks that two states agree in the fields that classes list in `constants`."""

    def has_constants(node):
        return bool(state_attribute(node, "constants"))

    for path, theirs, ours in _pairs(saved, own, has_constants):
        for name in ours.constants:
            before, now = _numbers(getattr(theirs, name)), _numbers(getattr(ours, name))
            if now and before != now:
                raise _different(
                    step,
                    f"at {jax.tree_util.keystr(path)}.{name} it has {before[0]:.6g}, "
                    f"expected {now[0]:.6g}",
                )


def report_hyperparams(step: int, saved: PyTree, own: PyTree) -> None:
    """Logs the saved hyperparameters that replace other ones of the program.

    What `optax.inject_hyperparams` keeps is part of the state, and continues.
    """
    kinds = optax.InjectHyperparamsState, optax.InjectStatefulHyperparamsState
    for _, theirs, ours in _pairs(saved, own, lambda x: isinstance(x, kinds)):
        for name, value in ours.hyperparams.items():
            before, now = _numbers(theirs.hyperparams[name]), _numbers(value)
            # Schedules have a state of their own, and change the number anyway.
            scheduled = name in getattr(ours, "hyperparams_states", {})
            if not scheduled and now and before != now:
                logger.info(
                    f"the checkpoint of step {step}: {name} continues with "
                    f"{before[0]:g}, although the program starts with {now[0]:g}: it "
                    "is part of the optimizer's state. Set "
                    f"hyperparams[{name!r}] there to change it."
                )


def _pairs(
    saved: PyTree, own: PyTree, wanted: Callable[[Any], bool]
) -> Iterator[tuple[Any, Any, Any]]:
    """Yields the path and the two versions of each wanted node of equal states."""
    theirs = jax.tree.leaves(saved, is_leaf=wanted)
    ours = jax.tree.leaves_with_path(own, is_leaf=wanted)
    for before, (path, now) in zip(theirs, ours, strict=True):
        if wanted(now):
            yield path, before, now


def _numbers(tree: PyTree) -> list[float]:
    """Returns the numbers that all workers share; none if arrays have no values."""
    leaves = jax.tree.leaves(tree)
    if any(isinstance(x, jax.ShapeDtypeStruct) for x in leaves):
        return []
    local = (x.addressable_data(0) if isinstance(x, jax.Array) else x for x in leaves)
    return [float(np.ravel(x)[0]) for x in local]


def _words(entry: list[Any], start: int) -> str:
    """Returns an entry without its path in words: its type from `start` on."""
    if len(entry) == 1:
        return entry[0][max(start, 0) :][:120]
    return f"shape {tuple(entry[1])} and dtype {entry[0]} per worker"
