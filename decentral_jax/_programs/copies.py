"""Which values of a traced program are copies of others, perhaps cast or rearranged."""

from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from decentral_jax._core.numbers import axes_of_start_marker, move_to_exchanged_model
from decentral_jax._programs.interpreter import Events, Interpreter, Rule

# What an array holds: the positions of arguments, and an object for each other array.
Contents = frozenset[Hashable]

# Primitives whose one result holds all entries of their operands.
REARRANGING = (
    *("reshape", "squeeze", "broadcast_in_dim", "transpose", "concatenate", "stack"),
    *("convert_element_type", "copy", "reshard", "sharding_constraint", "mesh_cast"),
)
# Primitives that return each of their operands.
PASSING = ("optimization_barrier", "pvary", "device_put", "stop_gradient")

MOVE_MARKER = getattr(move_to_exchanged_model, "__name__")  # noqa: B009


class Start(NamedTuple):
    """Arguments, by position, that `mark_one_start` has received."""

    axes: tuple[str, ...]
    counts: frozenset[int]
    params: frozenset[int]


def marked_starts(program: Any) -> list[Start]:
    """Returns the arguments from which workers must start alike, in a fixed order."""
    interpreter = _Copies(follows_choices=False)
    interpreter(program, _arguments(program))
    return list(dict.fromkeys(interpreter.starts))


def contents_of_results(program: Any) -> list[Contents]:
    """Returns what each result may hold, also by a choice such as `jnp.where`."""
    return _Copies(follows_choices=True)(program, _arguments(program))[0]


def scales_move(program: Any) -> bool:
    """Returns whether updates of `mark_move` are added only after a factor."""
    interpreter = _Moves()
    interpreter(program, _arguments(program))
    return bool(interpreter.added_scaled - interpreter.added)


def is_given(contents: Contents) -> bool:
    """Returns whether an array holds nothing that the program has computed."""
    return all(isinstance(x, int) for x in contents)


def _arguments(program: Any) -> list[Contents]:
    return [frozenset([i]) for i in range(len(program.in_avals))]


def _computed() -> Contents:
    return frozenset([object()])


class _Copies(Interpreter[Contents]):
    """Follows the contents of arrays. Of a loop, it sees the first iteration."""

    unknown = frozenset()

    def __init__(self, follows_choices: bool):
        super().__init__()
        self._follows_choices = follows_choices
        self.starts: list[Start] = []

    def depends(self, values: Sequence[Contents]) -> Contents:
        return _computed()

    def chosen(self, condition: Contents, values: Sequence[Contents]) -> Contents:
        if self._follows_choices or len(set(values)) == 1:
            return self.unknown.union(*values)
        return _computed()

    def operation(self, eqn: JaxprEqn) -> Rule:
        name = eqn.primitive.name
        if name in REARRANGING:
            return lambda values, _: [self.unknown.union(*values)]
        if name in PASSING:
            return lambda values, _: values
        if name == "select_n":
            return lambda values, _: [self.chosen(values[0], values[1:])]
        return lambda values, _: [_computed() for _ in eqn.outvars]

    def call(
        self, eqn: JaxprEqn, programs: list[Any], values: list[Any], events: Events
    ) -> Sequence[Contents]:
        axes = axes_of_start_marker(eqn.params.get("name"))
        if axes is None:
            return super().call(eqn, programs, values, events)
        count, *params = values
        if is_given(count):
            given = frozenset[int]().union(*filter(is_given, params))
            self.starts.append(Start(axes, count, given))
        return []

    def _repeat(
        self, body: Any, fixed: list[Any], carry: list[Any], rows: list[Any]
    ) -> tuple[list[Contents], Events]:
        results, events = self(body, [*fixed, *carry, *rows])
        return [_computed() for _ in results], events


class _Moves(_Copies):
    """Follows marked updates, and their products with a scalar, to a sum."""

    def __init__(self):
        super().__init__(follows_choices=True)
        self._marked: set[Hashable] = set()
        self._origins: dict[Hashable, Contents] = {}  # marked ones, by their products
        self.added: set[Hashable] = set()
        self.added_scaled: set[Hashable] = set()

    def operation(self, eqn: JaxprEqn) -> Rule:
        name, compute = eqn.primitive.name, super().operation(eqn)
        avals: list[Any] = [atom.aval for atom in eqn.invars]

        def scale(values: list[Contents], _: Events) -> list[Contents]:
            product = _computed()
            if any(not aval.shape for aval in avals):
                marked = self._marked & self.unknown.union(*values)
                origins = self._origins_of(values) | marked
                self._origins |= dict.fromkeys(product, origins)
            return [product]

        def add(values: list[Contents], events: Events) -> Sequence[Contents]:
            origins = self._origins_of(values)
            self.added_scaled |= origins
            self.added |= (self._marked & self.unknown.union(*values)) - origins
            return compute(values, events)

        return {"mul": scale, "div": scale, "add": add, "sub": add}.get(name, compute)

    def call(
        self, eqn: JaxprEqn, programs: list[Any], values: list[Any], events: Events
    ) -> Sequence[Contents]:
        if eqn.params.get("name") != MOVE_MARKER:
            return super().call(eqn, programs, values, events)
        self._marked.update(*values)
        return []

    def _origins_of(self, values: list[Contents]) -> Contents:
        products = self.unknown.union(*values)
        return self.unknown.union(*(self._origins.get(x, ()) for x in products))
