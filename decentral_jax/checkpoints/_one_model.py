"""Reads the model to evaluate from a checkpoint, without the program's optimizer."""

import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import make_single_device_sharding

from decentral_jax._core.checks import check_arrays
from decentral_jax._core.nnx import values
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.states import received_params, stands_for_leaves
from decentral_jax._core.ties import tied_like
from decentral_jax._processes._agreement import on_first
from decentral_jax.checkpoints._arrays import SavedArrays
from decentral_jax.checkpoints._files import DIGESTS, STATE, AnyPath
from decentral_jax.checkpoints._folder import Folder
from decentral_jax.checkpoints._other_workers import evaluated_model
from decentral_jax.checkpoints._outline import (
    Node,
    Outline,
    as_containers,
    children_of,
    name_of,
    subtrees,
)
from decentral_jax.checkpoints._saved_classes import (
    SavedClasses,
    UnknownModel,
    is_object,
)

Parts = Callable[[Any], tuple[Any, Any]]

NAME_THE_PARTS = (
    "pass a function that returns the model and its optimizer state, such as "
    "parts=lambda state: (state[0], state[2]). For the plain mean of the workers' "
    "models, return None as the optimizer state"
)
KEY_KINDS = "threefry2x32", "rbg", "unsafe_rbg"


def load_model(
    folder: str | os.PathLike, like: PyTree = None, *, parts: Parts | None = None
) -> PyTree:
    """Returns the model to evaluate from the latest complete checkpoint in a folder.

    It is the model that `Workers.model` returns for the saved state, also if the
    algorithm keeps it in its own state, as DEF-A does. You need neither the optimizer,
    nor the workers, nor their devices. With several processes, all must call this
    function. :doc:`/reference/checkpoints` has the forms of states that it recognizes.

    Args:
      folder: The folder of `Checkpoints`, or that of one checkpoint, such as "run/100".
      like: One model without worker axes, whose type the result gets, such as an nnx
        module or a train state. Only its structure and its shapes matter, so it may
        come from `nnx.eval_shape`. With None, objects become dictionaries of their
        fields.
      parts: A function that takes the saved tree, or a tuple of several, and returns
        `(model, opt_state)` or `(model, optimizer)`. It must only select and regroup,
        because its input holds placeholders. You can omit it if you have saved one
        train state, or trees that begin with such a pair.

    Returns:
      The model, without worker axes, on the first device of this process. Of a train
      state, all fields but `opt_state` are part of the model.

    Raises:
      FileNotFoundError: If no checkpoint has been completed in the folder.
      ValueError: If all checkpoints are damaged, if `like` has other arrays than the
        model, or if the checkpoint does not tell which model to evaluate.

    Example:
      >>> import tempfile, decentral_jax as dj, jax.numpy as jnp
      >>> folder, workers = tempfile.mkdtemp(), dj.Workers(2)
      >>> params = workers.shard({"bias": jnp.array([1.0, 3.0])})
      >>> opt_state = workers.spmd(dj.local_sgd(0.1, period=4).init)(params)
      >>> with dj.checkpoints.Checkpoints(folder, workers) as checkpoints:
      ...     checkpoints.save(100, params, opt_state)
      >>> dj.checkpoints.load_model(folder)
      {'bias': Array(2., dtype=float32)}
    """
    if parts is not None and not callable(parts):
        raise TypeError(
            f"parts must be a function, got {type(parts).__name__}: {NAME_THE_PARTS}."
        )
    like = _without_optimizer(like)
    check_arrays("like", like)
    checkpoints = Folder(folder, keep=1)
    found = on_first("load_model", checkpoints.latest)
    if found is None:
        raise FileNotFoundError(
            f"{checkpoints.path} has no complete checkpoint: pass the folder that you "
            "gave to dj.checkpoints.Checkpoints."
        )
    name, notes = found
    path = checkpoints.path / name
    try:
        with jax.set_mesh(None):
            return _read_model(path, notes, like, parts)
    except UnknownModel as reason:
        raise ValueError(
            f"the checkpoint {path} does not tell which model to evaluate, because "
            f"{reason}: restore it with Checkpoints.restore and the optimizer of its "
            "run, and call workers.model."
        ) from reason.__cause__
    except (OSError, ValueError):
        # A run that still saves may have deleted it after a newer one.
        if jax.process_count() > 1 or (path / DIGESTS).exists():
            raise
        return load_model(folder, like, parts=parts)


def _read_model(
    path: AnyPath, notes: dict[str, Any], like: PyTree, parts: Parts | None
) -> PyTree:
    """Performs `load_model` for one verified checkpoint."""
    if "state" not in notes:
        raise UnknownModel("its format has no classes")
    outline, classes = Outline(notes["state"]), SavedClasses()
    saved = _saved_arrays(path, notes)
    if parts is None:
        model, opt_state = _usual_parts(outline.state, classes)
    else:
        model, opt_state = _named_parts(outline.state, parts)
    of_model = {node.class_name for node in filter(is_object, subtrees(model))}
    classes.check_known(opt_state, of_model)
    result = as_containers(model) if like is None else _placed(model, like, saved)

    # Read the leaves of a hidden model, and then the mean of all others.
    arrays = {}
    if classes.num_hidden(opt_state):
        params = _trained(model, opt_state, outline)
        if like is None:
            _check_no_ties(model, params, outline, saved)
        try:
            hidden = evaluated_model(saved, params, classes.revived(opt_state))
        except (TypeError, ValueError) as error:
            raise UnknownModel("its optimizer state does not fit the model") from error
        arrays = dict(zip(*map(jax.tree.leaves, (params, hidden)), strict=True))
    if others := sorted(set(jax.tree.leaves(result)) - set(arrays)):
        arrays |= zip(others, evaluated_model(saved, others, ()), strict=True)
    result = jax.tree.map(arrays.__getitem__, result)
    return result if like is None else tied_like(result, like)


def _saved_arrays(path: AnyPath, notes: dict[str, Any]) -> SavedArrays:
    """Returns the reader of all arrays, in their saved dtypes."""
    keys = (jax.random.key(0, impl=kind) for kind in KEY_KINDS)
    of_dtype: dict[str, Any] = {str(key.dtype): key for key in keys}
    dtypes = [entry[1] for entry in notes["state"] if len(entry) == 3]
    for dtype in set(dtypes) - set(of_dtype):
        if dtype.startswith("key"):
            raise UnknownModel(f"it has PRNG keys of the unknown dtype {dtype}")
        of_dtype[dtype] = jax.ShapeDtypeStruct((), jnp.dtype(dtype))
    like = [of_dtype[dtype] for dtype in dtypes]
    place = make_single_device_sharding(jax.local_devices()[0])
    numbers = range(len(like))
    return SavedArrays(path / STATE, notes, [*numbers], like, [place for _ in like], 0)


def _named_parts(state: PyTree, parts: Parts) -> tuple[PyTree, PyTree]:
    """Returns the model and the optimizer state that the user's function selects."""
    pair = parts(state)
    is_pair = isinstance(pair, tuple) and len(pair) == 2 and jax.tree.leaves(pair[0])
    if not is_pair or not all(type(x) is int for x in jax.tree.leaves(pair)):
        raise TypeError(
            f"parts must return two parts of its argument: {NAME_THE_PARTS}."
        )
    model, optimizer = pair
    opt_state = children_of(optimizer).get("opt_state", optimizer)
    return _without_optimizer(model), opt_state


def _usual_parts(state: PyTree, classes: SavedClasses) -> tuple[PyTree, PyTree]:
    """Returns the model and the optimizer state, if the state leaves no doubt."""
    pairs = [pair for node in subtrees(state) for pair in _pairs_in(node)]
    if not pairs and isinstance(state, tuple) and len(state) > 1:
        model, opt_state, *others = state
        if not classes.has_optimizer((model, others)):
            pairs = [(model, opt_state)]
    is_clear = len(pairs) == 1 and pairs[0][0] is not None
    if not is_clear or classes.num_hidden(state) > classes.num_hidden(pairs[0][1]):
        raise ValueError(
            "the saved state does not show one model with one optimizer: "
            f"{NAME_THE_PARTS}."
        )
    return pairs[0]


def _pairs_in(node: PyTree) -> list[tuple[PyTree, PyTree]]:
    """Returns the parts of a train state, or of a model beside its nnx optimizer."""
    children = children_of(node)
    if "opt_state" in children and {"params", "model"} & children.keys():
        model = _without_optimizer(node) if "params" in children else children["model"]
        return [(model, children["opt_state"])]
    pairs = []
    for key, child in children.items():
        fields = children_of(child)
        if fields.keys() == {"opt_state", "step"}:
            # Elsewhere, as in `(a, b, optimizer)`, its model is unknown.
            model = children.get("0" if key == "1" else "model")
            pairs.append((model, fields["opt_state"]))
    return pairs


def _without_optimizer(state: PyTree) -> PyTree:
    """Returns a train state with None as its `opt_state`, and other trees unchanged."""
    if not {"params", "opt_state"} <= children_of(state).keys():
        return state

    def kept(path: Any, child: PyTree) -> PyTree:
        return None if name_of(path) == "opt_state" else child

    return jax.tree.map_with_path(kept, state, is_leaf=lambda x: x is not state)


def _trained(model: PyTree, opt_state: PyTree, outline: Outline) -> PyTree:
    """Returns the part of a model that an optimizer trains, as the optimizer got it."""
    candidates = [model]
    while "params" in children_of(candidates[-1]):
        candidates.append(children_of(candidates[-1])["params"])
    trees = [x for x in subtrees(opt_state) if not stands_for_leaves(x)]
    for params in candidates:
        if any(received_params(tree, params) for tree in trees):
            return params
    if outline.variables.keys().isdisjoint(jax.tree.leaves(model)):
        return candidates[-1]  # as with `optax.flatten`

    # An nnx optimizer gets an `nnx.State` with some of the module's variables.
    def part(path: Any, _: Any) -> PyTree:
        node = model
        for key in path:
            node = children_of(node)[name_of([key])]
        return node

    states = (x for x in trees if isinstance(x, Node) and x.class_name == "State")
    try:
        return jax.tree.map_with_path(part, next(states), is_leaf=stands_for_leaves)
    except (StopIteration, KeyError):
        raise UnknownModel("its optimizer state does not fit the model") from None


def _check_no_ties(
    model: PyTree, params: PyTree, outline: Outline, saved: SavedArrays
) -> None:
    """Refuses an nnx variable that may be a second use of a trained one.

    A module is saved with a copy for each use, but the optimizer knows only the first.
    """

    def kind(i: int) -> tuple[Any, ...]:
        return outline.variables.get(i), saved.types[i].shape, saved.types[i].dtype

    trained = set(jax.tree.leaves(params))
    kinds = set(map(kind, trained))
    for path, i in jax.tree.leaves_with_path(model):
        if i in outline.variables and i not in trained and kind(i) in kinds:
            raise ValueError(
                f"the checkpoint does not tell whether {name_of(path)} is frozen, or "
                "tied to a trained variable: pass a new nnx module as like."
            )


def _placed(model: PyTree, like: PyTree, saved: SavedArrays) -> PyTree:
    """Returns the numbers of a model's arrays in the structure of `like`."""
    numbers = {name_of(path): i for path, i in jax.tree.leaves_with_path(model)}
    wanted = {name_of(path): x for path, x in jax.tree.leaves_with_path(values(like))}
    problems = [f"it lacks {name!r}" for name in numbers if name not in wanted]
    axes = len(saved.notes["workers"])
    for name, x in wanted.items():
        if name not in numbers:
            problems.append(f"{name!r} was not saved")
        elif (shape := saved.types[numbers[name]].shape[axes:]) != jnp.shape(x):
            problems.append(f"{name!r} has the shape {jnp.shape(x)}, not {shape}")
    if problems:
        raise ValueError(
            "like must have the arrays of the saved model, but "
            f"{'; '.join(problems[:3])}: pass one model without worker axes, or leave "
            "like out to get dictionaries."
        )
    return jax.tree.structure(like).unflatten(numbers[name] for name in wanted)
