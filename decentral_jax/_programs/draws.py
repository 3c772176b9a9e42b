"""From which arguments a traced program computes the keys of its random numbers."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from decentral_jax._programs.interpreter import Rule, Sources

# Stands among the positions of arguments for the index of the worker.
INDEX = -1


def common_draws(program: Any) -> list[frozenset[int]]:
    """Returns the arguments behind each draw that does not use the worker's index.

    Workers draw the same numbers there if they agree in all of these arguments.
    """
    interpreter = _Draws()
    interpreter(program, [frozenset([i]) for i in range(len(program.in_avals))])
    return [x for x in dict.fromkeys(interpreter.draws) if INDEX not in x]


class _Draws(Sources):
    """Collects the sources of each key from which an operation computes numbers."""

    def __init__(self):
        super().__init__()
        self.draws: list[frozenset[int]] = []

    def matters(self, eqn: JaxprEqn, needed: bool) -> bool:
        return needed

    def operation(self, eqn: JaxprEqn) -> Rule:
        if eqn.primitive.name == "axis_index":
            return lambda values, _: [frozenset([INDEX])]
        follow = super().operation(eqn)
        keys = [i for i, x in enumerate(eqn.invars) if _is_key(x)]
        unwraps = eqn.primitive.name == "random_unwrap"
        if not keys or unwraps or any(map(_is_key, eqn.outvars)):
            return follow

        def draw(values, events):
            self.draws.append(self.depends([values[i] for i in keys]))
            return follow(values, events)

        return draw


def _is_key(atom: Any) -> bool:
    dtype = getattr(atom.aval, "dtype", None)
    return dtype is not None and jnp.issubdtype(dtype, jax.dtypes.prng_key)
