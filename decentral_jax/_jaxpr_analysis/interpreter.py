"""One loop over the equations of a traced program, for any meaning of its values.

A subclass of `Interpreter` says what is known of a value, such as its number or on
which workers it is equal, and which events a program has, such as messages.
"""

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core import Jaxpr, JaxprEqn

from decentral_jax._jaxpr_analysis.jaxprs import (
    UNCHANGED,
    axes_of,
    inner_programs,
    is_discrete,
    opened,
    references,
    run_equation,
    split_scan,
)

Value = TypeVar("Value")
Events = list[Any]

# Function from the values of an equation's operands to those of its results, which also
# appends the equation's events to its second argument. Missing results are unknown. If
# it writes to a mutable array, it replaces that one's value in its first argument.
Rule = Callable[[list[Any], list[Any]], Sequence[Any]]


class _Plan(NamedTuple):
    """The equations of a program that matter. Variables have numbers, inputs first."""

    # With the numbers of operands and results, and the positions of mutable operands.
    steps: list[tuple[Rule, list[int], list[int], list[int]]]
    values: list[Any]  # constants; `unknown` at all other numbers
    results: list[int]
    mutable: list[int]  # positions of the arguments that are mutable arrays


class Interpreter(Generic[Value]):
    """Follows values through the equations of a program."""

    unknown: Value  # of whatever the interpreter does not follow

    def __init__(self):
        self._plans: dict[Jaxpr, _Plan] = {}

    def __call__(
        self, program: Any, args: Sequence[Value]
    ) -> tuple[list[Value], Events]:
        """Returns the values of a program's results, and its events.

        If `args` is a list, it receives the new values of mutable arrays.
        """
        jaxpr, consts = opened(program)
        plan = self._plans.get(jaxpr) or self._plan(jaxpr, consts)
        values, events = [*args, *plan.values[len(args) :]], []
        for rule, operands, results, mutable in plan.steps:
            given = [values[i] for i in operands]
            for i, value in zip(results, rule(given, events), strict=False):
                values[i] = value
            for k in mutable:
                values[operands[k]] = given[k]
        if isinstance(args, list):
            for k in plan.mutable:
                args[k] = values[k]
        return [values[i] for i in plan.results], events

    # What a subclass defines

    def constant(self, x: Any) -> Value:
        return self.unknown

    def depends(self, values: Sequence[Value]) -> Value:
        """Returns a value that was computed from all of `values`."""
        return self.unknown

    def chosen(self, condition: Value, values: Sequence[Value]) -> Value:
        """Returns the one of `values` that a condition chooses."""
        return self.depends([condition, *values])

    def join(self, values: Sequence[Value]) -> Value:
        """Returns a value that may be any of `values`, in different iterations."""
        return self.depends(values)

    def matters(self, eqn: JaxprEqn, needed: bool) -> bool:
        """Returns whether to interpret an equation; `needed`: what matters uses it."""
        return True

    def changed(self, eqn: JaxprEqn) -> list[int]:
        """Returns the positions of the operands whose values a rule may replace."""
        return references(eqn.invars)

    def operation(self, eqn: JaxprEqn) -> Rule:
        """Returns the rule of an equation that calls no other program."""
        return lambda values, _: [self.depends(values)] * len(eqn.outvars)

    def combine(self, eqn: JaxprEqn, condition: Any, parts: list[Events]) -> Events:
        """Returns the events of an equation that calls other programs.

        `condition` chooses a branch or ends a `while` loop, and is None elsewhere.
        `parts` has the events of each program; of a loop, those of one iteration.
        """
        return [event for part in parts for event in part]

    # The loop

    def _plan(self, jaxpr: Jaxpr, consts: Sequence[Any]) -> _Plan:
        """Numbers the variables of a jaxpr, and selects the equations that matter."""
        numbers: dict[Any, int] = {}
        values: list[Value] = []

        def number(atom, value=self.unknown):
            if hasattr(atom, "val"):
                value, atom = self.constant(atom.val), id(atom)
            if atom not in numbers:
                numbers[atom] = len(values)
                values.append(value)
            return numbers[atom]

        for var in jaxpr.invars:
            number(var)
        for var, x in zip(jaxpr.constvars, consts, strict=True):
            number(var, self.constant(x))
        results = [number(atom) for atom in jaxpr.outvars]
        # Backward from the results: what has a number by then is needed.
        steps = []
        for eqn in reversed(jaxpr.eqns):
            if self.matters(eqn, any(atom in numbers for atom in eqn.outvars)):
                outputs = [number(atom) for atom in eqn.outvars]
                operands = [number(atom) for atom in eqn.invars]
                steps.append((self.rule(eqn), operands, outputs, self.changed(eqn)))
        mutable = references(jaxpr.invars)
        self._plans[jaxpr] = _Plan(steps[::-1], values, results, mutable)
        return self._plans[jaxpr]

    def rule(self, eqn: JaxprEqn) -> Rule:
        """Returns the rule of any equation."""
        rules = {"cond": self.cond, "scan": self.scan, "while": self.while_loop}
        rules |= {"swap": self._write, "addupdate": self._write}
        if eqn.primitive.name in rules:
            return partial(rules[eqn.primitive.name], eqn)
        programs = inner_programs(eqn)
        return partial(self.call, eqn, programs) if programs else self.operation(eqn)

    def _write(
        self, eqn: JaxprEqn, values: list[Value], events: Events
    ) -> Sequence[Value]:
        """Interprets a write to a mutable array; `swap` returns the old entries."""
        old, _, *indices = values
        whole, part = (getattr(x.aval, "shape", None) for x in eqn.invars[:2])
        replaces = eqn.primitive.name == "swap" and whole == part
        values[0] = self.depends(values[1:] if replaces else values)
        return [self.depends([old, *indices])]

    def call(
        self, eqn: JaxprEqn, programs: list[Any], values: list[Value], events: Events
    ) -> Sequence[Value]:
        """Interprets a call, such as `jit`, `shard_map`, `remat`, or `custom_vjp`."""
        parts, results, is_call = [], [], False
        for program in programs:
            # How some primitives pass their operands to a program is unknown.
            size = len(opened(program)[0].invars)
            is_call = size == len(values)
            found, inside = self(program, values if is_call else [self.unknown] * size)
            parts.append(inside)
            results.append(found)
        if any(parts):
            events += self.combine(eqn, None, parts)
        if is_call and len(results) == 1 and len(results[0]) == len(eqn.outvars):
            return results[0]
        inside = [value for each in results for value in each]
        return [self.depends([*values, *inside])] * len(eqn.outvars)

    def cond(
        self, eqn: JaxprEqn, values: list[Value], events: Events
    ) -> Sequence[Value]:
        condition = values[0]
        operands = [values[1:] for _ in eqn.params["branches"]]
        branches = [*map(self, eqn.params["branches"], operands)]
        for k in references(eqn.invars):
            if any(given[k - 1] is not values[k] for given in operands):
                values[k] = self.chosen(condition, [given[k - 1] for given in operands])
        events += self.combine(eqn, condition, [inside for _, inside in branches])
        results = zip(*(found for found, _ in branches), strict=True)
        return [self.chosen(condition, each) for each in results]

    def while_loop(
        self, eqn: JaxprEqn, values: list[Value], events: Events
    ) -> Sequence[Value]:
        test, body = eqn.params["cond_jaxpr"], eqn.params["body_jaxpr"]
        # Operands: constants of the condition, constants of the body, initial carry.
        first = eqn.params["cond_nconsts"]
        second = first + eqn.params["body_nconsts"]
        fixed = values[first:second]
        carry, inside = self._repeat(body, fixed, values[second:], [])
        values[first:second] = fixed
        (condition,), tested = self(test, [*values[:first], *carry])
        events += self.combine(eqn, condition, [tested, inside])
        return [self.chosen(condition, [value]) for value in carry]

    def scan(
        self, eqn: JaxprEqn, values: list[Value], events: Events
    ) -> Sequence[Value]:
        fixed, carry, rows = split_scan(eqn, values)
        results, inside = self._repeat(eqn.params["jaxpr"], fixed, carry, rows)
        values[: len(fixed)] = fixed
        events += self.combine(eqn, None, [inside])
        return results

    def _repeat(
        self, body: Any, fixed: list[Value], carry: list[Value], rows: list[Value]
    ) -> tuple[list[Value], Events]:
        """Returns what a loop's body returns in any iteration, and its events in one.

        Mutable arrays in `fixed` receive their new values. The loop below ends because
        `join` only widens values, and not forever.
        """
        while True:
            args = [*fixed, *carry, *rows]
            results, inside = self(body, args)
            pairs = zip(fixed, args, strict=False)
            written = [a if a is b else self.join([a, b]) for a, b in pairs]
            new = [self.join(pair) for pair in zip(carry, results, strict=False)]
            if (written, new) == (fixed, carry):
                return [*carry, *results[len(carry) :]], inside
            fixed[:], carry = written, new


class Sources(Interpreter[frozenset[int]]):
    """Follows on which arguments, by position, values depend; the events are axes."""

    unknown = frozenset()

    def __init__(self):
        super().__init__()
        # Arguments that decide whether, or which, messages are sent.
        self.deciding: frozenset[int] = frozenset()

    def depends(self, values: Sequence[frozenset[int]]) -> frozenset[int]:
        return self.unknown.union(*values)

    def operation(self, eqn: JaxprEqn) -> Rule:
        depends, axes = super().operation(eqn), axes_of(eqn)
        return lambda values, events: events.extend(axes) or depends(values, events)

    def combine(self, eqn: JaxprEqn, condition: Any, parts: list[Events]) -> Events:
        if condition is not None and any(parts):
            self.deciding |= condition
        return super().combine(eqn, condition, parts)


# The usual arithmetic of counters. Running the primitive itself would take a hundred
# times as long.
SAME_NAMES = ("add", "sub", "mul", "neg", "eq", "ne", "lt", "le", "gt", "ge", "xor")
ARITHMETIC: dict[str, Callable[..., Any]] = {
    **{name: getattr(operator, name) for name in SAME_NAMES},
    "and": operator.and_,
    "or": operator.or_,
    "max": max,
    "min": min,
    "sign": lambda x: (x > 0) - (x < 0),
    # Integers are divided toward 0.
    "div": lambda a, b: abs(a) // abs(b) * (1 if (a < 0) == (b < 0) else -1),
    "rem": lambda a, b: abs(a) % abs(b) * (1 if a >= 0 else -1),
    "select_n": lambda which, *cases: cases[int(which)],
    "clamp": lambda low, x, high: min(max(x, low), high),
    "convert_element_type": lambda x: x,
}


class Numbers(Interpreter[Any]):
    """Follows scalars whose numbers are known, such as step counters; others are None.

    A `lax.cond` with a known condition is the branch that it chooses.
    """

    unknown = None

    def constant(self, x: Any) -> Any:
        known = not isinstance(x, Tracer) and self.follows(jax.typeof(x))
        return np.asarray(x).item() if known else None

    def join(self, values: Sequence[Any]) -> Any:
        first, *others = values
        return first if all(first == value for value in others) else None

    def follows(self, aval: Any) -> bool:
        """Returns whether values of a type may be known."""
        if getattr(aval, "shape", None) != ():
            return False
        return is_discrete(aval.dtype) or jnp.issubdtype(aval.dtype, np.floating)

    def matters(self, eqn: JaxprEqn, needed: bool) -> bool:
        if not needed or not any(self.follows(x.aval) for x in eqn.outvars):
            return False
        if eqn.primitive.name in UNCHANGED or inner_programs(eqn):
            return True
        return all(self.follows(x.aval) for x in eqn.invars)

    def cond(self, eqn: JaxprEqn, values: list[Any], events: Events) -> Sequence[Any]:
        condition, *operands = values
        if condition is None:
            return super().cond(eqn, values, events)
        results, inside = self(eqn.params["branches"][int(condition)], operands)
        events += inside
        return results

    def scan(self, eqn: JaxprEqn, values: list[Any], events: Events) -> Sequence[Any]:
        # Stacked results are arrays, and so unknown.
        carry = split_scan(eqn, values)[1]
        return super().scan(eqn, values, events)[: len(carry)]

    def operation(self, eqn: JaxprEqn) -> Rule:
        if eqn.primitive.name in UNCHANGED:
            return lambda values, _: values
        atoms = [*eqn.invars, *eqn.outvars]
        if (
            not eqn.invars
            or eqn.effects
            or axes_of(eqn)  # it depends on other workers
            or not all(self.follows(atom.aval) for atom in atoms)
        ):
            return lambda values, _: ()
        types: Any = [atom.aval.dtype for atom in atoms]
        usual = ARITHMETIC.get(eqn.primitive.name)
        if usual and all(map(is_discrete, types)):
            wrapped = _wrapping(types[-1])
            divides = eqn.primitive.name in ("div", "rem")

            def compute(values, _):
                if None in values or (divides and not values[1]):
                    return ()
                return (wrapped(usual(*values)),)

            return compute

        def run(values, _):
            if None in values:
                return ()
            arrays = [np.asarray(x, t) for x, t in zip(values, types, strict=False)]
            return [self.constant(x) for x in run_equation(eqn, arrays)]

        return run


def _wrapping(dtype: Any) -> Callable[[int], int]:
    """Returns a function that wraps numbers around, as an integer type does."""
    if not jnp.issubdtype(dtype, jnp.integer):
        return bool
    least, greatest = int(jnp.iinfo(dtype).min), int(jnp.iinfo(dtype).max)
    size = greatest - least + 1
    return lambda value: (value - least) % size + least
