"""Bytes that one call of a function sends, read off the traced program."""

import copy
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from decentral_jax._core.checks import check_arrays, check_axis_sizes
from decentral_jax._jaxpr_analysis.interpreter import Events, Numbers, Rule
from decentral_jax._jaxpr_analysis.jaxprs import (
    GATHER_MARKER,
    KINDS,
    axes_of,
    communicates,
    is_discrete,
    mapped_axes,
    on_abstract_devices,
    split_scan,
    trace,
)

# Bytes sent per worker for an operand of b bytes and n workers.
SENT: dict[str, Callable[[float, int], float]] = {
    "all-reduce": lambda b, n: 2 * b * (n - 1) / n,
    "ppermute": lambda b, n: b,
    "all-gather": lambda b, n: b * (n - 1),
    "all-to-all": lambda b, n: b * (n - 1) / n,
    "reduce-scatter": lambda b, n: b * (n - 1) / n,
}


@dataclass(frozen=True)
class Collective:
    """The traffic of one kind of collective, such as all-reduce, over one JAX axis.

    A collective is an operation in which workers communicate, such as `jax.lax.psum`.
    The attributes describe one call of the function that you measured, for example with
    `dj.communication_cost`.

    Attributes:
      kind: "ppermute", "all-reduce", "all-gather", "all-to-all", or "reduce-scatter".
      axis: Name of the JAX axis, such as "workers". For a collective over several axes,
        their names are joined by commas.
      count: How often such a collective runs in one call of the measured function. For
        example, a `jax.lax.psum` of three arrays counts three times. If this library
        packs several small arrays into one message, that message counts once.
      bytes_sent: Bytes that one worker sends in one call of the measured function,
        summed over the collectives of this kind and axis.
      pairs: For "ppermute", the pairs `(sender, receiver)` of worker indices along the
        axis. Empty for the other kinds.
    """

    kind: str
    axis: str
    count: int
    bytes_sent: float
    pairs: frozenset[tuple[int, int]] = field(default=frozenset(), compare=False)

    def plus(self, other: "Collective") -> "Collective":
        """Returns a `Collective` with the combined traffic of this one and `other`.

        The result's `count` is `self.count + other.count`, and `bytes_sent` is added up
        in the same way. The result's attribute `pairs` holds every `(sender, receiver)`
        pair of workers that is in `self.pairs` or `other.pairs`. `other` must have the
        same `kind` and `axis` as `self`.
        """
        count, sent = self.count + other.count, self.bytes_sent + other.bytes_sent
        pairs = self.pairs | other.pairs
        return replace(self, count=count, bytes_sent=sent, pairs=pairs)


@dataclass(frozen=True)
class CommunicationCost:
    """What one worker sends in one call of a function whose traffic you measured.

    `dj.communication_cost` traces a function, without running it, and counts the bytes
    that operations such as `jax.lax.psum` would send. If you print a
    `CommunicationCost`, you get a table.

    Attributes:
      collectives: The traffic, summed into one `Collective` per kind of operation and
        JAX axis. For example, one of them covers all the all-reduces over the axis
        "workers". Operations that span several axes are summed separately.
      is_exact: False if the numbers of bytes and collectives are only estimates, which
        happens in three cases. If a `while` loop contains a collective, only one
        iteration of the loop is counted. If the traffic depends on a condition that
        this library cannot compute in advance, the branch that sends the most bytes is
        counted. If this library does not know the cost of a collective, that collective
        counts as 0 bytes.
      unlisted: Names of JAX collectives whose cost this library does not know. They
        count as 0 bytes.
    """

    collectives: tuple[Collective, ...]
    is_exact: bool
    unlisted: tuple[str, ...] = ()

    @property
    def bytes_sent(self) -> float:
        """Bytes that a worker sends in one call of the function that you measured."""
        return float(sum(entry.bytes_sent for entry in self.collectives))

    @property
    def bytes_by_axis(self) -> dict[str, float]:
        """Maps each axis name, such as "workers", to the bytes sent along that axis.

        These are the bytes that one worker sends in one call of the function that you
        measured, for example with `dj.communication_cost`. Operations over several axes
        at once have their own key, which joins the names, as in "hub,worker".
        """
        found: dict[str, float] = {}
        for entry in self.collectives:
            found[entry.axis] = found.get(entry.axis, 0.0) + entry.bytes_sent
        return dict(sorted(found.items()))

    @property
    def count(self) -> int:
        """Number of collective operations, such as all-reduces, that a worker runs.

        The number covers one call of the function that you measured.
        """
        return sum(entry.count for entry in self.collectives)

    def __str__(self) -> str:
        head = f"{'collective':<16}{'axis':<16}{'count':>7}{'bytes sent':>16}"
        rows = [
            f"{e.kind:<16}{e.axis:<16}{e.count:>7}{e.bytes_sent:>16,.0f}"
            for e in self.collectives
        ]
        total = f"{'total':<32}{self.count:>7}{self.bytes_sent:>16,.0f}"
        note = []
        if self.unlisted:
            note = [f"(not exact; not counted: {', '.join(self.unlisted)})"]
        elif not self.is_exact:
            note = ["(not exact: counts the heavier branch, or one loop iteration)"]
        return "\n".join([head, *rows, total, *note])


def communication_cost(
    fn: Callable,
    *args: Any,
    axis_sizes: Mapping[str, int] | None = None,
    inner: Mapping[str, int] | None = None,
    **kwargs: Any,
) -> CommunicationCost:
    """Counts how often a worker communicates in one call of `fn`, and the bytes sent.

    `fn` is only traced, not run. If it communicates inside a `jax.lax.cond`, the
    condition is computed from the integer scalars among the arguments, such as a step
    counter. If that fails, the branch that sends the most bytes is counted.

    :doc:`/reference/compression` says how each collective counts, and what the count
    omits. On CPU, the collectives of `jax.lax` send bfloat16 as float32, which is twice
    the reported bytes.

    Args:
      fn: A function from `dj.Workers.spmd`, one that contains `jax.shard_map` or
        `jax.pmap`, or a plain step for one worker. For a function from `spmd`, messages
        are counted as if each worker had its own device.
      *args: Arguments of `fn`. A `jax.ShapeDtypeStruct` can stand for an array. JAX
        traces these arguments, as `jax.jit` would. If `fn` needs a topology, a string,
        or a Python flag, bind that argument with `functools.partial`. A function from
        `spmd` is an exception: you can pass its static arguments directly.
      axis_sizes: If `fn` is a step for one worker, the size of each worker axis, as in
        `{"workers": 8}` or `workers.sizes`.
      inner: If `fn` is a step for one worker with several devices, their mesh axes, as
        in `{"fsdp": 2}` or `workers.inner`.
      **kwargs: Keyword arguments of `fn`, which JAX traces, too.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> step = lambda x: dj.mix(x, dj.topology.ring(8))
      >>> cost = dj.communication_cost(step, jnp.zeros(100), axis_sizes={"workers": 8})
      >>> print(cost)
      collective      axis              count      bytes sent
      ppermute        workers               2             800
      total                                 2             800
    """
    if not callable(fn):
        raise TypeError(
            f"fn must be a function, got {fn!r}: pass, for example, tx.update and its "
            "arguments. For a transformation, call dj.communication_costs(tx, params, "
            "axis_sizes=workers.sizes)."
        )
    if axis_sizes is not None:
        check_axis_sizes(axis_sizes)
    kind = jax.sharding.AxisType.Auto
    if one_worker := getattr(fn, "one_worker", None):
        own, shared, call, axis_sizes, inner, kind = one_worker(*args, **kwargs)
        assert axis_sizes
        dims = len(axis_sizes)
        args = jax.tree.map(lambda x: _of_one_worker(x, dims), own), shared
    else:
        for name, argument in [*enumerate(args), *kwargs.items()]:
            check_arrays(f"argument {name}", argument)
        args, call = (args, kwargs), lambda args, kwargs: fn(*args, **kwargs)
    if axis_sizes:
        call = on_abstract_devices(call, axis_sizes, inner, kind)
    program = trace(call, *args)
    _, events = Messages()(program, [*map(_known, jax.tree.leaves(args))])
    return cost_of(events)


def cost_of(events: Sequence[Collective]) -> CommunicationCost:
    """Returns the cost of a program with the events that `Messages` finds."""
    merged: dict[tuple[str, str], Collective] = {}
    for new in events:
        key = new.kind, new.axis
        merged[key] = merged[key].plus(new) if key in merged else new
    entries = tuple(merged[key] for key in sorted(merged) if key[0] in SENT)
    others = {kind for kind, _ in merged if kind not in SENT}
    unlisted = tuple(sorted(others - {UNKNOWN.kind}))
    return CommunicationCost(entries, not others, unlisted)


def _of_one_worker(x: Any, dims: int) -> Any:
    """Returns an integer that all workers share, or one worker's shape and dtype."""
    shape = np.shape(x)[dims:]
    concrete = isinstance(x, np.ndarray) or (
        isinstance(x, jax.Array) and x.is_fully_addressable
    )
    if concrete and not shape and is_discrete(x.dtype):
        values = np.unique(np.asarray(x))
        if len(values) == 1:
            return values[0]
    return jax.ShapeDtypeStruct(shape, x.dtype)


def _known(leaf: Any) -> Any:
    """Returns the number in an integer or boolean scalar, or None."""
    if isinstance(leaf, jax.ShapeDtypeStruct) or np.ndim(leaf):
        return None
    return np.asarray(leaf).item() if is_discrete(jnp.result_type(leaf)) else None


# Stands among the collectives of a program whose cost depends on unknown values.
UNKNOWN = Collective("", "", 0, 0.0)

# The most iterations of a `lax.scan` whose counters are followed one by one.
LONGEST_SCAN = 2**16


class Messages(Numbers):
    """Finds the collectives of a program, for known values of its step counters.

    The events of a program are its collectives, `UNKNOWN`, and entries of unlisted
    kinds, with 0 bytes.
    """

    _sizes: Mapping[str, int] = {}

    def matters(self, eqn: JaxprEqn, needed: bool) -> bool:
        return super().matters(eqn, needed) or communicates(eqn)

    def operation(self, eqn: JaxprEqn) -> Rule:
        compute, sent = super().operation(eqn), _sent(eqn, self._sizes)
        if not sent:
            return compute

        def send(values, events):
            events += sent
            return compute(values, events)

        return send

    def rule(self, eqn: JaxprEqn) -> Rule:
        if eqn.primitive.name != "shard_map":
            return super().rule(eqn)
        # The sizes of its axes hold only inside.
        inside = copy.copy(self)
        inside._plans = {}
        inside._sizes = {**self._sizes, **eqn.params["mesh"].shape}
        return super(Messages, inside).rule(eqn)

    def scan(self, eqn: JaxprEqn, values: list[Any], events: Events) -> Sequence[Any]:
        joined: Events = []
        fixed, carry, rows = split_scan(eqn, values)
        results, length = super().scan(eqn, values, joined), eqn.params["length"]
        is_unknown = any(event.kind == UNKNOWN.kind for event in joined)
        if not is_unknown or [*results] == [*carry] or length > LONGEST_SCAN:
            events += joined
            return results
        # A counter in the carry may decide what each iteration sends.
        for _ in range(length):
            results, inside = self(eqn.params["jaxpr"], [*fixed, *carry, *rows])
            carry = results[: len(carry)]
            events += inside
        return carry

    def combine(self, eqn: JaxprEqn, condition: Any, parts: list[Events]) -> Events:
        events, params = super().combine(eqn, condition, parts), eqn.params
        times = devices = 1
        if eqn.primitive.name == "cond":
            # The most expensive branch counts.
            heaviest = max(parts, key=lambda part: sum(x.bytes_sent for x in part))
            alike = all(Counter(part) == Counter(heaviest) for part in parts)
            others = [event for event in events if event.kind not in SENT]
            return [*heaviest, *others, *([] if alike else [UNKNOWN])]
        if eqn.primitive.name == "while":
            # The number of iterations is unknown: count the loop once.
            return [*events, UNKNOWN] if events else []
        if params.get("name") == GATHER_MARKER:
            return [replace(x, kind="all-gather") for x in events]
        if eqn.primitive.name == "scan":
            times = params["length"]
        if eqn.primitive.name == "shard_map" and params["mesh"].manual_axes:
            # A map over the devices of a worker, of which each one sends its own part.
            sizes = params["mesh"].shape
            devices = math.prod(sizes[axis] for axis in mapped_axes(eqn))
        return [
            replace(x, count=x.count * times, bytes_sent=x.bytes_sent * times * devices)
            for x in events
        ]


def _sent(eqn: JaxprEqn, sizes: Mapping[str, int]) -> list[Collective]:
    """Returns the collectives of one equation, one entry per operand."""
    name, params = eqn.primitive.name, eqn.params
    if not any(sizes.get(axis, 1) > 1 for axis in axes_of(eqn)):
        return []
    if name not in KINDS:
        return [Collective(name, "", 0, 0.0)]
    axes: Any = params.get("axes", params.get("axis_name"))
    axes = axes if isinstance(axes, tuple) else (axes,)
    axes = [axis for axis in axes if axis in sizes]  # others are vmap axes
    n = math.prod(sizes[axis] for axis in axes)
    if groups := params.get("axis_index_groups"):
        n = max(map(len, groups))
    pairs = frozenset((int(i), int(j)) for i, j in params.get("perm", ()))
    kind = KINDS[name]
    avals: list[Any] = [atom.aval for atom in eqn.invars if n > 1]
    sent = [SENT[kind](x.size * x.dtype.itemsize, n) for x in avals]
    return [Collective(kind, ",".join(axes), 1, x, pairs) for x in sent]
