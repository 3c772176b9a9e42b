"""Reports workers that start from different models, or equal PRNG keys, by mistake.

The first call of a step compares two kinds of arguments: the parameters of an algorithm
that would never bring the models together, and what `replicate` has returned in several
processes. Each worker reduces each such array to two numbers, and only these are sent.
It also compares the keys from which the step draws random numbers, and the counters
that decide whether it communicates. The step's own program does not change.
"""

import functools
import logging
import weakref
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from decentral_jax._core.keys import is_key
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.states import is_optimizer_state
from decentral_jax._exchange.equal_leaves import scrambled
from decentral_jax._programs.copies import Start, marked_starts
from decentral_jax._programs.draws import common_draws
from decentral_jax.processes._agreement import agrees
from decentral_jax.workers._arguments import Arguments
from decentral_jax.workers._copies import first_of, gathered
from decentral_jax.workers._layout import Layout
from decentral_jax.workers._tracing import OneWorker

logger = logging.getLogger(__name__)

DIFFERENT_COPIES = (
    "the processes have passed different values of %s to workers.replicate, which "
    "copies nothing between processes: create the model with the same seed in each, or "
    "pass it through jax.experimental.multihost_utils.broadcast_one_to_all first. If "
    "the workers are meant to differ, use workers.shard(..., local=True)"
)
DIFFERENT_STARTS = (
    "the workers start from different values of %s, and their algorithm averages only "
    "gradients or changes, so that it never removes this difference: start all workers "
    "from one model with workers.replicate, or use an algorithm that averages models, "
    "such as dj.d_psgd, or dj.local_sgd without wire_dtype"
)
DIFFERENT_COUNTERS = (
    "the workers have different values of %s, which decides whether, or with whom, "
    "they communicate: they can wait for each other forever, or get wrong results. "
    "Pass equal values, or make the condition equal in the step, as in "
    "dj.average(flag.astype(jnp.float32)) == 1"
)
EQUAL_KEYS = (
    "all workers have the same PRNG key at %s, and the step draws the same numbers "
    "from it on each, such as dropout masks: give each worker its own key with "
    "jax.random.fold_in(key, dj.worker_index()), or name the key in shared_argnames of "
    "spmd if equal numbers are meant"
)

# Relative difference that counts as rounding, unless the dtype rounds more coarsely.
ROUNDING = 1e-4

# Results of `replicate` by their ids. With one process, they are equal on all workers.
# With several, they stay here until they have been compared.
_copies: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def remember_copies(tree: PyTree) -> None:
    """Records the floating-point arrays that `replicate` returns."""
    for x in filter(_is_known_float, jax.tree.leaves(tree)):
        _copies[id(x)] = x


def _is_known_float(x: object) -> bool:
    if isinstance(x, Tracer) or not isinstance(x, jax.Array | np.ndarray):
        return False
    return jnp.issubdtype(x.dtype, jnp.inexact)


def _is_known_discrete(x: object) -> bool:
    """Returns whether a leaf holds integers, Booleans, or keys that can be read."""
    return isinstance(x, jax.Array | np.ndarray) and not _is_known_float(x)


def _positions_of_keys(tree: PyTree) -> set[int]:
    """Returns the positions of the leaves that may be PRNG keys, typed or raw.

    Those of optimizers are left out: on averaged gradients, their noise must be equal.
    """
    keys, position = set(), 0
    for node in jax.tree.leaves(tree, is_leaf=is_optimizer_state):
        if is_optimizer_state(node):
            position += len(jax.tree.leaves(node))
            continue
        is_raw = jnp.result_type(node) == np.uint32 and jnp.shape(node)[-1:] == (2,)
        if is_raw or is_key(node):
            keys.add(position)
        position += 1
    return keys


class Starts:
    """What the last traced program of a step demands of the workers' own arguments."""

    def __init__(self, arguments: Arguments):
        self._arguments = arguments
        self._structure: Any = None
        self._marked: Collection[Start] = ()
        self._deciding: frozenset[int] = frozenset()
        self._keys: set[int] = set()
        self._draws: list[frozenset[int]] = []

    def note(self, traced: OneWorker, own: PyTree) -> None:
        """Takes the program of one worker, whose first arguments are `own`."""
        self._structure = jax.tree.structure(own)
        self._marked = marked_starts(traced.closed)
        self._deciding = traced.deciding
        self._keys = _positions_of_keys(own)
        self._draws = common_draws(traced.closed) if self._keys else []

    def compare(self, own: PyTree) -> None:
        """Warns of wrong starting values. All processes must make this call."""
        leaves, structure = jax.tree.flatten(own)
        self._compare_models(leaves, structure)
        if structure == self._structure:
            self._compare_counters(leaves, structure)
            self._compare_keys(leaves, structure)

    def _compare_counters(self, leaves: list[Any], structure: Any) -> None:
        """Warns if what `check_lockstep` assumes of the counters does not hold."""
        counters = {i for i in self._deciding if _is_known_discrete(leaves[i])}
        if different := counters - self._equal(leaves, counters):
            logger.warning(DIFFERENT_COUNTERS, self._names(structure, different))

    def _compare_keys(self, leaves: list[Any], structure: Any) -> None:
        """Warns of keys from which all workers draw the same numbers."""
        # Shared arguments come after the workers' own, and are equal anyway.
        own = frozenset(range(len(leaves)))
        draws = [sources & own for sources in self._draws if sources & self._keys]
        # A key that depends on the model or on a batch is taken to differ.
        draws = [x for x in draws if all(_is_known_discrete(leaves[i]) for i in x)]
        equal = self._equal(leaves, frozenset[int]().union(*draws))
        if keys := {i for x in draws if x <= equal for i in x & self._keys}:
            logger.warning(EQUAL_KEYS, self._names(structure, keys))

    def _equal(self, leaves: list[Any], numbers: Collection[int]) -> set[int]:
        """Returns those of the numbers whose leaves are equal on all workers."""
        # The user's guard is about the arrays of the computation.
        with jax.transfer_guard("allow"):
            arrays = gathered({i: leaves[i] for i in numbers})
        first = (0,) * len(self._arguments.layout.shape)
        return {i for i, x in arrays.items() if (x == x[first]).all()}

    def _compare_models(self, leaves: list[Any], structure: Any) -> None:
        """Warns of floating-point arguments that differ, and should not."""
        layout = self._arguments.layout
        floats = [i for i, x in enumerate(leaves) if _is_known_float(x)]
        copies = [i for i in floats if id(leaves[i]) in _copies]
        if layout.sharding.is_fully_addressable:
            floats = sorted({*floats} - {*copies})
        elif agrees("the results of replicate", copies):
            for i in copies:
                _copies.pop(id(leaves[i]), None)
            if different := _different(leaves, copies, layout.sizes, layout):
                logger.warning(DIFFERENT_COPIES, self._names(structure, different))
                return
            floats = sorted({*floats} - {*copies})

        different = set()
        marked = self._marked if structure == self._structure else ()
        for axes, counts, params in marked:
            numbers = [i for i in floats if i in params]
            # Later, local steps have moved the models apart.
            counters = [leaves[i] for i in counts if i < len(leaves)]
            if numbers and not any(map(np.any, gathered(counters))):
                different.update(_different(leaves, numbers, axes, layout))
        if different:
            logger.warning(DIFFERENT_STARTS, self._names(structure, different))

    def _names(self, structure: Any, numbers: Collection[int]) -> str:
        """Names the first of some leaves of the arguments, and counts the others."""
        named = self._arguments.named(structure.unflatten(range(structure.num_leaves)))
        places = {
            number: name + jax.tree_util.keystr(path)
            for name, tree in named.items()
            for path, number in jax.tree.leaves_with_path(tree)
        }
        return first_of([places[i] for i in sorted(numbers)])


def _different(
    leaves: list[Any], numbers: list[int], axes: Collection[str], layout: Layout
) -> list[int]:
    """Returns those of the numbers whose leaves differ along some worker axes."""
    along = tuple(i for i, name in enumerate(layout.sizes) if name in axes)
    if not along:
        return []
    # Wait for each one; see `Layout.can_queue_calls`.
    summaries = [
        jax.block_until_ready(_summary(leaves[i], len(layout.shape))) for i in numbers
    ]

    def differs(x: Any, summary: np.ndarray) -> bool:
        if not np.isfinite(summary).all():
            return False
        tolerance = max(ROUNDING, float(jnp.finfo(x.dtype).eps))
        return np.ptp(summary, along).max() > tolerance * summary[..., 0].max()

    pairs = zip(numbers, gathered(summaries), strict=True)
    return [i for i, summary in pairs if differs(leaves[i], summary)]


@functools.partial(jax.jit, static_argnums=1)
def _summary(x: jax.Array, num_axes: int) -> jax.Array:
    """Returns each worker's norm and a random projection, `[*workers, 2]`.

    Two projections differ by about the norm of the arrays' difference.
    """
    if jnp.iscomplexobj(x):
        x = jnp.stack([x.real, x.imag], axis=-1)
    x = x.astype(jnp.float32)
    bits = scrambled(jnp.zeros(x.shape[num_axes:], jnp.uint32), first_axis=0)
    weights = jnp.expand_dims(bits.astype(jnp.float32) / 2.0**31 - 1, range(num_axes))
    axes = tuple(range(num_axes, x.ndim))
    return jnp.stack([jnp.sqrt(jnp.sum(x * x, axes)), jnp.sum(x * weights, axes)], -1)
