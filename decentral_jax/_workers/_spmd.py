"""Functions of all workers, as `dj.Workers.spmd` returns them."""

import functools
import inspect
import types
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, Generic, NamedTuple, ParamSpec, Self, TypeVar

import jax
from jax.core import Tracer
from jax.sharding import AxisType
from jax.stages import Wrapped

from decentral_jax._core.jax_private import at_top_level, inside_jit
from decentral_jax._core.nnx import check_no_cycle, take_cache_of_partial
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import has_ties, objects_of, tied
from decentral_jax._jaxpr_analysis.overlap import CutStep, has_marks
from decentral_jax._processes._interrupts import note_results, uninterrupted
from decentral_jax._processes._watch import calls
from decentral_jax._workers._alone import History
from decentral_jax._workers._arguments import Arguments, Donated
from decentral_jax._workers._comparisons import BatchCheck, check_program
from decentral_jax._workers._compiler_options import known
from decentral_jax._workers._in_place import InPlace
from decentral_jax._workers._objects import (
    Call,
    Objects,
    UnexpectedObjects,
    unflattened,
    variables_and_ties,
)
from decentral_jax._workers._overlap import OVERLAP_OPTIONS, ThreePrograms
from decentral_jax._workers._specialize import Specializer, remember
from decentral_jax._workers._splits import sharding_of, split_alike
from decentral_jax._workers._stages import InPlaceStage
from decentral_jax._workers._tracing import OneWorker, trace_one_worker
from decentral_jax._workers._twins import check_twins

P = ParamSpec("P")
R = TypeVar("R")


class _Program(NamedTuple):
    """The program that a call runs."""

    jitted: Wrapped
    counters: Mapping[int, int | None]  # known integers among the results, by position
    setting: tuple[Any, ...]  # the arguments of `Spmd._compiled`
    types: Hashable  # of the arguments
    is_traced: bool  # whether the call is part of a computation that JAX traces


class Spmd(Generic[P, R]):
    """A compiled function of all workers, as `Workers.spmd` returns it.

    Usually, it is one jitted function. A call has to look at its arguments to choose
    the program in three cases:

    - With inner Auto axes, the results are split over them like the arguments. XLA
      would choose how to split the results. A state that returns with another sharding
      would compile the next step again, and could take more memory.
    - With `specialize`, step counters choose the branches.
    - With several processes, the first call with arguments of new types compares the
      lowered program with those of the other processes. A different topology, option,
      or version in one process would result in another program, whose collectives would
      hang. That call also finds messages that can overlap; see `_overlap`.

    Attributes that this class does not define are those of the jitted function. The
    `options` of XLA do not apply under a transformation, where JAX may refuse them.
    """

    def __init__(
        self,
        arguments: Arguments,
        donated: Donated,
        in_place: bool,
        specialize: bool,
        options: tuple[tuple[str, Any], ...],
    ):
        functools.update_wrapper(self, arguments.fn)
        self._layout = layout = arguments.layout
        self._arguments, self._options = arguments, options
        self._donated = donated
        self._in_place = in_place
        self._has_processes = not layout.replicated.is_fully_addressable
        self._specializer = Specializer(self._has_processes) if specialize else None
        # Along Explicit axes, the types of the results say how they are split.
        self._splits_results = bool(layout.inner) and not layout.is_explicit
        self._chooses = specialize or self._splits_results or self._has_processes
        self._objects = Objects(arguments.static_places)
        self._history = History(layout)
        self._num_calls = 0
        self._batch_check = BatchCheck(arguments)
        self._compared: set[Hashable] = set()
        self._marked: set[Hashable] = set()  # types whose messages can overlap
        self._cut: dict[Hashable, ThreePrograms | None] = {}  # by those types
        self._jitted: dict[Hashable, Wrapped] = {}
        self._nested = self._compiled(())
        self._general = self._compiled(options)

    def _compiled(self, *key: Any) -> Wrapped:
        """Returns `_all_workers` with these further arguments; for equal ones, once."""
        if key not in self._jitted:
            setting = self._arguments, self._donated, self._in_place
            observers = self._objects, self._history
            self._jitted[key] = _all_workers(*setting, *observers, *key)
        return self._jitted[key]

    @uninterrupted
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        if not self._num_calls:
            check_no_cycle("the call", (args, kwargs))
        self._num_calls += 1
        if self._has_processes:
            self._batch_check(args, kwargs)
        if not self._objects.are_expected:
            try:
                return self._call((args, kwargs), (args, kwargs), ())
            except UnexpectedObjects:
                # JAX would take its slow path for arguments whose call has once failed.
                for jitted in self._jitted.values():
                    getattr(jitted, "clear_cache")()  # noqa: B009
        take_cache_of_partial()
        flat, held = self._objects.flattened(args, kwargs)
        variables, is_tied = variables_and_ties(self._named(*held))
        if is_tied:
            flat = self._arguments.untied(args, kwargs)
        results = self._call((args, kwargs), flat, variables)
        # In ever fewer calls, because the check may have to compare arrays.
        if self._num_calls.bit_count() == 1:
            check_twins(variables, lambda: self._named(args, kwargs))
        return results

    def _call(self, call: Call, flat: Call, variables: Sequence[Any]) -> Any:
        """Runs a call with `flat` as its arguments, and changes its nnx `variables`."""
        try:
            with self._layout.own_mesh():
                placed = self._arguments.placed(*flat)
                if self._chooses:
                    results = self._run(self._choose(*placed), *placed)
                else:
                    jitted = self._general if at_top_level() else self._nested
                    results = jitted(*placed[0], **placed[1])
        except TypeError:
            # Check only after an error: in every step, the check of a large tree would
            # take too long.
            if self._has_processes:
                call = self._arguments.joined_with_other_processes(*call)
            self.one_worker(*call[0], **call[1])
            raise
        except ValueError as error:
            text = str(error).lower()
            if "with_sharding_constraint" in text and "manual" in text:
                error.add_note(
                    "workers.spmd has already divided all arrays along the worker "
                    "axes: leave these out of the constraint, or spell the call "
                    "jax.lax.with_sharding_constraint, which does that for you."
                )
            raise
        note_results(results)
        if not self._layout.can_queue_calls:
            jax.block_until_ready(results)
        if self._history.is_open:
            self._history.follow(flat, results)
        if not isinstance(results, InPlace):
            return results
        return results.write(variables, lambda: self._named(*call))

    def _named(self, args: Any, kwargs: Any) -> dict[str, PyTree]:
        """Returns the arguments of a call by name, except for static ones."""
        own, shared, _ = self._arguments.by_role(args, kwargs)
        return self._arguments.all_named(own, shared)

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        """Binds a method to its object; other functions in a class stay as they are."""
        code = getattr(inspect.unwrap(self._arguments.fn), "__code__", None)
        is_method = code is not None and code.co_varnames[:1] == ("self",)
        if instance is None or not is_method:
            return self
        return types.MethodType(self, instance)

    def _choose(self, args: Any, kwargs: Any) -> _Program:
        """Returns the program for the arguments of a call."""
        own, shared, static = self._arguments.separate(args, kwargs)
        own_leaves, own_structure = jax.tree.flatten(own)
        shared_leaves, shared_structure = jax.tree.flatten(shared)
        leaves = own_leaves + shared_leaves
        types = (
            *(own_structure, shared_structure, self._arguments.key(static)),
            *map(jax.typeof, leaves),
        )
        is_traced = any(isinstance(leaf, Tracer) for leaf in leaves)
        shardings, run, counters = (), None, {}
        if self._splits_results and not is_traced:
            shardings = tuple(map(sharding_of, own_leaves))
        if self._specializer and not (is_traced or inside_jit()):
            trace = functools.partial(self._trace, args, kwargs)
            run, counters = self._specializer.choose(
                types, own_leaves, shared_leaves, trace
            )
        key = self._options if at_top_level() else (), shardings, run
        jitted = self._compiled(*key)
        return _Program(jitted, counters, key, types, is_traced)

    def _trace(
        self, args: Any, kwargs: Any, then: Callable[..., Any] | None = None
    ) -> Any:
        """Traces one worker's program, in the layout in which it runs.

        Returns it, or what `then` makes of it and its arguments in that layout.
        """
        own, shared, static = self._arguments.separate(*unflattened(args, kwargs))
        self._objects.notice((own, shared))
        self._arguments.check(own, shared)
        setting = self._arguments, self._donated, self._in_place, static
        found = []

        def one_worker(own, shared):
            traced = trace_one_worker(*setting, own, shared)
            self._history.notice(traced.closed, own)
            found.append(
                then(traced, jax.tree.leaves((own, shared))) if then else traced
            )

        jax.eval_shape(self._layout.map(one_worker), own, shared)
        return found[0]

    def _run(self, program: _Program, args: Any, kwargs: Any) -> Any:
        """Runs a program, after a comparison with those of the other processes."""
        name = getattr(program.jitted, "__name__", "function")
        key = program.setting, program.types
        if self._has_processes and key not in self._compared:
            jaxpr = check_program(name, program.jitted, args, kwargs)
            if has_marks(jaxpr.eqns):
                self._marked.add(program.types)
            self._compared.add(key)
        # While being traced, the function does not run.
        if program.is_traced or not self._has_processes:
            results = program.jitted(*args, **kwargs)
        else:
            with calls(name):
                results = self._overlapping(program, args, kwargs)(*args, **kwargs)
            calls.returned(results)
        remember(results, program.counters)
        return results

    def _overlapping(
        self, program: _Program, args: Any, kwargs: Any
    ) -> Callable[..., Any]:
        """Returns a program as it runs in several processes."""
        if not self._marked or program.types not in self._marked or inside_jit():
            return program.jitted
        platform = self._layout.mesh.devices.flat[0].platform
        if platform != "cpu":
            options, *others = program.setting
            options = known(OVERLAP_OPTIONS, self._layout.mesh) | dict(options)
            return self._compiled(tuple(options.items()), *others)
        # XLA runs programs of several local devices one after the other.
        if self._layout.inner or len(self._layout.mesh.local_devices) > 1:
            return program.jitted
        if program.types not in self._cut:
            self._cut[program.types] = self._trace(args, kwargs, self._in_three)
        return self._cut[program.types] or program.jitted

    def _in_three(self, traced: OneWorker, leaves: list[Any]) -> ThreePrograms | None:
        def jit(run: Callable[..., PyTree], donates: bool) -> Wrapped:
            donated = self._donated if donates else ()
            setting = self._arguments, donated, self._in_place, self._objects
            return _all_workers(*setting, self._history, self._options, run=run)

        step = CutStep(traced.closed, leaves)
        if not step.can_overlap:
            return None
        return ThreePrograms(step, traced.structure, jit, self._arguments.static_places)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._general, name)

    def trace(self, /, *args: Any, **kwargs: Any) -> Any:
        """Traces the program of all workers, as for a jitted function."""
        return self._stage("trace", args, kwargs)

    def lower(self, /, *args: Any, **kwargs: Any) -> Any:
        """Lowers the program of all workers, as for a jitted function."""
        return self._stage("lower", args, kwargs)

    def eval_shape(self, /, *args: Any, **kwargs: Any) -> Any:
        """Returns the shapes and dtypes of the results, as for a jitted function."""
        return self._stage("eval_shape", args, kwargs)

    def _stage(self, name: str, args: Any, kwargs: Any) -> Any:
        """Calls a method of the jitted function that a call would run."""
        named = self._named(args, kwargs)
        self._objects.are_expected |= bool(objects_of(named))
        is_tied = has_ties(named)
        if is_tied:
            args, kwargs = self._arguments.untied(args, kwargs)
        with self._layout.own_mesh():
            args, kwargs = self._arguments.placed(args, kwargs)
            jitted = self._general
            if self._chooses:
                jitted = self._choose(args, kwargs).jitted
            found = getattr(jitted, name)(*args, **kwargs)
        if isinstance(found, InPlace):
            return jax.eval_shape(lambda x: x, found.returned(named))
        if name != "eval_shape" and (is_tied or isinstance(found.out_info, InPlace)):
            return InPlaceStage(found, self._run_compiled)
        return found

    def _run_compiled(self, program: Any, args: Any, kwargs: Any) -> Any:
        """Runs a program that was compiled ahead of time, and writes its changes."""
        # Such a program is called without its static arguments.
        named = self._arguments.named_without_static(args, kwargs)
        variables, is_tied = variables_and_ties(named)
        if is_tied:
            args, kwargs = self._arguments.untied(args, kwargs, has_static=False)
        results = program(*args, **kwargs)
        note_results(results)
        if not isinstance(results, InPlace):
            return results
        return results.write(variables, lambda: named)

    def _cache_size(self) -> int:
        """Returns the number of compiled programs, like that of a jitted function."""
        every = self._jitted.values()
        return sum(getattr(jitted, "_cache_size")() for jitted in every)  # noqa: B009

    # Copies are the same object, as those of functions are.
    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: Any) -> Self:
        return self

    def one_worker(
        self, *args: Any, **kwargs: Any
    ) -> tuple[PyTree, PyTree, Callable[..., R], dict[str, int], dict[str, int], Any]:
        """Returns what `dj.communication_cost` traces, after a check of the arguments.

        These are the workers' own arguments, with worker axes; the shared ones; the
        function of both for one worker; the sizes of the worker and inner axes; and
        their type.
        """
        if has_ties(self._named(args, kwargs)):
            args, kwargs = self._arguments.untied(args, kwargs)  # pyright: ignore
        own, shared, static = self._arguments.separate(args, kwargs)
        self._arguments.check(own, shared)

        def call(own: PyTree, shared: PyTree) -> R:
            return self._arguments.call(static, tied(own), tied(shared))

        layout = self._layout
        kind = AxisType.Explicit if layout.is_explicit else AxisType.Auto
        return own, shared, call, layout.sizes, layout.inner, kind


def _all_workers(
    arguments: Arguments,
    donated: Donated,
    in_place: bool,
    objects: Objects,
    history: History,
    options: tuple[tuple[str, Any], ...],
    shardings: tuple[Any, ...] = (),
    run: Callable[..., PyTree] | None = None,
) -> Wrapped:
    """Returns the jitted function of all workers.

    Results are split like the workers' own arguments, of which `shardings` has one
    entry per leaf; if empty, XLA chooses. `run` is one worker's program, a function of
    the own and the shared arguments. If None, the function is traced and checked. A
    call may pass further trees with worker axes for `run`, as `_handed`.
    """

    @functools.wraps(arguments.fn)
    def all_workers(*args, _handed=(), **kwargs):
        own, shared, static = arguments.separate(*unflattened(args, kwargs))

        def one_worker(mapped, shared):
            own, *handed = mapped
            if run is not None:
                return run(own, shared, *handed)
            setting = arguments, donated, in_place, static
            traced = trace_one_worker(*setting, own, shared)
            history.notice(traced.closed, own)
            return traced(own, shared)

        if run is None:
            objects.notice((own, shared))
            arguments.check(own, shared)
        results = arguments.layout.map(one_worker)((own, *_handed), shared)
        if isinstance(results, InPlace):
            results = results.with_one_shared_copy(arguments.layout.of_first_worker)
        if not shardings:
            return results
        return split_alike(shardings, arguments, own, shared, results)

    return jax.jit(
        all_workers,
        donate_argnums=tuple(x for x in donated if not isinstance(x, str)),
        donate_argnames=tuple(x for x in donated if isinstance(x, str)) or None,
        static_argnames=arguments.static or None,
        compiler_options=dict(options) or None,
    )
