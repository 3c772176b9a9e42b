"""Moves arrays between devices, and sends no more bytes than the arrays have.

XLA's own collectives would send more, or one after the other: bfloat16 as float32 on
CPU, an all-gather as an all-reduce on TPU, and swaps between CPU hosts in turns.

The first argument of each function contains the names of the mesh axes.
"""

import contextlib
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._core.numbers import widened
from decentral_jax._exchange.plans import Edge

# On TPU, XLA replaces an all-gather by an all-reduce, which sends twice the bytes, if
# the number of entries per device is not a multiple of 128. Arrays from the second
# number of entries on are padded; the padding is less than one percent of them.
TPU_LANES, TPU_PADDED_FROM = 128, 2**14
TPU_ALONE_FROM = 2**16

# JAX 0.10 cannot lower `axis_index` in a nested `shard_map`, which `dj.sharded` uses,
# unless it is in a function of its own, such as that of a loop or of `jit`.
index = jax.jit(lax.axis_index, static_argnums=0)


def joined_below() -> float:
    """Returns the bytes from which on an array is gathered alone.

    On TPU, to copy large arrays from a joined one takes longer than a message: for the
    signs of 42 million parameters, a quarter of the step by the compiler's estimate.
    """
    return TPU_ALONE_FROM if on_tpu() else math.inf


def summed(collective: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Applies a collective that adds the arrays of devices, such as `lax.psum`.

    On CPU, XLA adds bfloat16 in float32. If workers have inner axes, the pass that
    widens the sum aborts the process, so it is widened here, with the same result.
    """
    mesh = jax.sharding.get_abstract_mesh()
    has_inner_axes = set(mesh.axis_names) != set(mesh.manual_axes)
    if x.dtype == jnp.bfloat16 and has_inner_axes and _kind() == "cpu":
        return collective(x.astype(jnp.float32)).astype(x.dtype)
    return collective(x)


def gather(mesh: tuple[str, ...], x: jax.Array) -> jax.Array:
    """Joins the arrays of all devices along their first axis."""

    def join(x):
        excess = -x.size % TPU_LANES
        if not excess or x.size < TPU_PADDED_FROM or not on_tpu():
            return lax.all_gather(x, mesh, tiled=True)
        flat = jnp.pad(x.reshape(-1), (0, excess))
        whole = lax.all_gather(flat, mesh)[:, : x.size]
        return whole.reshape(-1, *x.shape[1:])

    return _moved(join, x)


def exchange(mesh: tuple[str, ...], x: jax.Array) -> jax.Array:
    """Sends part `d` of the first axis to device `d`."""
    return _moved(lambda x: lax.all_to_all(x, mesh, 0, 0, tiled=True), x)


def permute(mesh: tuple[str, ...], pairs: tuple[Edge, ...], x: jax.Array) -> jax.Array:
    """Sends from the first to the second device of each pair; others get zeros."""
    swapped = frozenset(pair for pair in pairs if pair[::-1] in pairs)
    by_sum = bool(swapped) and _between_cpu_hosts()

    def send(x):
        if by_sum and jnp.issubdtype(x.dtype, jnp.integer):
            # JAX has no sums of groups under `shard_map(check_vma=True)`.
            with contextlib.suppress(NotImplementedError):
                return _permute_by_sum(mesh, pairs, swapped, x)
        return lax.ppermute(x, mesh, pairs)

    return _moved(send, x, as_integers=by_sum)


def _permute_by_sum(
    mesh: tuple[str, ...],
    pairs: tuple[Edge, ...],
    swapped: frozenset[Edge],
    x: jax.Array,
) -> jax.Array:
    """Permutes integers; two devices that swap their arrays add them instead.

    The sum modulo a power of two, minus a device's own integers, is exactly what the
    other device has. An all-reduce of two devices sends as many bytes as a permutation.
    """
    # XLA on CPU would add 16-bit integers in 32 bits, which takes twice the bytes.
    own = lax.bitcast_convert_type(x, jnp.uint8) if x.dtype.itemsize == 2 else x
    groups = [[i, j] for i, j in pairs if i < j and (i, j) in swapped]
    alone = set(range(math.prod(map(lax.axis_size, mesh)))).difference(*groups)
    groups += [[i] for i in sorted(alone)]
    other = lax.psum(own, mesh, axis_index_groups=groups) - own
    # A device that is alone in its group has zeros so far.
    if rest := [pair for pair in pairs if pair not in swapped]:
        other = other + lax.ppermute(own, mesh, rest)
    return lax.bitcast_convert_type(other, x.dtype)


def _between_cpu_hosts() -> bool:
    """Returns whether devices are CPUs of several processes, which use gloo.

    If two such devices swap arrays by `ppermute`, they send one after the other: the
    message that a device is ready to receive waits behind the array that it sends. An
    all-reduce sends these messages first, and uses both directions of the link.
    """
    return _kind() == "cpu" and jax.process_count() > 1


def on_tpu() -> bool:
    """Returns whether the devices of the current mesh are TPUs."""
    return "TPU" in _kind()


def _kind() -> str:
    """Returns the kind of the devices of the current mesh, or "" if it is unknown."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    return "" if device is None else device.device_kind


def _moved(
    collective: Callable[[jax.Array], jax.Array],
    x: jax.Array,
    *,
    as_integers: bool = False,
) -> jax.Array:
    """Applies a collective that moves entries, in their own number of bits.

    On CPU, XLA's collectives widen bfloat16 to float32. Entries narrower than float32
    are therefore sent as the integers that have the same bits.

    `collective` must be linear. `as_integers` sends all floating-point entries so.
    """
    narrow = widened(x.dtype) != x.dtype or as_integers
    if not jnp.issubdtype(x.dtype, jnp.floating) or not narrow:
        return collective(x)
    integer = jnp.dtype(f"uint{jnp.finfo(x.dtype).bits}")

    @jax.custom_jvp
    def move(x):
        bits = collective(lax.bitcast_convert_type(x, integer))
        return lax.bitcast_convert_type(bits, x.dtype)

    # To JAX, a bitcast has the derivative 0.
    @move.defjvp
    def move_jvp(primals, tangents):
        return move(*primals), collective(*tangents)

    return move(x)
