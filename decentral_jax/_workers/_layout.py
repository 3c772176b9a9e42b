"""How worker axes are divided over devices: mesh axes, `vmap` axes, or both."""

import collections
import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.core import Tracer
from jax.ref import AbstractRef
from jax.sharding import (
    AxisType,
    Mesh,
    NamedSharding,
    PartitionSpec,
    Sharding,
    make_single_device_sharding,
)

from decentral_jax._collectives.axis import DEVICES, VIRTUAL, AxisName
from decentral_jax._collectives.binding import ALL_WORKERS
from decentral_jax._collectives.inner import (
    Specs,
    names_in,
    present_spec,
    reduced,
    resolve,
)
from decentral_jax._core.checks import check_axis_name, check_int
from decentral_jax._core.jax_patches import without_manual_axes
from decentral_jax._core.jax_private import inside_jit
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.wording import counted


@dataclasses.dataclass(frozen=True, eq=False)
class Layout:
    """Where each worker runs."""

    sizes: dict[str, int]  # of the worker axes
    inner: dict[str, int]  # sizes of the inner axes
    mesh: Mesh  # of the worker axes and the inner axes
    spec: PartitionSpec  # of the leading worker axes of an array over the mesh
    # For each worker axis with a part within a device: name and size of that part.
    virtual: dict[str, tuple[str, int]]

    @classmethod
    def of(
        cls,
        sizes: dict[str, int],
        inner: dict[str, int],
        groups: np.ndarray,
        shape: Any,
        kind: AxisType,
    ) -> "Layout":
        """Divides worker axes evenly over the rows of `groups`, which hold devices.

        `shape` is the argument of `Workers`, for the message. `kind` is the type of all
        axes of the mesh.
        """
        # Split outer axes over the devices first, so that inner levels communicate
        # within a device. `split` holds the number of parts of each axis, `left` the
        # number of groups for the remaining axes.
        split, left = [], len(groups)
        for size in sizes.values():
            split.append(int(np.gcd(size, left)))
            left //= split[-1]
        if left != 1:
            # Suggest the largest number of devices that works.
            number = math.prod(sizes.values())
            fit = max(d for d in range(1, len(groups)) if number % d == 0)
            raise ValueError(
                f"shape={shape} does not divide evenly over {len(groups)} "
                f"{'groups of devices' if inner else 'devices'}: pass "
                f"devices=jax.devices()[:{fit * groups.shape[1]}], or a number of "
                "workers that is a multiple of the number of devices."
            )
        # An axis that lies entirely on the mesh, or entirely within a device, keeps its
        # name. An axis that is split between both becomes two axes, with the suffixes
        # DEVICES and VIRTUAL. Several workers on one device need no mesh axis. A single
        # one has an axis of size 1: XLA:CPU takes three times as long for its gradients
        # of matrices in a `vmap`. With inner axes, there is a mesh axis even if one
        # group of devices runs all workers.
        needs_mesh = bool(inner) or kind == AxisType.Explicit
        alone = groups.size == 1 < math.prod(sizes.values()) and not needs_mesh
        on_mesh: dict[str, str] = {}
        virtual = {}
        for name, size, parts in zip(sizes, sizes.values(), split, strict=True):
            needed = len(groups) == 1 and not on_mesh
            if not alone and (parts > 1 or size == 1 or needed):
                on_mesh[name] = name + DEVICES * (parts < size)
            if parts < size or alone:
                virtual[name] = name + VIRTUAL * (name in on_mesh), size // parts
        parts = dict(zip(sizes, split, strict=True))
        axes = {on_mesh[name]: parts[name] for name in on_mesh} or {"device": 1}
        axes |= inner
        grid = groups.reshape(tuple(axes.values()))
        mesh = Mesh(grid, tuple(axes), axis_types=(kind,) * len(axes))
        spec = PartitionSpec(*map(on_mesh.get, sizes))
        return cls(sizes, inner, mesh, spec, virtual)

    @property
    def shape(self) -> tuple[int, ...]:
        """Sizes of the worker axes."""
        return tuple(self.sizes.values())

    @property
    def bound_axes(self) -> dict[str, int]:
        """Sizes of the axes that are bound while one worker's function is traced."""
        axes = dict(self.virtual.values())
        if not self.in_one_map:
            axes |= {k: n for k, n in self.mesh.shape.items() if k not in self.inner}
        return axes

    @functools.cached_property
    def is_explicit(self) -> bool:
        """Whether the types of arrays say how they are split, along any axis."""
        return AxisType.Explicit in self.mesh.axis_types

    @functools.cached_property
    def can_queue_calls(self) -> bool:
        """Whether a call may be queued while earlier calls still run.

        Before JAX 0.12, a long queue of calls with collectives stalls on emulated CPU
        devices. The process then hangs, or XLA aborts it.
        """
        devices = self.mesh.local_devices
        is_emulated = len(devices) > 1 and devices[0].platform == "cpu"
        return not is_emulated or jax.__version_info__ >= (0, 12)

    @functools.cached_property
    def in_one_map(self) -> bool:
        """Whether all workers run in a `vmap` on one device, without a mesh axis."""
        return not any(self.spec)

    @functools.cached_property
    def replicated(self) -> Sharding:
        """Sharding of arrays that every device holds in full."""
        if self.in_one_map:
            return make_single_device_sharding(self.mesh.devices.flat[0])
        return self.split()

    @functools.cached_property
    def sharding(self) -> Sharding:
        """Sharding of arrays with leading worker axes."""
        return self.replicated if self.in_one_map else self.split(*self.spec)

    @functools.cached_property
    def local(self) -> np.ndarray:
        """The numbers of the workers of this process; see `Workers.local`."""
        numbers = np.arange(math.prod(self.shape)).reshape(self.shape)
        found = self.sharding.addressable_devices_indices_map(self.shape).values()
        parts = [part for part in found if part is not None]
        # The smallest block of the worker axes that holds the parts of all devices.
        block = tuple(
            slice(
                min(part[axis].start or 0 for part in parts),
                max(part[axis].stop or size for part in parts),
            )
            for axis, size in enumerate(self.shape)
        )
        own = {number for part in parts for number in numbers[part].flat}
        if own != set(numbers[block].flat):
            raise ValueError(
                f"the workers of this process, {sorted(map(int, own))}, must be one "
                f"block of the worker axes {self.sizes}: pass the devices, or a mesh, "
                "in another order."
            )
        return numbers[block]

    def of_examples(self, batch: jax.Array | np.ndarray) -> Sharding:
        """Returns the sharding of a batch `[examples, ...]` of all workers.

        A batch that is split over a worker's devices stays so.
        """
        if not (self.inner or self.is_explicit):
            return self._of_whole_examples
        first, *others = present_spec(batch, 0, self.inner) or (None,)
        if not self.is_explicit and _num_parts(batch) == self.mesh.size:
            first = names_in(first) or tuple(self.inner)  # It comes from another mesh.
        names = *filter(None, self.spec), *names_in(first)
        if len(batch) % math.prod(self.mesh.shape[name] for name in names):
            names = tuple(filter(None, self.spec))
        return self.split(names, *others)

    @functools.cached_property
    def _of_whole_examples(self) -> Sharding:
        """The sharding of all batches, if no worker has several devices."""
        if self.in_one_map:
            return self.replicated
        return self.split(tuple(filter(None, self.spec)))

    def split(self, *entries: Any) -> NamedSharding:
        """Returns the sharding with these entries of a partition spec."""
        spec = PartitionSpec(*entries)
        if not self.is_explicit:
            spec = reduced(spec, self.mesh.shape)
        return NamedSharding(self.mesh, spec)

    def typed(self, x: jax.Array, lead: PartitionSpec, axes: int) -> NamedSharding:
        """Returns the type of an array with `lead` in place of its first `axes` axes.

        Of the array's own type, only the inner axes remain.
        """
        explicit = self.mesh.explicit_axes
        own = jax.typeof(x).sharding.spec[axes:]
        entries = [name if name in explicit else None for name in lead]
        entries += [tuple(n for n in names_in(x) if n in self.inner) for x in own]
        return NamedSharding(self.mesh.abstract_mesh, PartitionSpec(*entries))

    def of_first_worker(self, x: jax.Array) -> Any:
        """Returns the first worker's part of an array, in a traced function."""
        first = (0,) * len(self.shape)
        if not self.is_explicit:
            return x[first]
        split = self.typed(x, PartitionSpec(), len(first))
        return jax.sharding.auto_axes(lambda x: x[first], out_sharding=split)(x)

    def shardings(self, tree: PyTree, specs: Specs, axes: int, *lead: Any) -> PyTree:
        """Returns the sharding of every array of a tree; see `Workers.replicate`.

        The specs leave out the first `axes` axes of the arrays, those of the workers.
        The entries in `lead` take their place. One sharding may stand for all.
        """
        if specs is None and not (self.inner or self.is_explicit):
            return self.sharding if lead else self.replicated
        if specs is None:
            specs = jax.tree.map(lambda x: present_spec(x, axes, self.inner), tree)
        one = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(jnp.shape(x)[axes:], jnp.result_type(x)),
            tree,
        )

        def sharding(x, spec):
            # With Explicit axes, results have an entry per dimension. Arguments with
            # fewer would be compiled for separately.
            rest = [None] * (x.ndim - len(spec))
            return self.split(*lead, *spec, *rest)

        return jax.tree.map(sharding, one, resolve(specs, one, self.inner))

    def own_mesh(self) -> contextlib.AbstractContextManager:
        """Returns a context that replaces the caller's mesh by the workers' mesh."""
        present = jax.sharding.get_abstract_mesh()
        is_needed = self.is_explicit or not present.empty
        if not is_needed or present == self.mesh.abstract_mesh:
            return contextlib.nullcontext()
        if inside_jit():
            return jax.sharding.use_abstract_mesh(self.mesh.abstract_mesh)
        return jax.set_mesh(self.mesh)

    def around_step(self) -> contextlib.AbstractContextManager:
        """Enters a context in which a step can use what it could without the maps."""
        contexts = contextlib.ExitStack()
        if tuple(self.sizes) != ("workers",):
            contexts.enter_context(ALL_WORKERS(tuple(self.sizes)))
        if not self.in_one_map:
            contexts.enter_context(without_manual_axes())
        return contexts

    def moved(self, tree: PyTree) -> PyTree:
        """Moves arrays to the workers' mesh if a mesh is set: JAX then demands it."""
        if jax.sharding.get_abstract_mesh().empty or inside_jit():
            return tree

        def is_elsewhere(x):
            # The quick comparisons come first, for large trees.
            sharding = getattr(x, "sharding", None)
            if sharding is self.replicated or getattr(sharding, "mesh", 0) is self.mesh:
                return False
            return (
                isinstance(x, jax.Array)
                and not isinstance(x, Tracer)
                and sharding != self.replicated
                and x.is_fully_addressable
            )

        # Usually none: keep the objects in the tree as they are.
        if not any(map(is_elsewhere, jax.tree.leaves(tree))):
            return tree
        return jax.tree.map(
            lambda x: jax.device_put(x, self.replicated) if is_elsewhere(x) else x, tree
        )

    def map(self, fn: Callable[..., Any]) -> Callable[..., Any]:
        """Maps `fn(own, shared)` over the workers of a device, then over the devices.

        Only the trees in `own` have worker axes.
        """
        for name, size in reversed(self.virtual.values()):
            fn = jax.vmap(fn, in_axes=(0, None), axis_name=name, axis_size=size)
        if self.in_one_map:
            return fn
        # Axes that lie entirely on the mesh have size 1 within a device: remove them
        # before the call, and restore them afterward.
        unit_axes = tuple(
            i for i, name in enumerate(self.sizes) if name not in self.virtual
        )

        # The barriers keep XLA from fusing the reshapes into the computation. Fused
        # reshapes would prevent in-place updates of donated arrays.
        def one_device(own, shared):
            leaves, structure = jax.tree.flatten(own)
            refs = {i: x for i, x in enumerate(leaves) if _is_ref(x)}
            values = [x[...] if i in refs else x for i, x in enumerate(leaves)]
            values = [jnp.squeeze(x, unit_axes) for x in values]
            values = lax.optimization_barrier(values)
            # A view of a Ref cannot be an argument, so `fn` changes a new one.
            values = [jax.new_ref(x) if i in refs else x for i, x in enumerate(values)]
            results = lax.optimization_barrier(fn(structure.unflatten(values), shared))
            for i, ref in refs.items():
                ref[...] = jnp.expand_dims(values[i][...], unit_axes)
            return jax.tree.map(lambda x: jnp.expand_dims(x, unit_axes), results)

        mapped = jax.shard_map(
            one_device,
            mesh=self.mesh,
            in_specs=(self.spec, PartitionSpec()),
            out_specs=self.spec,
            # With check_vma=True, the gradient with respect to a value that is equal on
            # all workers is summed over the workers, and a `scan` that starts from a
            # constant is an error. Both would differ from the other layouts.
            check_vma=False,
            # XLA splits the function over the inner axes.
            axis_names=set(self.mesh.axis_names) - set(self.inner),
        )
        if not self.is_explicit:
            return mapped

        # `shard_map` moves no array whose type says that it is elsewhere.
        def moved(tree, lead):
            def move(x):
                if _is_ref(x):
                    return x
                return jax.sharding.reshard(x, self.typed(x, lead, len(lead)))

            return jax.tree.map(move, tree)

        return lambda own, shared: mapped(
            moved(own, self.spec), moved(shared, PartitionSpec())
        )


def _num_parts(batch: jax.Array | np.ndarray) -> int:
    """Returns into how many parts devices divide the examples of a batch."""
    if not (isinstance(batch, jax.Array) and batch.size):
        return 1
    return len(batch) // batch.sharding.shard_shape(batch.shape)[0]


def _is_ref(x: Any) -> bool:
    return isinstance(jax.typeof(x), AbstractRef)


def with_auto_axes(mesh: Mesh) -> Mesh:
    """Returns the same mesh, in which XLA may choose how to split arrays.

    In the meshes that `jax.make_mesh` returns, the types of arrays say how they are
    split, which only a step that is written for such types can keep to.
    """
    types = (AxisType.Auto,) * len(mesh.axis_names)
    return Mesh(mesh.devices, mesh.axis_names, axis_types=types)


def chosen(devices: Sequence[Any], workers: int, inner: Mapping[str, int]) -> list[Any]:
    """Returns the devices that workers use by default, in their order.

    Workers of one process are adjacent, even where TPU hosts alternate. If there are
    more devices than needed, each process leaves out some of its own.
    """
    width = math.prod(inner.values())
    rows = min(workers, len(devices) // width)
    hosts: dict[int, list[Any]] = {}
    for device in sorted(devices, key=lambda device: device.process_index):
        hosts.setdefault(device.process_index, []).append(device)
    if len(hosts) == 1 or not rows:
        return list(devices)
    if all(len(own) >= width for own in hosts.values()):
        # One worker per process, then a second one, and so on, until all have a place.
        places = [(i, k) for k, own in hosts.items() for i in range(len(own) // width)]
        counts = collections.Counter(k for _, k in sorted(places)[:rows])
        hosts = {k: own[: counts[k] * width] for k, own in hosts.items()}
    used = [device for own in hosts.values() for device in own][: rows * width]
    if idle := hosts.keys() - {device.process_index for device in used}:
        raise ValueError(
            f"each process must have a worker, got {counted(workers, 'worker')} for "
            f"{len(hosts)} processes, and none in process {min(idle)}: create more "
            "workers, start fewer processes, or pass the devices to use."
        )
    return used


def grouped(devices: list[Any], workers: int, inner: Mapping[str, int]) -> np.ndarray:
    """Returns the devices to use, one row per group that runs the same workers."""
    if not devices:
        raise ValueError("devices must hold at least one device, got none.")
    width = math.prod(inner.values())
    if len(devices) < width:
        raise ValueError(
            f"inner={inner} must not need more devices than there are, got "
            f"{counted(len(devices), 'device')} for workers of {width}: pass smaller "
            "sizes, or more devices."
        )
    rows = min(workers, len(devices) // width)
    return np.array(devices[: rows * width], object).reshape(rows, width)


def sizes_of(shape: int | Mapping[str, int], axis_name: AxisName) -> dict[str, int]:
    """Returns the sizes of the worker axes, given as a number or as a mapping."""
    if not isinstance(shape, Mapping):
        if isinstance(axis_name, tuple):
            raise TypeError(
                f"axis_name must be a string if shape={shape} is a number, got "
                f"{axis_name}: pass a mapping from these names to their sizes as "
                "shape, and leave out axis_name."
            )
        return {axis_name: check_int("shape", shape, 1)}
    if not shape:
        raise ValueError('shape must name an axis, got {}: pass {"workers": 8}.')
    if axis_name != "workers":
        raise ValueError(
            f"axis_name={axis_name!r} has no effect if shape={shape}, which names its "
            "axes: leave it out."
        )
    return {name: check_int(f"shape[{name!r}]", n, 1) for name, n in shape.items()}


def axes_of(mesh: Mesh, axis_name: AxisName) -> tuple[dict[str, int], dict[str, int]]:
    """Returns the sizes of a mesh's worker axes, and of its inner axes."""
    check_axis_name(axis_name)
    names = axis_name if isinstance(axis_name, tuple) else (axis_name,)
    if missing := set(names) - set(mesh.axis_names):
        raise ValueError(
            f"axis_name must name axes of the mesh, got {sorted(missing)}: the mesh "
            f"has {mesh.axis_names}."
        )
    sizes = dict(mesh.shape)
    return {name: sizes.pop(name) for name in names}, sizes
