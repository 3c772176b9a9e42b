"""The arrays of a checkpoint, with one copy of those that are equal on all workers."""

import dataclasses
import functools
import math
import os
from collections.abc import Callable, Container, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from decentral_jax._core.keys import unwrap_keys, wrap_keys
from decentral_jax._core.numbers import PyTree
from decentral_jax._workers._copies import shared_by_workers

# Smaller arrays are not worth the time to compare them.
WORTHWHILE = 1 << 20  # bytes


def writable(x: PyTree) -> PyTree:
    """Converts an array to a dtype that can be written.

    PRNG keys become their key data. TensorStore supports only some dtypes of at most 8
    bits, so the others become unsigned integers with the same bits.
    """
    x = unwrap_keys(x)
    if (bits := _bits(x)) is not None:
        return lax.bitcast_convert_type(jnp.asarray(x), bits).astype(jnp.uint8)
    return x if isinstance(x, jax.Array) else np.array(x, jnp.result_type(x))


def as_before(x: jax.Array, like: jax.typing.ArrayLike) -> jax.Array:
    """Inverts `writable`, for an array of the dtype of `like`."""
    if (bits := _bits(like)) is not None:
        return lax.bitcast_convert_type(x.astype(bits), jnp.result_type(like))
    return wrap_keys(x, like)


def _bits(x: jax.typing.ArrayLike) -> np.dtype | None:
    """Returns the unsigned integers as wide as int4, float8, and similar dtypes."""
    dtype = jnp.result_type(x)
    if dtype.itemsize > 1 or dtype.name in ("bool", "int8", "uint8"):
        return None
    info = jnp.iinfo if jnp.issubdtype(dtype, jnp.integer) else jnp.finfo
    return jnp.dtype(f"uint{info(dtype).bits}")


def to_write(leaves: Sequence[Any], axes: int) -> list[Any]:
    """Returns writable arrays, with one copy of large ones that all workers share.

    These are usually frozen weights. The worker axes of the copy have size 1.
    """
    arrays = list(map(writable, leaves))
    shared = [
        i
        for i, x in enumerate(arrays)
        if x.nbytes >= WORTHWHILE and math.prod(x.shape[:axes]) > 1
    ]
    # Comparing the arrays themselves would send them over the network. Most differ
    # already in a sample of their entries, which is much cheaper than digests.
    for summary in _largest, _digest:
        rows = jax.device_get([_summarized(summary, arrays[i], axes) for i in shared])
        shared = [
            i
            for i, row in zip(shared, rows, strict=True)
            if row is not None and not np.ptp(row, 0).any()
        ]
    for i in shared:
        arrays[i] = _one(arrays[i], axes)
    return arrays


def are_finite(leaves: Sequence[Any]) -> list[bool]:
    """Returns for each array whether it is free of NaN and infinity, on all workers."""

    def check(x: Any) -> Any:
        if not jnp.issubdtype(x.dtype, jnp.inexact):
            return True
        return _is_finite(x) if isinstance(x, jax.Array) else np.isfinite(x).all()

    # The arrays need not be on the mesh that the caller has set.
    with jax.set_mesh(None):
        return list(map(bool, jax.device_get(list(map(check, leaves)))))


@jax.jit
def _is_finite(x: jax.Array) -> jax.Array:
    # A sum is faster than a test of each entry, but it may overflow.
    is_sum_finite = jnp.isfinite(x.sum())
    return lax.cond(is_sum_finite, lambda: True, lambda: jnp.isfinite(x).all())


def _summarized(summary: Callable[..., Any], x: Any, axes: int) -> jax.Array | None:
    """Returns a row per worker in all processes, or None for an unknown sharding."""
    sharding = getattr(x, "sharding", None)
    if isinstance(sharding, NamedSharding):
        everywhere = NamedSharding(sharding.mesh, PartitionSpec())
    elif sharding is None or len(sharding.device_set) == 1:
        everywhere = sharding  # On the host, or on one device.
    else:
        return None
    return jax.jit(summary, static_argnums=1, out_shardings=everywhere)(x, axes)


def _largest(x: jax.Array, axes: int) -> jax.Array:
    """Returns the bits of each worker's largest entry in a sample, as a float32."""
    sample = x[..., :16] if x.ndim > axes else x
    largest = sample.real.max(tuple(range(axes, x.ndim))).astype(jnp.float32)
    return lax.bitcast_convert_type(largest, jnp.uint32).reshape(-1, 1)


def _digest(x: jax.Array, axes: int) -> jax.Array:
    """Returns 64 bits per worker."""
    if jnp.iscomplexobj(x):
        return jnp.concatenate([_digest(x.real, axes), _digest(x.imag, axes)], -1)
    if x.dtype == bool:
        x = x.astype(jnp.uint8)
    # 64-bit numbers become pairs.
    width = min(x.dtype.itemsize, 4)
    bits = lax.bitcast_convert_type(x, f"uint{8 * width}").astype(jnp.uint32)
    place = jnp.zeros(bits.shape, jnp.uint32)
    for axis in range(axes, bits.ndim):
        place = _mixed(place + lax.broadcasted_iota(jnp.uint32, bits.shape, axis))
    inner = tuple(range(axes, bits.ndim))
    sums = [_mixed(bits ^ place).sum(inner), _mixed(bits + place).sum(inner)]
    return jnp.stack(sums, -1).reshape(-1, 2)


def _mixed(x: jax.Array) -> jax.Array:
    """Scatters 32-bit numbers without collisions: the last steps of MurmurHash3."""
    x = (x ^ (x >> 16)) * jnp.uint32(0x85EBCA6B)
    x = (x ^ (x >> 13)) * jnp.uint32(0xC2B2AE35)
    return x ^ (x >> 16)


def _one(x: Any, axes: int) -> Any:
    """Returns one copy of an array, with worker axes of size 1, without moving it."""
    rows = (slice(1),) * axes
    if isinstance(x, np.ndarray):
        return x[rows]
    whole = max(x.sharding.shard_shape(x.shape)[:axes]) == 1
    return jax.make_array_from_single_device_arrays(
        (1,) * axes + x.shape[axes:],
        shared_by_workers(x.sharding, axes),
        [each.data if whole else each.data[rows] for each in x.addressable_shards],
    )


def _copies(x: jax.Array, shape: tuple[int, ...], sharding: Sharding) -> jax.Array:
    """Inverts `_one`, for an array of this shape and sharding."""
    local = sharding.shard_shape(shape)
    return jax.make_array_from_single_device_arrays(
        shape,
        sharding,
        [jnp.broadcast_to(each.data, local) for each in x.addressable_shards],
    )


@dataclasses.dataclass(frozen=True)
class SavedArrays:
    """The arrays in a folder, and the state that they become."""

    folder: os.PathLike
    notes: dict[str, Any]
    sources: list[int | None]  # for each leaf of the state: number of the saved array
    like: list[jax.typing.ArrayLike]  # all leaves, with initial values
    places: list[Sharding]  # where to read them
    axes: int  # number of worker axes in `like`
    zeros: Container[int] = ()  # leaves that begin at zero, whatever `like` has

    @functools.cached_property
    def types(self) -> list[jax.ShapeDtypeStruct]:
        """Types of all leaves, with the saved worker axes.

        Leaves that were not saved keep their initial shapes.
        """
        shapes = [entry[2] for entry in self.notes["state"] if len(entry) == 3]
        workers = tuple(self.notes["workers"].values())
        return [
            jax.ShapeDtypeStruct(
                (*workers, *(jnp.shape(x)[self.axes :] if i is None else shapes[i])),
                jnp.result_type(x),
            )
            for x, i in zip(self.like, self.sources, strict=True)
        ]

    def read(self, numbers: Sequence[int]) -> list[jax.Array]:
        """Reads the leaves with these numbers."""
        import orbax.checkpoint as ocp

        once = self.notes.get("once", ())  # saved arrays of which there is one copy
        # Keys and small dtypes are stored as unsigned integers.
        plain = {i: jax.eval_shape(writable, self.types[i]) for i in numbers}
        wanted, axes = {}, len(self.notes["workers"])
        for i, x in plain.items():
            shape, place = x.shape, self.places[i]
            if self.sources[i] in once:
                shape = (1,) * axes + shape[axes:]
                place = shared_by_workers(place, axes)
            if x.size and self.sources[i] is not None:
                stored = jax.ShapeDtypeStruct(shape, x.dtype, sharding=place)
                wanted[str(self.sources[i])] = stored
        arrays: PyTree = {}
        if wanted:
            types = ocp.checkpoint_utils.construct_restore_args(wanted)
            arguments = ocp.args.PyTreeRestore(
                wanted, restore_args=types, partial_restore=True
            )
            arrays = ocp.PyTreeCheckpointer().restore(self.folder, arguments)

        def leaf(i):
            if i in self.zeros:
                x = self.types[i]
                return jnp.zeros(x.shape, x.dtype, device=self.places[i])
            if self.sources[i] is None:
                return self._initial(i)
            x = plain[i]
            if not x.size:  # `save` leaves out arrays without entries.
                array = jnp.zeros(x.shape, x.dtype, device=self.places[i])
            else:
                array = arrays.pop(str(self.sources[i]))
                if self.sources[i] in once:
                    array = _copies(array, x.shape, self.places[i])
            return as_before(array, self.like[i])

        return [leaf(i) for i in numbers]

    def _initial(self, number: int) -> jax.Array:
        """Returns a copy of the initial value of a leaf that was not saved."""
        shape = self.types[number].shape

        def copy(x):
            # With another number of workers, all get that of the first one.
            if x.shape != shape:
                x = x[(0,) * self.axes]
            return jnp.copy(jnp.broadcast_to(x, shape))

        return jax.jit(copy, out_shardings=self.places[number])(self.like[number])
