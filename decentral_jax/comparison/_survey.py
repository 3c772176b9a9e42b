"""Finds out what a step does with its `tx`, from a trace with a stand-in algorithm.

The stand-in returns arrays of its own state, its *marks*, as the updates. No gradient
takes part in them, so each mark flows only into its own parameter, and into what the
step computes from that.
"""

import dataclasses
import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import JaxprEqn

from decentral_jax._core.keys import unwrap_keys
from decentral_jax._core.nnx import values
from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.interpreter import Numbers, Rule, Sources
from decentral_jax._jaxpr_analysis.jaxprs import (
    inner_programs,
    on_abstract_devices,
    opened,
    trace,
)
from decentral_jax._workers import Workers
from decentral_jax.comparison._methods import Transformations, each
from decentral_jax.comparison._program import USE_TX, Program, Started
from decentral_jax.comparison._state import Arrays, NewCounters
from decentral_jax.comparison._tx import tx_for


class Trained(NamedTuple):
    """What one optimizer trains. Positions are those of nodes in the state."""

    params: list[jax.ShapeDtypeStruct]
    positions: list[int | None]  # of each parameter, or None if no node is that array
    is_traceable: bool  # whether each parameter that changes anything has a position
    updates_once: bool  # whether the first step calls `update` exactly once


@dataclasses.dataclass(frozen=True)
class Survey:
    """What is known of the program of one seed, whatever the algorithm."""

    counters: frozenset[int]  # positions of the Python numbers that the step changes
    optimizers: dict[int, Trained]  # by the positions of their states
    passes_params: bool  # whether `update` always gets the parameters
    promoted: dict[int, Any]  # by position, the dtypes that weak types take in a step
    fingerprint: str  # Seeds for which it is equal can share a compiled step.


class _Marks(NamedTuple):
    """State of the stand-in."""

    marks: optax.Updates
    seen: optax.Params  # the last parameters that `update` has got
    calls: jax.Array  # shape=(), dtype=int32
    one: jax.Array  # shape=(), dtype=int32: `calls` depends on it after an update


def surveys(
    program: Program,
    optimizers: Transformations,
    batch: PyTree,
    workers: Workers,
    seeds: int,
) -> Iterator[Survey]:
    """Checks the program of each seed, without training."""
    lacks_params = []

    def init(params: optax.Params) -> _Marks:
        zeros = jax.tree.map(jnp.zeros_like, values(params))
        return _Marks(zeros, zeros, jnp.zeros([], jnp.int32), jnp.ones([], jnp.int32))

    def update(updates: Any, state: _Marks, params: Any = None, **_: Any) -> Any:
        seen = state.seen
        if params is None:
            lacks_params.append(True)
        else:
            seen = jax.tree.structure(seen).unflatten(jax.tree.leaves(params))
        marks = jax.tree.map(_like, updates, state.marks, is_leaf=lambda x: x is None)
        return marks, state._replace(seen=seen, calls=state.calls + state.one)

    stand_in = optax.GradientTransformationExtraArgs(init, update)  # pyright: ignore
    tx = each(lambda _: tx_for(stand_in, keeps_params=False), optimizers)
    counters = frozenset[int]()
    for seed in range(seeds):
        while True:  # Each round adds one of the state's Python numbers.
            started = Started(program, tx, seed, batch, counters)
            step = on_abstract_devices(started.step, workers.sizes, workers.inner)
            try:
                traced = trace(step, started.start, batch)
                break
            except NewCounters as found:
                counters |= found.positions
        trained = _optimizers(started, traced)
        promoted = _promoted(started, traced)
        yield Survey(
            counters, trained, not lacks_params, promoted, _fingerprint(traced)
        )


def _promoted(started: Started, traced: Any) -> dict[int, Any]:
    """Finds the arrays that `lax.scan` would promote, as a sum that begins with 0."""
    after = jax.tree.structure(started.start).unflatten(traced.out_avals)
    return {
        position: after.arrays[position].dtype
        for position, array in enumerate(started.start.arrays)
        if getattr(array, "weak_type", False)
    }


def _like(gradient: Any, mark: Any) -> Any:
    return None if gradient is None else mark.astype(jnp.result_type(gradient))


class _Flow(Sources):
    """Follows where values flow. A condition only chooses among them."""

    def chosen(
        self, condition: frozenset[int], values: Sequence[frozenset[int]]
    ) -> frozenset[int]:
        return self.depends(values)

    def operation(self, eqn: JaxprEqn) -> Rule:
        if eqn.primitive.name == "select_n":
            return lambda values, _: [self.depends(values[1:])]
        return super().operation(eqn)


def _optimizers(started: Started, traced: Any) -> dict[int, Trained]:
    """Finds the parameters of each optimizer, and checks that the step trains them."""
    skeleton = started.skeleton
    arrays, structure = jax.tree.flatten(started.start.arrays)
    # The same tree with the numbers of the trace's arguments, which its results share.
    numbers: Arrays = structure.unflatten(range(len(arrays)))
    own = {x: i for i, x in enumerate(numbers) if isinstance(x, int)}
    count = len(traced.in_avals)
    sources, _ = _Flow()(traced, [frozenset([i]) for i in range(count)])

    def number_of_parameter(mark: int, seen: int) -> int | None:
        shape = arrays[mark].shape
        alike = {x for x in own if {mark, x} <= sources[x] and arrays[x].shape == shape}
        alike = alike & sources[seen] or alike
        # A moving average, or a target network, follows the parameter.
        first = [x for x in alike if sources[x] & alike == {x}]
        return first[0] if len(first) == 1 else None

    optimizers = {}
    for position in skeleton.optimizers:
        state: Any = skeleton.optimizer(position, numbers).opt_state
        marks = jax.tree.leaves(state.marks)
        is_applied = any(not sources[x].isdisjoint(marks) for x in own)
        if state.one not in sources[state.calls] or not is_applied:
            raise ValueError(
                "step must update each optimizer with its tx, and keep the new "
                "parameters and the new state, but does not for "
                f"{skeleton.name(position)}: {USE_TX}. Under jax.jit, return the new "
                "model and optimizer."
            )
        found = [*map(number_of_parameter, marks, jax.tree.leaves(state.seen))]
        lost = {mark for mark, x in zip(marks, found, strict=True) if x is None}
        known = [{state.calls: 0, state.one: 1}.get(i) for i in range(count)]
        optimizers[position] = Trained(
            [jax.ShapeDtypeStruct(arrays[x].shape, arrays[x].dtype) for x in marks],
            [None if x is None else own[x] for x in found],
            is_traceable=all(sources[x].isdisjoint(lost) for x in own),
            updates_once=Numbers()(traced, known)[0][state.calls] == 1,
        )
    return optimizers


def _fingerprint(traced: Any) -> str:
    """Returns a digest of a traced program, with the values of its constants."""
    digest = hashlib.sha256(str(traced).encode())
    programs, seen = [traced], set()
    for program in programs:  # It grows by the programs that equations call.
        jaxpr, consts = opened(program)
        atoms: list[Any] = [*jaxpr.outvars, *(x for y in jaxpr.eqns for x in y.invars)]
        for x in *consts, *(atom.val for atom in atoms if hasattr(atom, "val")):
            array = x[...] if isinstance(x, jax.Ref) else x
            digest.update(np.asarray(unwrap_keys(array)).tobytes())
        for inner in (x for eqn in jaxpr.eqns for x in inner_programs(eqn)):
            if id(inner) not in seen:
                seen.add(id(inner))
                programs.append(inner)
    return digest.hexdigest()
