"""What `dj.Workers.spmd` receives: the function of one worker, and its arguments."""

import dataclasses
import functools
import inspect
import math
import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Self

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from decentral_jax._core.checks import check_arrays, check_leading_axes
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import objects_of, untied
from decentral_jax._core.wording import counted
from decentral_jax._workers._copies import parts_of
from decentral_jax._workers._layout import Layout

Donated = tuple[int | str, ...]  # arguments, by their positions or names


@dataclasses.dataclass(frozen=True)
class Arguments:
    """A function of one worker, and what its arguments are; see `dj.Workers.spmd`."""

    fn: Callable[..., Any]
    layout: Layout
    # Names of the parameters whose arguments all workers share; are not arrays; or hold
    # the examples of all workers. Other arguments are the workers' own.
    shared: tuple[str, ...]
    static: tuple[str, ...]
    batch: tuple[str, ...]

    @classmethod
    def of(
        cls, fn: Callable[..., Any], layout: Layout, **names: str | Sequence[str]
    ) -> Self:
        """Checks the names that `dj.Workers.spmd` receives, by its arguments."""
        given = [_names(argument, value) for argument, value in names.items()]
        every = [name for names in given for name in names]
        options = f"{', '.join(list(names)[:-1])}, and {list(names)[-1]}"
        _check_parameters(fn, options, every)
        if twice := sorted({name for name in every if every.count(name) > 1}):
            raise ValueError(f"{options} name {twice} twice: name each parameter once.")
        return cls(fn, layout, *given)

    @functools.cached_property
    def _signature(self) -> inspect.Signature:
        return inspect.signature(self.fn)

    @functools.cached_property
    def _signature_without_static(self) -> inspect.Signature:
        parameters = self._signature.parameters.values()
        return inspect.Signature([p for p in parameters if p.name not in self.static])

    @functools.cached_property
    def _is_plain(self) -> bool:
        """Whether all arguments are the workers' own, with worker axes."""
        return not (self.shared or self.static or self.batch)

    @property
    def static_places(self) -> set[int | str]:
        """Names and positions at which a call may pass static arguments."""
        parameters = self._signature.parameters.values() if self.static else ()
        return {*self.static} | {
            i
            for i, p in enumerate(parameters)
            if p.name in self.static and p.kind != p.KEYWORD_ONLY
        }

    def placed(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Returns the arguments of a call, on the workers' devices.

        In one process, NumPy arrays stay as they are: JAX sends each device its part.
        """
        is_local = self.layout.sharding.is_fully_addressable
        if not is_local:
            args, kwargs = self.joined_with_other_processes(args, kwargs)
        if not self.batch:
            return self.layout.moved((args, kwargs))

        def place(x):
            is_on_hosts = isinstance(x, np.ndarray) and not is_local
            if isinstance(x, Tracer) or not (isinstance(x, jax.Array) or is_on_hosts):
                return x
            if not x.ndim or len(x) % math.prod(self.layout.shape):
                return x  # `separate` refuses it, and names the remedy.
            sharding = self.layout.of_examples(x)
            if is_on_hosts:
                return jax.make_array_from_callback(
                    x.shape, sharding, lambda index: np.array(x[index])
                )
            return jax.device_put(x, sharding)

        given = self._signature.bind(*args, **kwargs)
        for name in self.batch:
            if name in given.arguments:
                given.arguments[name] = jax.tree.map(place, given.arguments[name])
        return self.layout.moved((given.args, given.kwargs))

    def joined_with_other_processes(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Makes global arrays of those that have the rows of this process's workers."""
        layout = self.layout

        def has_local_rows(x):
            is_concrete = isinstance(x, jax.Array) and not isinstance(x, Tracer)
            is_local = is_concrete and x.is_fully_addressable
            if not (is_local or isinstance(x, np.ndarray)):
                return False
            leading = x.shape[: len(layout.shape)]
            return leading != layout.shape and leading == layout.local.shape

        def joined(x):
            return (
                parts_of(x, layout, None, layout.local.shape)
                if has_local_rows(x)
                else x
            )

        def of_argument(tree):
            # Objects without such arrays stay as they are.
            has_any = any(map(has_local_rows, jax.tree.leaves(tree)))
            return jax.tree.map(joined, tree) if has_any else tree

        if self._is_plain:
            return tuple(map(of_argument, args)), {
                k: of_argument(x) for k, x in kwargs.items()
            }
        given = self._signature.bind(*args, **kwargs)
        for name in given.arguments.keys() - {*self.shared, *self.static, *self.batch}:
            given.arguments[name] = of_argument(given.arguments[name])
        return given.args, given.kwargs

    def host_batches(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> list[np.ndarray]:
        """Returns the NumPy arrays among the batches that a call is to divide."""
        given = self._signature.bind(*args, **kwargs).arguments if self.batch else {}
        leaves = jax.tree.leaves([given.get(name) for name in self.batch])
        return [x for x in leaves if isinstance(x, np.ndarray)]

    def separate(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[PyTree, PyTree, dict[str, Any]]:
        """Returns one call's own arguments, the shared ones, and the static ones."""
        own, shared, static = self.by_role(args, kwargs)
        for name in self.batch:
            if name in own:
                own[name] = _divided(name, own[name], self.layout)
        return own, shared, static

    def by_role(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[Any, PyTree, dict[str, Any]]:
        """Returns the same as `separate`, with whole batches."""
        if self._is_plain:
            return (args, dict(kwargs)), {}, {}
        given = self._signature.bind(*args, **kwargs).arguments
        shared = {name: given.pop(name) for name in self.shared if name in given}
        static = {name: given.pop(name) for name in self.static if name in given}
        return given, shared, static

    def untied(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], has_static: bool = True
    ) -> tuple[tuple[Any, ...], Mapping[str, Any]]:
        """Returns the arguments of a call, with each nnx object in them only once.

        `tied` restores the own arguments, and the shared ones. Without `has_static`,
        the call leaves out the static arguments.
        """
        if self._is_plain:
            return untied((args, dict(kwargs)))
        signature = self._signature if has_static else self._signature_without_static
        given = signature.bind(*args, **kwargs)
        own = {k: x for k, x in given.arguments.items() if k not in self.static}
        shared = {name: own.pop(name) for name in self.shared if name in own}
        if shared and {*map(id, objects_of(own))} & {*map(id, objects_of(shared))}:
            raise ValueError(
                f"an nnx object is both in the shared arguments {sorted(shared)} and "
                "in the workers' own: pass workers.replicate of it for the own ones."
            )
        given.arguments.update(untied(own) | untied(shared))
        return given.args, given.kwargs

    def call(self, static: Mapping[str, Any], own: PyTree, shared: PyTree) -> Any:
        """Calls the function with the arguments that `separate` has returned."""
        with self.layout.around_step():
            if self._is_plain:
                return self.fn(*own[0], **own[1])
            bound = inspect.BoundArguments(self._signature, own | shared | static)  # pyright: ignore
            return self.fn(*bound.args, **bound.kwargs)

    @staticmethod
    def key(static: Mapping[str, Any]) -> tuple[Any, ...]:
        """Returns what tells static arguments apart, also 1 and True, as in JAX."""
        return tuple((name, type(value), value) for name, value in static.items())

    def named(self, own: PyTree) -> Mapping[str, PyTree]:
        """Returns the workers' own arguments by the names of their parameters."""
        if not self._is_plain:
            return own
        args, kwargs = own
        try:
            return self._signature.bind(*args, **kwargs).arguments
        except (TypeError, ValueError):
            # Functions written in C may have no signature.
            return {"arguments": own}

    def all_named(self, own: PyTree, shared: PyTree) -> dict[str, PyTree]:
        """Returns the own and the shared arguments by the names of their parameters."""
        return {**self.named(own), **shared}

    def named_without_static(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Mapping[str, PyTree]:
        """Returns `all_named` for a call that leaves out the static arguments."""
        if not self.static:
            return self.all_named(*self.by_role(args, kwargs)[:2])
        return self._signature_without_static.bind(*args, **kwargs).arguments

    def donated(
        self, numbers: int | Sequence[int], names: str | Sequence[str]
    ) -> Donated:
        """Checks what `dj.Workers.spmd` receives as `donate_argnums` and its names."""
        numbers = (numbers,) if isinstance(numbers, int) else tuple(numbers)
        if not (names := _names("donate_argnames", names)):
            return numbers
        _check_parameters(self.fn, "donate_argnames", names)
        # Given both, `jax.jit` completes neither, but a call may use either.
        numbered = _numbered_parameters(self.fn)
        numbers += tuple(numbered.index(x) for x in names if x in numbered)
        names += tuple(numbered[i] for i in numbers if i < len(numbered))
        return *sorted({*numbers}), *sorted({*names})

    def names_at(self, donated: Donated) -> set[str]:
        """Returns the names that `all_named` gives the donated arguments."""
        try:
            parameters = self._signature.parameters.values()
        except (TypeError, ValueError):
            return {"arguments"} if donated else set()
        by_name = inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.VAR_KEYWORD
        names = [p.name for p in parameters if p.kind not in by_name]
        positions = [x for x in donated if not isinstance(x, str)]
        # All positions after the last name belong to it, as in `*args`.
        found = {names[min(i, len(names) - 1)] for i in positions if names}
        return found | {x for x in donated if isinstance(x, str)}

    def check(self, own: PyTree, shared: PyTree) -> None:
        """Checks that all arguments are arrays, and own ones have the worker axes."""
        for name, tree in self.named(own).items():
            check_leading_axes(name, tree, self.layout.shape)
        for name, tree in shared.items():
            check_arrays(name, tree)


def _divided(name: str, batch: PyTree, layout: Layout) -> PyTree:
    """Divides the examples of a batch among the workers, in their order.

    Outside a traced function, only the types of the parts are needed.
    """
    shape = layout.shape
    workers = math.prod(shape)

    def divided(path, x):
        place = name + jax.tree_util.keystr(path)
        count = next(iter(np.shape(x)), 0)
        if not count or count % workers:
            raise ValueError(
                f"{place} must have a first axis of examples that "
                f"{counted(workers, 'worker')} can share equally, got shape "
                f"{np.shape(x)}: leave out the last, smaller batch, or name what all "
                "workers share in shared_argnames."
            )
        part = *shape, count // workers, *np.shape(x)[1:]
        if isinstance(x, Tracer):
            split = layout.typed(x, layout.spec, 0) if layout.is_explicit else None
            return jnp.reshape(x, part, out_sharding=split)
        return jax.ShapeDtypeStruct(part, jnp.result_type(x))

    check_arrays(name, batch)
    return jax.tree_util.tree_map_with_path(divided, batch)


def _names(name: str, value: str | Sequence[str]) -> tuple[str, ...]:
    names = (value,) if isinstance(value, str) else tuple(value)
    for each in names:
        if not isinstance(each, str):
            raise TypeError(
                f"{name} must hold names of parameters, got {each!r}: pass strings."
            )
    return names


def _parameters(fn: Callable[..., Any], options: str) -> list[inspect.Parameter]:
    """Returns the parameters of a function, but for `*args` and `**kwargs`."""
    try:
        parameters = inspect.signature(fn).parameters.values()
    except ValueError:
        raise ValueError(
            f"{options} need a function with named parameters, got {fn!r}: wrap it in "
            "a def."
        ) from None
    return [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]


def _check_parameters(
    fn: Callable[..., Any], options: str, names: Sequence[str]
) -> None:
    known = [p.name for p in _parameters(fn, options)] if names else []
    for name in names:
        if name not in known:
            raise ValueError(
                f"{options} must name parameters of {getattr(fn, '__name__', 'fn')}, "
                f"got {name!r}: pass names from {known}."
            )


def _numbered_parameters(fn: Callable[..., Any]) -> list[str]:
    """Returns the names of the parameters that have a position."""
    parameters = _parameters(fn, "static_argnums and donate_argnames")
    return [p.name for p in parameters if p.kind != p.KEYWORD_ONLY]


def static_names(
    fn: Callable[..., Any], numbers: int | Sequence[int], names: str | Sequence[str]
) -> tuple[str, ...]:
    """Returns the names of the static parameters, also of those given by number."""
    names = _names("static_argnames", names)
    for number in (numbers,) if isinstance(numbers, int) else numbers:
        numbered = _numbered_parameters(fn)
        if not (isinstance(number, int) and -len(numbered) <= number < len(numbered)):
            raise ValueError(
                f"static_argnums must be positions among the parameters {numbered}, "
                f"got {number!r}: pass such a position, or give the parameter a name."
            )
        if numbered[number] not in names:
            names += (numbered[number],)
    return names


def reads_nothing(fn: Callable[..., Any]) -> bool:
    """Returns whether nothing but its arguments can change what a function does.

    So it is for functions of this library such as `dj.eval_params`.
    """
    if not isinstance(fn, types.FunctionType):
        return False
    # A user's wrapper may have copied `__module__`, but not the globals.
    if not str(fn.__globals__.get("__name__")).startswith("decentral_jax."):
        return False
    wrapped = getattr(fn, "__wrapped__", None)
    return fn.__closure__ is None if wrapped is None else reads_nothing(wrapped)
