"""Lookup of the worker axis, and branches that all workers take together.

A worker axis is a `vmap` axis (all workers on one device), a mesh axis of `shard_map`
or `pmap` (one worker per device), or folded: a `vmap` axis called `"<name>.virtual"`
inside a mesh axis called `"<name>.devices"`. Code above this module sees only the name;
`BoundAxis.bind` tells the three apart at trace time. A folded axis does not bind the
name itself, so a `jax.lax` collective over it fails instead of reducing over the
workers of one device.

Results of branches are marked as varying over the mesh axes, so that the branches of a
`cond` and the carry of a `scan` have one type under `shard_map(check_vma=True)`.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, Self, TypeVar

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._collectives import devices
from decentral_jax._collectives.model_axes import model_axes
from decentral_jax._core.checks import check_axis_name
from decentral_jax._core.jax_private import bound_axis_names
from decentral_jax._core.marks import equal_on_all_workers
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.varying import (
    Axes,
    are_typed,
    declared_equal,
    of_one_type,
    varying_along,
)

AxisName = str | tuple[str, ...]
Tree = TypeVar("Tree")

# Suffixes of the two axes that stand for a folded worker axis.
DEVICES, VIRTUAL = ".devices", ".virtual"

# The axes of the `dj.Workers` whose step is traced, if they have other names than
# "workers". JAX keeps a trace for each value.
ALL_WORKERS = jax.make_user_context(None)

NO_WORKERS = (
    ", and no other name is: this code does not run once per worker. Under jax.jit or "
    "nnx.jit alone, it is one program, even on a mesh with an axis of that name. To "
    "run your step on workers, create workers = dj.Workers(), copy the model and the "
    "optimizer's state with workers.replicate, and replace jit(step) by "
    "workers.spmd(step, batch_argnames=...); your own jax.vmap or jax.shard_map with "
    "this axis name works, too. To keep your step as it is, give it an optimizer that "
    "does not communicate, such as optax.adam(1e-3), and make each job a site with "
    "dj.sites.Site, or with dj.sites.trainers in a trainer that owns its step. "
    "dj.engine.run needs such an optimizer, too."
)


@dataclasses.dataclass(frozen=True)
class BoundAxis:
    """A worker axis, as bound at the current point of tracing."""

    name: AxisName  # if a tuple, the slowest-varying one first
    mesh: tuple[str, ...]  # mesh axes, along which devices send arrays
    virtual: tuple[str, ...]  # `vmap` axes, along which nothing is sent
    num_devices: int  # along the mesh axes
    num_virtual: int  # workers per device
    ordered: bool  # whether no mesh axis lies inside a `vmap` axis

    @classmethod
    def bind(cls, axis_name: AxisName) -> Self:
        """Looks up the mesh axes and `vmap` axes that a name is bound to."""
        check_axis_name(axis_name)
        names = axis_name if isinstance(axis_name, tuple) else (axis_name,)
        # A name is a mesh axis, a `vmap` axis, or both (folded, by the suffixes).
        present = jax.sharding.get_abstract_mesh()
        manual = present.manual_axes
        mesh, virtual, ordered = [], [], True
        for name in names:
            folded = name + DEVICES in manual
            on_mesh = folded or name in manual
            if name in manual and lax.axis_size(name) != present.shape[name]:
                raise ValueError(
                    f"axis_name={name!r} is bound to a vmap axis inside a mesh axis of "
                    "the same name, so that devices would not communicate: call them "
                    f"{name + VIRTUAL!r} and {name + DEVICES!r}, or use dj.Workers."
                )
            ordered = ordered and not (on_mesh and virtual)
            if on_mesh:
                mesh.append(name + DEVICES if folded else name)
            if folded or not on_mesh:
                virtual.append(name + VIRTUAL if folded else name)
        try:
            num_devices = math.prod(lax.axis_size(name) for name in mesh)
            num_virtual = math.prod(lax.axis_size(name) for name in virtual)
        except NameError:
            raise ValueError(
                f"axis_name={axis_name!r} is not bound here{_remedy(names)}"
            ) from None
        axes = tuple(mesh), tuple(virtual)
        return cls(axis_name, *axes, num_devices, num_virtual, ordered)

    @classmethod
    def bind_or_all(cls, axis_name: AxisName) -> Self:
        """Returns the axis. An unbound "workers" stands for all of `dj.Workers`."""
        try:
            return cls.bind(axis_name)
        except ValueError:
            if axis_name != "workers" or ALL_WORKERS.value is None:
                raise
        return cls.bind(ALL_WORKERS.value)

    @classmethod
    def bind_if_any(cls, axis_name: AxisName) -> Self:
        """Returns the axis; a single worker if it is not bound, and not needed."""
        try:
            return cls.bind(axis_name)
        except ValueError:
            return cls(axis_name, (), (), 1, 1, True)

    @property
    def size(self) -> int:
        """Number of workers."""
        return self.num_devices * self.num_virtual

    @property
    def index(self) -> jax.Array:
        """Number of this worker, counted from 0: an int32 scalar."""
        self._check_ordered()
        # Workers are numbered device by device.
        index = jnp.zeros([], jnp.int32)
        if self.mesh:
            index = devices.index(self.mesh).astype(jnp.int32) * self.num_virtual
        if self.virtual:
            index = index + lax.axis_index(self.virtual).astype(jnp.int32)
        return index

    def _check_ordered(self) -> None:
        if not self.ordered:
            raise ValueError(
                f"axis_name={self.name!r} puts a mesh axis inside a vmap axis: name "
                "mesh axes first, or use numbers of devices that divide the outer axis."
            )

    # Agreement between workers

    def unvmap(self, x: jax.typing.ArrayLike) -> jax.Array:
        """Returns a value that is equal on all workers, without its batch dimension.

        A step counter in a worker's state is batched under `vmap`, and a `cond` on it
        would run both branches. Its maximum over the `vmap` axis is the same number,
        unbatched. That it is equal on mesh axes, `_jaxpr_analysis.lockstep` checks.
        """
        return equal_on_all_workers(jnp.asarray(x), self.virtual)

    def step_key(self, seed: int, count: jax.typing.ArrayLike) -> jax.Array:
        """Returns the PRNG key of a step, equal on all workers."""
        return jax.random.fold_in(jax.random.key(seed), self.unvmap(count))

    def varying(self, tree: Tree) -> Tree:
        """Marks arrays as different on each worker for `shard_map(check_vma=True)`."""
        return varying_along(jax.tree.map(jnp.asarray, tree), self.mesh)

    def model_axes(self, tree: PyTree, shared: jax.Array | None = None) -> Axes:
        """Returns the axes of a user's `shard_map` that split a worker's leaves."""
        axes = model_axes(tree, shared, self.mesh)
        if axes & set(self.mesh):
            raise ValueError(
                f"axis_name={self.name!r} runs over workers, but dj.mesh_axes names it "
                "as a model axis: leave it out there."
            )
        return axes

    def uniform_cond(
        self,
        due: jax.Array,
        then: Callable[..., PyTree],
        otherwise: Callable[..., PyTree],
        *operands: PyTree,
    ) -> PyTree:
        """Runs one of two branches, chosen by a condition equal on all workers.

        `due` is a Boolean scalar computed from `unvmap`. It is not batched, so `vmap`
        does not turn the `lax.cond` into a select that runs both branches.
        """
        branches = self._marked([then, otherwise], operands)
        return lax.cond(declared_equal(due, self.mesh), *branches, *operands)

    def uniform_switch(
        self, index: Any, branches: Sequence[Callable[..., PyTree]], *operands: PyTree
    ) -> PyTree:
        """Performs `uniform_cond` with any number of branches."""
        branches = self._marked(branches, operands)
        return lax.switch(declared_equal(index, self.mesh), branches, *operands)

    def _marked(
        self, branches: Sequence[Callable[..., PyTree]], operands: Sequence[PyTree]
    ) -> list[Callable[..., PyTree]]:
        """Returns branches of a conditional whose results are marked as varying."""
        marked = [
            lambda *operands, branch=branch: self.varying(branch(*operands))
            for branch in branches
        ]
        others = set(jax.sharding.get_abstract_mesh().manual_axes) - set(self.mesh)
        return of_one_type(marked, *operands) if others and are_typed() else marked

    def cond_every(
        self,
        period: int,
        count: jax.typing.ArrayLike,
        then: Callable[..., PyTree],
        otherwise: Callable[..., PyTree],
        *operands: PyTree,
        reverses: bool = jax.__version_info__ >= (0, 12),
    ) -> PyTree:
        """Runs `then` if `period` divides `count`, and `otherwise` if not.

        If `count` includes the current step, `then` runs in the last step of a period.

        If it `reverses` the branches, a GPU need not copy what `otherwise` passes on.
        With JAX 0.10, that saves a copy in some programs, and costs one in others.
        """
        if period == 1:
            return then(*operands)
        rest = self.unvmap(count) % period
        if reverses and devices.on_gpu():
            return self.uniform_cond(rest != 0, otherwise, then, *operands)
        return self.uniform_cond(rest == 0, then, otherwise, *operands)

    def switch_in_turn(
        self,
        period: int,
        actions: Sequence[tuple[int, Callable[..., PyTree]]],
        count: jax.typing.ArrayLike,
        *operands: PyTree,
    ) -> PyTree:
        """Runs each action `(turn, act)` if step `count` is step `turn` of its period.

        Each `act` returns new operands. Those of one step run in their order, in one
        branch. A step without any returns the given operands.
        """

        def run(step, *operands):
            for turn, act in actions:
                if turn % period == step:
                    operands = act(*operands)
            return operands

        if period == 1:
            return run(0, *operands)
        steps = list(dict.fromkeys(turn % period for turn, _ in actions))
        now = self.unvmap(count) % period
        which = sum(i * (now == x).astype(jnp.int32) for i, x in enumerate(steps, 1))
        branches = [functools.partial(run, step) for step in (None, *steps)]
        return self.uniform_switch(which, branches, *operands)


def _remedy(names: tuple[str, ...]) -> str:
    """Returns what to do about axis names that are not bound, for the message."""
    # A folded axis has two names with suffixes.
    found = (str(name).removesuffix(DEVICES) for name in bound_axis_names())
    bound = tuple(dict.fromkeys(name.removesuffix(VIRTUAL) for name in found))
    if not bound:
        return NO_WORKERS
    mesh = jax.sharding.get_abstract_mesh()
    if any(name in mesh.shape and name not in mesh.manual_axes for name in names):
        return (
            ": it is an axis of the mesh along which XLA splits arrays, so no workers "
            "run along it. Add it to axis_names of your jax.shard_map, or run the step "
            "with dj.Workers(...).spmd."
        )
    here = bound[0] if len(bound) == 1 else bound
    if len(bound) < len(names):
        sizes = {names[0]: 4} | dict.fromkeys(names[1:], 2)
        return f", but {here!r} is: create workers with both, dj.Workers({sizes})."
    if len(bound) > len(names):
        first, others = bound[0], bound[1] if len(bound) == 2 else bound[1:]
        return (
            f", but {here!r} is. To exchange along {first!r} only, as between hubs, "
            "average gradients over the rest, and give an exchange the axis of its "
            f"algorithm: dj.diloco(dj.all_reduce_sgd(optimizer, axis_name={others!r}), "
            f"period=..., exchange=dj.error_feedback(..., axis_name={first!r}), "
            f"axis_name={first!r}). To exchange between all workers instead, pass "
            f"axis_name={here!r} to each transformation, even to one that is an "
            "argument of another."
        )
    return (
        f", but {here!r} is: pass axis_name={here!r} to each transformation, even to "
        "one that is an argument of another, such as exchange=dj.error_feedback(..., "
        f"axis_name={here!r}); or name the axes of dj.Workers or axis_sizes as they do."
    )
