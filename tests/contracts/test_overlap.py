"""Which exchanges can overlap with the computation of this step's gradient."""

import functools
import inspect
import json
import re

import jax
import jax.numpy as jnp
import pytest
from jax import lax

import decentral_jax as dj
from decentral_jax._jaxpr_analysis.interpreter import Sources
from decentral_jax._jaxpr_analysis.jaxprs import KINDS, on_abstract_devices, trace
from tests.support.layouts import named
from tests.support.pages import marked
from tests.support.registry import ALGORITHMS

# Two leaves that are sent alone, and one that could be packed with others: barriers
# between several messages would make them wait for the gradient, too.
PARAMS = {
    "large": jax.ShapeDtypeStruct((3, 2**18), jnp.float32),
    "larger": jax.ShapeDtypeStruct((2**19,), jnp.float32),
    "small": jax.ShapeDtypeStruct((10,), jnp.float32),
}


class Waiting(Sources):
    """Follows dependence. The events are what each message depends on."""

    def operation(self, equation):
        follow, sends = super().operation(equation), equation.primitive.name in KINDS

        def note(values, events):
            events += [self.depends(values)] if sends else []
            return follow(values, [])

        return note

    def combine(self, equation, condition, parts):
        events = super().combine(equation, condition, parts)
        return [event | (condition or frozenset()) for event in events]


def waits(update, shape, *trees):
    """Whether any message depends on the first argument."""
    program = trace(on_abstract_devices(update, named(shape)), *trees)
    inputs = [frozenset([i]) for i in range(len(program.in_avals))]
    _, sent = Waiting()(program, inputs)
    assert sent
    first = range(len(jax.tree.leaves(trees[0])))
    return not frozenset(first).isdisjoint(frozenset().union(*sent))


def label(algorithm):
    """The algorithm as the documentation writes it, with the options that matter."""
    defaults = inspect.signature(algorithm.build).parameters
    options = [
        f"{name}={json.dumps(value)}"
        for name, value in algorithm.arguments.items()
        if name in ("order", "when", "delay", "local_steps")
        and value != defaults[name].default
    ]
    options += [
        f"{name}=True"
        for name in ("streaming", "different_data", "as_published")
        if algorithm.arguments.get(name)
    ]
    name = algorithm.build.__name__.replace("_streamed", "stream_changes")
    return name + (f"({', '.join(options)})" if options else "")


@functools.cache
def documented():
    """The algorithms in the table of docs/reference/topologies.md."""
    table = marked("exchanges-that-overlap")
    return set(re.findall(r"^\| `dj\.(.*?)` \|", table, re.MULTILINE))


# For each label, the name of its first setting in the registry.
LABELED = {label(algorithm): name for name, algorithm in reversed(ALGORITHMS.items())}


@pytest.mark.slow
@pytest.mark.parametrize("name", LABELED.values())
def test_exchanges_that_do_not_depend_on_the_gradient_are_documented(name):
    algorithm = ALGORITHMS[name]
    tx = algorithm.make(0.1)
    state = jax.eval_shape(on_abstract_devices(tx.init, named(algorithm.shape)), PARAMS)
    found = waits(tx.update, algorithm.shape, PARAMS, state, PARAMS)
    assert found == (label(algorithm) not in documented()), (
        "correct the table of overlapping exchanges in docs/reference/topologies.md"
    )


def test_the_documentation_lists_only_algorithms_of_the_registry():
    assert documented() <= {label(algorithm) for algorithm in ALGORITHMS.values()}


RING = dj.topology.ring(8)


def carried(x, y):
    """Sends in each iteration what the one before has received."""

    def body(carry, _):
        x, y = carry
        return (x, dj.mix(y, RING) + x), None

    return lax.scan(body, (x, y), length=2)[0][1]


@pytest.mark.parametrize(
    ("fn", "expected"),
    [
        (lambda x, y: x + dj.mix(y, RING), False),
        (lambda x, y: dj.mix(x + y, RING), True),
        (carried, True),
        (lambda x, y: dj.mix(lax.optimization_barrier((x, y))[1], RING), True),
        (lambda x, y: lax.cond(x[0] > 0, lambda: dj.mix(y, RING), lambda: y), True),
        (lambda x, y: lax.cond(y[0] > 0, lambda: dj.mix(y, RING), lambda: x), False),
        (lambda x, y: dj.mix(jax.jit(jnp.add)(x, y), RING), True),
    ],
)
def test_dependence_is_followed_through_programs(fn, expected):
    x = jax.ShapeDtypeStruct((3,), jnp.float32)
    assert waits(fn, 8, x, x) == expected
