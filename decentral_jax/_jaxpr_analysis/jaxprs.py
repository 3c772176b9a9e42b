"""Traced programs: how to trace them, and what their equations mean.

The interpreters of jaxprs take from here which primitives communicate, and which
programs an equation calls.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.ref import AbstractRef
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, PartitionSpec

# JAX's names of the primitives. shard_map(check_vma=True) chooses the variants with
# "invariant" and "2".
KINDS = {
    "psum": "all-reduce",
    "psum2": "all-reduce",
    "psum_invariant": "all-reduce",
    "pmax": "all-reduce",
    "pmin": "all-reduce",
    "ppermute": "ppermute",
    "all_gather": "all-gather",
    "all_gather_invariant": "all-gather",
    "all_gather_reduced": "all-gather",
    "all_to_all": "all-to-all",
    "reduce_scatter": "reduce-scatter",
    "unreduced_reduce_scatter": "reduce-scatter",
}

# Name of a jitted function of `_collectives.devices`, which acts as one all-gather.
GATHER_MARKER = "gather_in_one_hop"

# Primitives that do not change a number that is equal on all workers.
UNCHANGED = ("pmax", "pmin", "pvary", "declared_equal", "optimization_barrier")

# Primitives that name an axis, but send nothing along it.
SENDS_NOTHING = (
    "axis_index",
    "pvary",
    "pcast",
    "reshard",
    "core_call",
    "vary_unreduced_cast",
    "reduced_vary_cast",
)

# Parameters in which primitives name their axes.
AXIS_PARAMS = ("axes", "axis_name", "axis_names", "named_axes")


def trace(fn: Callable, *args: Any) -> Any:
    """Returns the closed jaxpr of a function."""
    # Convert to dtypes that JAX has. Tracing warns of int64 arrays; a call does not.
    return jax.make_jaxpr(fn)(*jax.tree.map(canonical, args))


def number_of(constant: Any) -> float | None:
    """Returns the value of a program's constant, if that is a known real scalar."""
    if isinstance(constant, Tracer) or jnp.shape(constant):
        return None
    dtype = jnp.result_type(constant)
    is_real = jnp.issubdtype(dtype, jnp.floating) or is_discrete(dtype)
    return float(np.asarray(constant)) if is_real else None


def canonical(x: Any) -> Any:
    """Converts a leaf to the dtype that JAX gives it, without a warning.

    An array on a mesh becomes its shape and dtype, which fit any mesh.
    """
    if isinstance(x, jax.Array) and not jax.typeof(x).sharding.mesh.empty:
        return jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=jax.typeof(x).weak_type)
    kinds = np.ndarray, np.generic, jax.ShapeDtypeStruct
    if not isinstance(x, kinds) or jnp.issubdtype(x.dtype, jax.dtypes.extended):
        return x
    canonical = jax.dtypes.canonicalize_dtype(x.dtype)
    if canonical == x.dtype:
        return x
    if isinstance(x, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(x.shape, canonical, sharding=x.sharding)
    return np.asarray(x).astype(canonical)


def on_abstract_devices(
    fn: Callable,
    axis_sizes: Mapping[str, int],
    inner: Mapping[str, int] | None = None,
    kind: AxisType = AxisType.Auto,
    device: AbstractDevice | None = None,
) -> Callable:
    """Maps `fn` over an abstract mesh with one device per worker.

    With sizes of inner axes, each worker has that many devices. `kind` is the type of
    all axes. Without a `device`, the program is the one for any kind of device.
    """
    sizes = {**axis_sizes, **(inner or {})}
    mesh = AbstractMesh(
        tuple(sizes.values()),
        tuple(sizes),
        axis_types=(kind,) * len(sizes),
        abstract_device=device,
    )
    mapped = jax.shard_map(
        fn,
        mesh=mesh,
        in_specs=PartitionSpec(),
        out_specs=PartitionSpec(),
        check_vma=False,
        axis_names=set(axis_sizes),
    )

    def call(*args: Any) -> Any:
        # The caller may have set another mesh.
        with jax.sharding.use_abstract_mesh(AbstractMesh((), ())):
            return mapped(*args)

    return call


def opened(program: Any) -> tuple[Jaxpr, Sequence[Any]]:
    """Returns the jaxpr of a program, closed or not, and its constants.

    In newer versions of JAX, the two kinds are one class, which will lose `jaxpr`.
    """
    return getattr(program, "jaxpr", program), getattr(program, "consts", ())


def inner_programs(eqn: Any) -> list[Any]:
    """Returns the programs that an equation calls, as closed or open jaxprs."""
    values = [*eqn.params.values()]
    # JAX's newer remat and custom derivatives are objects that hold their parameters.
    for value in getattr(eqn.params.get("_prim"), "params", {}).values():
        values.append(value.jaxpr if isinstance(value, jax.stages.Traced) else value)
    programs = []
    for value in values:
        items = value if isinstance(value, (tuple, list)) else (value,)
        programs += [item for item in items if hasattr(item, "eqns")]
    return programs


def with_fields(program: Any, **fields: Any) -> Any:
    """Replaces fields of a program's jaxpr. A closed one keeps its constants."""
    jaxpr, _ = opened(program)
    new = jaxpr.replace(**fields)
    return new if jaxpr is program else program.replace(jaxpr=new)


def rewritten(program: Any, change: Callable[[JaxprEqn], JaxprEqn | None]) -> Any:
    """Changes each equation, also of the programs that they call; None removes it.

    Kernels stay as they are, because only some operations may occur in them.
    """

    def inside(param: Any) -> Any:
        if type(param) is tuple:
            return tuple(map(inside, param))
        return rewritten(param, change) if hasattr(param, "eqns") else param

    def changed(eqn: JaxprEqn) -> JaxprEqn | None:
        if eqn.primitive.name == "pallas_call":
            return eqn
        return change(eqn.replace(params={k: inside(x) for k, x in eqn.params.items()}))

    eqns = map(changed, opened(program)[0].eqns)
    return with_fields(program, eqns=[eqn for eqn in eqns if eqn is not None])


def without_callbacks(program: Any) -> Any:
    """Returns a program without its callbacks that return nothing, such as prints."""

    def unless_callback(eqn: JaxprEqn) -> JaxprEqn | None:
        return eqn if eqn.outvars or references(eqn.invars) else None

    return rewritten(program, unless_callback)


def with_results(program: Any, positions: Sequence[int]) -> Any:
    """Returns a closed jaxpr with only some of its results."""
    outvars = opened(program)[0].outvars
    return with_fields(program, outvars=[outvars[i] for i in positions])


def references(atoms: Sequence[Any]) -> list[int]:
    """Returns the positions of the mutable arrays, those of `jax.new_ref`."""
    return [i for i, x in enumerate(atoms) if isinstance(x.aval, AbstractRef)]


def split_scan(eqn: JaxprEqn, operands: Sequence[Any]) -> tuple[Any, Any, Any]:
    """Splits the operands of a `lax.scan` into constants, carry, and scanned arrays.

    Scanned arrays have one more axis outside of the loop than inside. The parameters
    that hold the numbers have different names in different versions of JAX.
    """
    body, _ = opened(eqn.params["jaxpr"])

    def longer(outside, inside):
        pairs = zip(outside, inside, strict=True)
        return sum(len(x.aval.shape) > len(y.aval.shape) for x, y in pairs)

    num_carry = len(body.outvars) - longer(eqn.outvars, body.outvars)
    end = len(operands) - longer(eqn.invars, body.invars)
    start = end - num_carry
    return operands[:start], operands[start:end], operands[end:]


def mapped_axes(eqn: Any) -> frozenset[str]:
    """Returns the names of the mesh axes over which a `shard_map` maps."""
    # The parameter has another name in JAX 0.10.
    return eqn.params.get("newly_manual_axes", eqn.params.get("manual_axes"))


def axes_of(eqn: Any) -> frozenset[str]:
    """Returns the names of the axes along which an equation itself may send messages.

    An equation that names an axis counts, even if `KINDS` does not list its primitive.
    """
    axes = named_axes(eqn)
    silent = eqn.primitive.name in SENDS_NOTHING or "mesh" in eqn.params
    return frozenset() if axes and (silent or inner_programs(eqn)) else axes


def communicates(eqn: Any) -> bool:
    """Returns whether an equation, or any program that it calls, may send messages."""
    inner = [each for program in inner_programs(eqn) for each in program.eqns]
    return bool(axes_of(eqn)) or any(map(communicates, inner))


def calls(program: Any, function: Any) -> bool:
    """Returns whether a program calls a jitted function, at any depth."""
    return any(
        eqn.params.get("name") == function.__name__
        or any(calls(inner, function) for inner in inner_programs(eqn))
        for eqn in program.eqns
    )


def outer_axes(program: Any) -> frozenset[str]:
    """Returns the axes around a program along which it sends, or reads its index."""
    found = frozenset[str]()
    for eqn in program.eqns:
        own = named_axes(eqn) if eqn.primitive.name == "axis_index" else axes_of(eqn)
        used = own.union(*map(outer_axes, inner_programs(eqn)))
        found |= used.difference(mapped_axes(eqn) or ())
    return found


def named_axes(eqn: Any) -> frozenset[str]:
    """Returns the names of the axes in an equation's parameters and effects."""
    # Other effects have names, too, such as "Read". JAX does not export the class.
    names = [x.name for x in eqn.effects if type(x).__name__ == "NamedAxisEffect"]
    for key in AXIS_PARAMS:
        value = eqn.params.get(key, ())
        names += value if isinstance(value, (tuple, list)) else (value,)
    return frozenset(name for name in names if isinstance(name, str))


def is_discrete(dtype: Any) -> bool:
    """Returns whether values of a dtype are integers or booleans."""
    return jnp.issubdtype(dtype, np.integer) or jnp.issubdtype(dtype, np.bool_)


def is_counter(aval: Any) -> bool:
    """Returns whether a value is an integer or boolean scalar."""
    return getattr(aval, "shape", None) == () and is_discrete(aval.dtype)


def run_equation(eqn: Any, values: Sequence[Any]) -> Sequence[Any]:
    """Runs one equation of a traced program, and returns its results."""
    # Functions with their own derivative, such as `relu`, have other parameters in a
    # traced program than when they are called.
    params = eqn.primitive.get_bind_params(eqn.params)
    results = eqn.primitive.bind(*values, **params)
    return results if eqn.primitive.multiple_results else [results]


def needed_inputs(program: Any, output: int) -> frozenset[int]:
    """Returns the numbers of the inputs on which an output of a program depends."""
    jaxpr, _ = opened(program)
    needed = {id(jaxpr.outvars[output])}
    for eqn in reversed(jaxpr.eqns):
        if not needed.isdisjoint(map(id, eqn.outvars)):
            needed.update(map(id, eqn.invars))
    return frozenset(i for i, v in enumerate(jaxpr.invars) if id(v) in needed)


def run_program(
    program: Any,
    args: Sequence[Any],
    run: Callable[[JaxprEqn, list[Any]], Sequence[Any]] = run_equation,
) -> list[Any]:
    """Returns the results of a program. An argument or a result of None is unknown.

    `run` runs an equation with its operands.
    """
    jaxpr, _ = opened(program)
    return run_equations(jaxpr.eqns, bound_arguments(program, args), jaxpr.outvars, run)


def bound_arguments(program: Any, args: Sequence[Any]) -> dict[Var, Any]:
    """Returns the constants and the arguments of a program, by its variables."""
    jaxpr, consts = opened(program)
    return dict(zip([*jaxpr.constvars, *jaxpr.invars], [*consts, *args], strict=True))


def run_equations(
    eqns: Sequence[JaxprEqn],
    values: dict[Var, Any],
    outputs: Sequence[Any],
    run: Callable[[JaxprEqn, list[Any]], Sequence[Any]] = run_equation,
) -> list[Any]:
    """Adds the results of equations to `values`, and returns those of `outputs`."""

    def read(atom):
        return atom.val if hasattr(atom, "val") else values.get(atom)

    for eqn in eqns:
        operands = [read(atom) for atom in eqn.invars]
        if all(x is not None for x in operands):
            with eqn.ctx.manager:
                values |= zip(eqn.outvars, run(eqn, operands), strict=True)
    return [read(atom) for atom in outputs]


def run_part(
    program: Any, outputs: Sequence[int], inputs: Mapping[int, jax.Array]
) -> list[Any]:
    """Returns some outputs of a program, from the inputs that they need, by number."""
    results = run_program(program, [*map(inputs.get, range(len(program.in_avals)))])
    return [results[i] for i in outputs]
