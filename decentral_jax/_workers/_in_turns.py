"""`dj.in_turns`: traces a user's function, with its changes to nnx objects.

`_jaxpr_analysis.turns` has the loop.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

import jax
import jax.numpy as jnp

from decentral_jax._collectives.axis import DEVICES, VIRTUAL
from decentral_jax._collectives.model_axes import named_model_axes
from decentral_jax._core.jax_private import (
    is_in_split_vmap,
    is_looking_for_nans,
    without_own_references,
)
from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.copies import returned_arguments
from decentral_jax._jaxpr_analysis.jaxprs import (
    outer_axes,
    run_program,
    with_results,
    without_callbacks,
)
from decentral_jax._jaxpr_analysis.turns import run_in_turns

P = ParamSpec("P")
R = TypeVar("R")


def in_turns(
    fn: Callable[P, R],
    *,
    active: jax.typing.ArrayLike | None = None,
    otherwise: PyTree = ...,
) -> Callable[P, R]:
    """Lets the workers that share a device run a function one after another.

    In your step, wrap the gradient: `dj.in_turns(nnx.grad(loss_fn))(model, batch)`. The
    device then holds the activations of one worker, and convolutions keep their speed
    on CPUs. The results are those of `fn`, up to rounding. Every `jax.vmap` around the
    call takes turns; without one, it is `fn` itself. :doc:`/many_workers` says when
    turns pay.

    Args:
      fn: A function that returns a pytree of arrays. Its arguments may be anything. It
        may change the nnx objects among them, as batch normalization and dropout do.
      active: A Boolean scalar, such as that of `dj.uses_gradient`. If it is False, this
        worker computes nothing, and its loss and its gradient are zeros. Its nnx
        objects stay as they are, except that their streams of random numbers advance.
      otherwise: What an idle worker gets: a tree like the results, in which None stands
        for the zeros of any part. It is required with `active`, unless `fn` returns
        only a loss, a gradient of its first argument, or both. Pass the old values of a
        state that `fn` returns, as in `otherwise=(None, batch_stats)`.

    Raises:
      ValueError: From the returned function, if `fn` communicates between workers,
        calls `dj.worker_index`, or adds or removes variables of an nnx argument; or if
        its results need `otherwise`.
      TypeError: If you differentiate the returned function.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> def step(x):
      ...     return dj.in_turns(jax.grad(jnp.square), active=x > 1)(x)
      >>> jax.vmap(step)(jnp.array([1.0, 2.0, 3.0]))
      Array([0., 4., 6.], dtype=float32)
    """
    if not callable(fn):
        raise TypeError(
            f"fn must be a function, got a {type(fn).__name__}: pass the arguments "
            "afterward, as in dj.in_turns(jax.grad(loss_fn))(params, batch)."
        )
    flag = None if active is None else _as_flag(active)

    @functools.wraps(fn, updated=())
    def wrapped(*args: P.args, **kwargs: P.kwargs) -> R:
        objects = _Objects((args, kwargs))
        old = objects.arrays
        trace = jax.make_jaxpr(functools.partial(objects.call, fn), return_shape=True)
        program, (_, shapes) = trace(old)
        _check_axes(program)
        if flag is not None and otherwise is ...:
            _check_loss_and_gradient(shapes, [*args, *kwargs.values()][:1])
        if flag is None and is_looking_for_nans():  # A trace has lost the lines.
            return fn(*args, **kwargs)
        program = without_own_references(program)

        # The program returns the arrays of the objects, and then the results of `fn`.
        # Those that it leaves alone, such as parameters, are not copied.
        sources = returned_arguments(program)
        changed = [k for k in range(len(old)) if sources[k] != k]
        wanted = [*changed, *range(len(old), len(sources))]
        outputs = run_in_turns(with_results(program, wanted), old, flag)
        new = dict(zip(changed, outputs, strict=False))
        if flag is not None:
            new = {k: jnp.where(flag, x, old[k]) for k, x in new.items()}
            if streams := [k for k in changed if objects.is_random(k)]:
                # The compiler drops all that the streams do not need.
                counting = with_results(without_callbacks(program), streams)
                new.update(zip(streams, run_program(counting, old), strict=True))
        objects.update(new)
        results = jax.tree.structure(shapes).unflatten(outputs[len(changed) :])
        if flag is None or otherwise is ...:
            return results
        return _unless_idle(flag, results, otherwise)

    return wrapped


def _check_loss_and_gradient(results: PyTree, params: PyTree) -> None:
    """Refuses results for which zeros may be wrong, such as batch statistics."""
    nnx = sys.modules.get("flax.nnx")

    def is_loss(x: Any) -> bool:
        return isinstance(x, jax.ShapeDtypeStruct) and not x.shape

    def is_gradient(tree: PyTree) -> bool:
        if nnx is not None and isinstance(tree, nnx.State | nnx.Pytree):
            return True
        # A gradient may leave out the leaves that are frozen, or are not arrays.
        return _shapes_by_path([tree]).items() <= _shapes_by_path(params).items()

    is_pair = type(results) is tuple and len(results) == 2
    if is_pair and is_loss(results[0]) and is_gradient(results[1]):
        return
    if not (is_loss(results) or is_gradient(results)):
        raise ValueError(
            "otherwise is required if fn returns more than a loss and a gradient, got "
            f"{jax.tree.structure(results)}: pass what an idle worker gets, as in "
            "otherwise=(None, batch_stats), or otherwise=None if zeros are right."
        )


def _shapes_by_path(tree: PyTree) -> dict[Any, tuple[int, ...]]:
    pairs = jax.tree.leaves_with_path(tree)
    return {path: getattr(x, "shape", ()) for path, x in pairs}


def _unless_idle(active: jax.Array, results: R, otherwise: PyTree) -> R:
    """Returns the results, or for an idle worker the arrays of `otherwise`."""

    def chosen(result: Any, idle: Any) -> Any:
        if not isinstance(idle, jax.Array):
            idle = jnp.asarray(idle, result.dtype)
        return jnp.where(active, result, idle)

    def of_part(idle: Any, part: Any) -> Any:
        if idle is None:
            return part
        # Unlike in a prefix of JAX, an array stands for only one.
        return jax.tree.map(chosen, part, idle)

    try:
        return jax.tree.map(of_part, otherwise, results, is_leaf=lambda x: x is None)
    except ValueError as error:
        raise ValueError(
            "otherwise must be a tree like the results of fn, "
            f"{jax.tree.structure(results)}, got {jax.tree.structure(otherwise)}: "
            "write None for each part that is to be zeros."
        ) from error


def _as_flag(active: Any) -> jax.Array:
    is_boolean = isinstance(active, bool) or getattr(active, "dtype", None) == jnp.bool_
    if not is_boolean or jnp.ndim(active):
        raise TypeError(
            f"active must be one Boolean for this worker, got {active!r}: pass, for "
            "example, dj.uses_gradient(tx, opt_state), inside the step."
        )
    return jnp.asarray(active)


def _check_axes(program: Any) -> None:
    """Refuses in all layouts what workers that share a device cannot do in turns."""
    if axes := outer_axes(program).difference(named_model_axes() or ()):
        names = sorted({x.removesuffix(DEVICES).removesuffix(VIRTUAL) for x in axes})
        raise ValueError(
            f"fn must not use the axes {names}, because dj.in_turns runs one worker at "
            "a time: wrap only the gradient of the worker's own parameters and loss. "
            "Call dj.worker_index before it, and dj.average and the optimizer after "
            "it, and leave out the axis_name of batch normalization. Name an axis that "
            "splits the model with dj.mesh_axes."
        )
    if is_in_split_vmap():
        raise ValueError(
            "dj.in_turns cannot run under a jax.vmap that an Explicit axis divides "
            "among devices: run the step with dj.Workers(..., explicit=True).spmd."
        )


class _Objects:
    """The nnx objects in the arguments of a call; there may be none.

    Flax lets a trace change only objects of its own, so the function gets copies. All
    objects are split together, which keeps their shared variables shared.
    """

    def __init__(self, arguments: PyTree):
        self._arguments = arguments
        self._nnx: Any = sys.modules.get("flax.nnx")
        leaves = jax.tree.leaves(arguments, self._is_object)
        self._objects = [*filter(self._is_object, leaves)]
        self._graph = None
        self._settings: list[tuple[Any, str, Any]] = []  # that the call has changed
        self._parts: list[tuple[Any, Any]] = []  # variables and arrays, with paths
        if self._objects:
            self._graph, state = self._nnx.split(self._objects, graph=True)
            self._parts = list(self._nnx.to_flat_state(state))
        self.arrays, self._structure = jax.tree.flatten([x for _, x in self._parts])
        # For each array, the number of its part.
        self._owners = [
            k for k, (_, x) in enumerate(self._parts) for _ in jax.tree.leaves(x)
        ]

    def _is_object(self, x: object) -> bool:
        nnx = self._nnx
        return nnx is not None and isinstance(x, nnx.Pytree | nnx.Variable)

    def _parts_with(self, arrays: list[Any]) -> list[tuple[Any, Any]]:
        paths = [path for path, _ in self._parts]
        return list(zip(paths, self._structure.unflatten(arrays), strict=True))

    def is_random(self, position: int) -> bool:
        """Returns whether an array belongs to a stream of random numbers."""
        return isinstance(self._parts[self._owners[position]][1], self._nnx.RngState)

    def call(self, fn: Callable[..., R], arrays: list[Any]) -> tuple[list[Any], R]:
        """Calls a function with copies; returns their new arrays, and its result."""
        nnx = self._nnx
        if not self._objects:
            args, kwargs = self._arguments
            return [], fn(*args, **kwargs)
        copies = nnx.merge(self._graph, nnx.from_flat_state(self._parts_with(arrays)))
        by_id = dict(zip(map(id, self._objects), copies, strict=True))
        args, kwargs = jax.tree.map(
            lambda x: by_id.get(id(x), x), self._arguments, is_leaf=self._is_object
        )
        nodes = [*zip(*map(self._nodes, (self._objects, copies)), strict=True)]
        before = [dict(vars(copy)) for _, copy in nodes]
        result = fn(*args, **kwargs)
        for (node, copy), attributes in zip(nodes, before, strict=True):
            self._note_settings(node, copy, attributes)
        parts = dict(nnx.to_flat_state(nnx.state(copies, graph=True)))
        new, structure = jax.tree.flatten([*parts.values()])
        if structure != self._structure or parts.keys() != dict(self._parts).keys():
            raise ValueError(
                "fn must keep the variables of its nnx arguments in dj.in_turns, but "
                "it has added or removed some: return such values, for example with "
                "nnx.pop(model, nnx.Intermediate)."
            )
        return new, result

    def _nodes(self, objects: list[Any]) -> list[Any]:
        """Returns the modules and other nnx objects with attributes, at any depth."""
        found = (x for _, x in self._nnx.iter_graph(objects, graph=True))
        return [x for x in found if isinstance(x, self._nnx.Pytree)]

    def _note_settings(self, node: Any, copy: Any, before: dict[str, Any]) -> None:
        """Notes the settings that a call has changed in a copy, as `train` does."""
        for name, value in vars(copy).items():
            is_setting = isinstance(value, bool | int | float | str | None)
            if is_setting and name in before and before[name] is not value:
                self._settings.append((node, name, value))

    def update(self, new: dict[int, jax.Array]) -> None:
        """Gives the caller's objects new settings, and some new arrays by position."""
        for node, name, value in self._settings:
            setattr(node, name, value)
        if new:
            parts = self._parts_with([new.get(k, x) for k, x in enumerate(self.arrays)])
            changed = [parts[k] for k in sorted({self._owners[k] for k in new})]
            self._nnx.update(self._objects, self._nnx.from_flat_state(changed))
