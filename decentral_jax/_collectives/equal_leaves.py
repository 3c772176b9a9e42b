"""The mean of a model, in which leaves that are equal on all workers keep their bits.

A sum of equal numbers, divided by their count, is rounded, and so need not be the same
number. A frozen base model may also be far larger than all that is trained. An
optimizer's state does not tell which leaves are frozen: `optax.set_to_zero` has as
little state as plain SGD. The workers therefore compare checksums of their leaves.
"""

import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._collectives.packing import BUCKET_BYTES
from decentral_jax._collectives.stacking import stacked
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.varying import grouped

Leaves = list[jax.Array]

# Numbers of the leaves that are sent together, or not at all.
Groups = tuple[tuple[int, ...], ...]


def mean_of_different(
    leaves: Leaves, axis: WorkerAxis, may_be_frozen: Sequence[bool]
) -> Leaves:
    """Returns the mean of each floating-point leaf, or the leaf if all workers have it.

    A large leaf is sent only if it differs between workers. Small leaves share two
    messages, one for those that `may_be_frozen` and one for the others; a message is
    sent if any of its leaves differs.

    If a worker has several devices, they would have to add up their checksums. Only the
    leaves that `may_be_frozen` are then compared, and the others get the plain mean.
    """
    if not leaves:
        return []
    mesh = jax.sharding.get_abstract_mesh()
    is_split = any(n > 1 for k, n in mesh.shape.items() if k not in mesh.manual_axes)
    if is_split and not all(may_be_frozen):
        pairs = list(zip(leaves, may_be_frozen, strict=True))
        frozen = [x for x, is_frozen in pairs if is_frozen]
        kept = iter(mean_of_different(frozen, axis, [True] * len(frozen)))
        means = iter(axis.mean([x for x, is_frozen in pairs if not is_frozen]))
        return [next(kept if is_frozen else means) for is_frozen in may_be_frozen]
    groups = grouped(may_be_frozen, [x.nbytes >= BUCKET_BYTES for x in leaves])
    return mean_unless_equal(axis, tuple(map(tuple, groups)), leaves)


@functools.partial(jax.jit, static_argnums=(0, 1))
def mean_unless_equal(axis: WorkerAxis, groups: Groups, leaves: Leaves) -> Leaves:
    """Performs `mean_of_different`.

    `_jaxpr_analysis.lockstep` finds this function's name in the jaxpr, and
    treats it as one all-reduce: it could not see that the results are equal.
    """
    # Many small leaves of one shape become one array, which compiles much faster.
    members = [[leaves[i] for i in group] for group in groups]
    stacks, unstacks = zip(*map(stacked, members), strict=True)
    arrays = [stack(group) for stack, group in zip(stacks, members, strict=True)]

    # Compare one checksum per leaf, also in a stack: `ranks` has the leaves' own axes.
    ranks = [
        [group[np.ravel(numbers)[0]].ndim for numbers in stack(np.arange(len(group)))]
        for stack, group in zip(stacks, members, strict=True)
    ]
    is_equal = axis.all_equal(jax.tree.map(_checksum, arrays, ranks))

    def keep(arrays: PyTree, flags: PyTree) -> PyTree:
        return _first_rows(axis, jax.tree.map(axis.of_device, arrays))

    def send(arrays: PyTree, flags: PyTree) -> PyTree:
        return jax.tree.map(jnp.where, flags, keep(arrays, flags), axis.mean(arrays))

    def send_if_different(arrays: Leaves, flags: Leaves) -> Leaves:
        agree = jnp.concatenate([x.ravel() for x in flags]).all()
        return axis.uniform_cond(agree, keep, send, arrays, flags)

    # On one device, nothing is sent. If the axis is one of several, its workers might
    # take another branch than the other devices, which XLA does not promise to allow.
    all_mesh_axes = set(jax.sharding.get_abstract_mesh().manual_axes)
    if axis.num_devices == 1 or set(axis.mesh) != all_mesh_axes:
        means = axis.varying(send(arrays, is_equal))
    else:
        means = map(send_if_different, arrays, is_equal)

    results: dict[int, jax.Array] = {}
    for group, unstack, mean in zip(groups, unstacks, means, strict=True):
        results.update(zip(group, unstack(mean), strict=True))
    return [results[i] for i in range(len(leaves))]


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _first_rows(axis: WorkerAxis, blocks: PyTree) -> PyTree:
    """Returns the mean of equal arrays from those of this device, `[num_virtual, ...]`.

    Like a computed mean, it is not batched by `vmap`, and has a mean's derivative.
    """
    return axis.varying(jax.tree.map(lambda rows: rows[0], blocks))


@_first_rows.defjvp
def _first_rows_jvp(
    axis: WorkerAxis, primals: tuple[PyTree], tangents: tuple[PyTree]
) -> tuple[PyTree, PyTree]:
    means = jax.tree.map(lambda t: axis.device_total(t.sum(0) / axis.size), *tangents)
    return _first_rows(axis, *primals), means


@functools.partial(jax.jit, static_argnums=1)
def _checksum(x: jax.Array, rank: int) -> jax.Array:
    """Returns a uint32 hash of the bits in the last `rank` axes, which get size 1.

    Arrays that differ in one word always have different hashes, and other ones except
    with a probability of about 2^-32.
    """
    leading = x.shape[: x.ndim - rank]
    if jnp.iscomplexobj(x):
        x = jnp.stack([x.real, x.imag], axis=-1)
    width = min(jnp.finfo(x.dtype).bits, 32)
    words = lax.bitcast_convert_type(x, f"uint{width}").astype(jnp.uint32)
    axes = tuple(range(len(leading), words.ndim))
    total = jnp.sum(scrambled(words, len(leading)), axes, jnp.uint32)
    return total.reshape(leading + (1,) * rank)


def scrambled(words: jax.Array, first_axis: int) -> jax.Array:
    """Returns a hash of each uint32 word and its position, from `first_axis` on."""
    # Add a different multiple of an odd number at each position, so that the order of
    # the words counts. Axis by axis: XLA would gather a split array to flatten it.
    stride = 0x9E3779B1
    for i in range(first_axis, words.ndim):
        positions = lax.broadcasted_iota(jnp.uint32, words.shape, i)
        words = words + positions * jnp.uint32(stride)
        stride = stride * words.shape[i] % 2**32

    # The last step of MurmurHash3, a bijection in which each bit affects all others.
    words = (words ^ (words >> 16)) * jnp.uint32(0x85EBCA6B)
    words = (words ^ (words >> 13)) * jnp.uint32(0xC2B2AE35)
    return words ^ (words >> 16)
