"""The flat rule in fragments that take turns, while the steps go on."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.devices import computed_before_use
from decentral_jax._collectives.inner import sum_over_parts
from decentral_jax._core.numbers import advance, wide, widest
from decentral_jax._jaxpr_analysis.overlap import beside_gradient
from decentral_jax._rules import flat_rule as rule
from decentral_jax._rules.batches import map_tiles, overwrite_tiles
from decentral_jax._rules.block_rule import kept_share
from decentral_jax._rules.outer_step import displacement
from decentral_jax._rules.tile_fragments import Box, Panels, resized, tile_numbers
from decentral_jax._rules.turns import steps_left, turn_after
from decentral_jax.transforms._base._batch_weights import record_batch, weight_of_change
from decentral_jax.transforms._base._checked import checked
from decentral_jax.transforms._base._joined_leaves import joining_leaves
from decentral_jax.transforms._outer_steps._streaming import (
    first_state,
    send_to_mergers,
    with_first_model,
)

# Workers merge whole panels if that adds at most this share of empty ones.
MOST_EMPTY_PANELS = 1 / 16
# Tuned on the race's task, where the default needs 8% more steps with AdamW.
RULE = rule.Rule(reach=4.5)


class _Fragment(NamedTuple):
    """What an exchange needs of the model, in arrays `[rows, width]`."""

    common: jax.Array
    momentum: jax.Array
    difference: jax.Array  # from the common model, with the sign of a gradient
    tiles: jax.Array  # shape=(rows, 1): the number of each row's tile


def stream_flat_changes(
    *, period: int, fragments: int, num_steps: int | None, axis_name: AxisName
) -> optax.GradientTransformationExtraArgs:
    """Constructs `stream_changes` for the flat rule, from checked arguments."""
    stride = period // fragments

    def update_fn(
        updates,
        state,
        params,
        *,
        worker_weight=None,
        _typical_weight=None,
        **extra_args,
    ):
        axis = WorkerAxis.bind(axis_name)
        weight = None
        if worker_weight is not None:
            weight = weight_of_change(state.batch_weights, state.count, period)
        updates, batch_weights = record_batch(
            updates, state, period, worker_weight, _typical_weight
        )
        state = state._replace(batch_weights=batch_weights)
        count = advance(state.count, period)
        updates = optax.tree.cast_like(updates, params)
        own, structure = jax.tree.flatten(params)
        panels = Panels([*map(jnp.shape, own)])
        if not panels.count:
            return updates, state._replace(count=count)
        boxes = panels.divided(fragments)
        rows = _padded_rows(panels, fragments, axis.size)
        like = jax.ShapeDtypeStruct((rows, panels.width), widest(params))
        steps_done = axis.unvmap(state.count)
        turn = turn_after(steps_done, stride, fragments)
        common, momentum = map(jax.tree.leaves, (state.common, state.momentum))

        def send():
            readers = [functools.partial(_read, x, like) for x in boxes]
            fragment = axis.uniform_switch(turn, readers, common, momentum, own)
            remaining = steps_left(steps_done, num_steps)
            step = functools.partial(
                rule.outer_step, rule=RULE, steps=period, remaining=remaining
            )
            return _exchange(fragment, panels.height, step, weight, axis)

        def rest():
            zeros = jnp.zeros_like(like)
            return (zeros, zeros), jnp.zeros([], like.dtype)

        new_rows, agreement = beside_gradient(
            lambda: axis.cond_every(stride, state.count, send, rest)
        )

        # The first step has had nothing to send, so its exchange does not count.
        has_arrived = (steps_done % stride == 0) & (steps_done > 0)
        leaves = dict(
            enumerate(zip(common, momentum, jax.tree.leaves(updates), strict=True))
        )
        for number, members in enumerate(boxes):
            adopt = functools.partial(_adopt, members, new_rows, own, axis.size)
            touched = {box.leaf: leaves[box.leaf] for box in members}
            is_due = has_arrived & (turn == number)
            leaves |= axis.uniform_cond(is_due, adopt, lambda x: x, touched)
        common, momentum, updates = map(
            structure.unflatten, zip(*leaves.values(), strict=True)
        )

        old = state.measured.agreement
        average = old + (agreement - old) / fragments
        average = jnp.where(has_arrived & (agreement != 0), average, old)
        measured = state.measured._replace(agreement=average)
        state = state._replace(common=common, momentum=momentum, measured=measured)
        state = with_first_model(state, params, period, axis)
        # XLA copies the parameters unless all reads precede the caller's overwriting.
        updates, common = computed_before_use((updates, state.common))
        return updates, state._replace(count=count, common=common)

    update = joining_leaves(update_fn, axis_name)
    return checked("send_less", first_state, update, like="common", weighted=True)


def _padded_rows(panels: Panels, fragments: int, num_workers: int) -> int:
    """Returns the rows of a fragment; for a large one, whole panels for each worker."""
    rows = panels.rows_per_fragment(fragments)
    missing = -rows % (num_workers * panels.height)
    return rows + missing if missing <= MOST_EMPTY_PANELS * rows else rows


def _read(
    boxes: Sequence[Box],
    like: jax.ShapeDtypeStruct,
    common: Sequence[jax.Array],
    momentum: Sequence[jax.Array],
    params: Sequence[jax.Array],
) -> _Fragment:
    """Returns a fragment of the leaves, in arrays of the shape and dtype of `like`."""
    rows, width = like.shape
    padding = jnp.zeros((rows - sum(box.rows for box in boxes), width), like.dtype)

    def entries(leaves: Sequence[jax.Array]) -> list[jax.Array]:
        return [box.take(leaves[box.leaf]) for box in boxes]

    def joined(parts: Sequence[jax.Array]) -> jax.Array:
        arrays = [x.astype(like.dtype) for x in map(Box.to_rows, boxes, parts)]
        return jnp.concatenate([*arrays, padding])

    starts = entries(common)
    differences = [*map(displacement, starts, entries(params))]
    arrays = map(joined, (starts, entries(momentum), differences))
    return _Fragment(*arrays, tiles=tile_numbers(boxes, rows)[:, None])


def _adopt(
    boxes: Sequence[Box],
    new_rows: Sequence[jax.Array],
    params: Sequence[jax.Array],
    num_workers: int,
    leaves: dict[int, tuple[jax.Array, ...]],
) -> dict[int, tuple[jax.Array, ...]]:
    """Writes the result of an exchange into leaves: common model, momentum, update."""
    leaves = dict(leaves)
    start = 0
    for box in boxes:
        common, momentum = (
            box.from_rows(x[start : start + box.rows]) for x in new_rows
        )
        start += box.rows
        own = wide(box.take(params[box.leaf]))
        step = wide(box.take(leaves[box.leaf][-1]))
        update = common.astype(own.dtype) - own + kept_share(num_workers) * step
        # XLA would copy a leaf that one kernel both reads and overwrites.
        old, update = computed_before_use((leaves[box.leaf], update))
        leaves[box.leaf] = tuple(map(box.put, old, (common, momentum, update)))
    return leaves


def _exchange(
    fragment: _Fragment,
    height: int,
    outer_step: Callable[..., tuple[jax.Array, jax.Array]],
    weight: jax.Array | None,
    axis: WorkerAxis,
) -> tuple[tuple[jax.Array, ...], jax.Array]:
    """Returns a fragment's next common model and momentum, and its mean agreement.

    Each worker merges an equal share of the rows. If that is whole panels of `height`
    rows, it also flattens them. A small fragment has too few panels for that, so all
    workers flatten its mean after they have received it.
    """
    rows, width = fragment.common.shape
    has_whole_panels = rows % (axis.size * height) == 0
    part_rows = height if has_whole_panels else math.ceil(rows / axis.size)
    part = jax.ShapeDtypeStruct((part_rows, width), fragment.common.dtype)

    def in_parts(x: jax.Array) -> jax.Array:
        padded = resized(x, (rows + -rows % axis.size, x.shape[1]))
        return padded.reshape(-1, part_rows, x.shape[1])

    def in_panels(x: jax.Array) -> jax.Array:
        return lax.collapse(x, 0, -1)[:rows].reshape(-1, height, x.shape[-1])

    def by_merger(x: jax.Array) -> jax.Array:
        return x.reshape(axis.size, -1, *x.shape[1:])

    parts = jax.tree.map(in_parts, fragment)
    changes = map_tiles(rule.change, parts.common, parts.difference)
    changes, shares = send_to_mergers(
        jax.tree.map(by_merger, changes), weight, axis, part.dtype
    )

    def merge(changes: rule.Change, tiles: jax.Array) -> rule.Mean:
        sums = rule.weighted_sums(changes, shares, part)
        move = rule.mean_move(sums, shares, tiles)
        if has_whole_panels:
            move = rule.flat_move(move, sums.magnitudes != 0, RULE, tiles)
        return rule.compressed(move)

    changes = jax.tree.map(lambda x: x.swapaxes(0, 1), changes)
    own_means = map_tiles(merge, changes, by_merger(parts.tiles)[axis.index])
    means = jax.tree.map(lambda x: lax.collapse(x, 0, 2), axis.gather(own_means))

    def step(model: tuple[jax.Array, ...], move: rule.Move):
        descent, momentum = outer_step(*model, move)
        return model[0] - descent, momentum

    def flatten(move: rule.Move, tiles: jax.Array) -> rule.Move:
        return rule.flat_move(move, move.turn != 0, RULE, tiles)

    decode = functools.partial(rule.decoded, like=part)
    model = in_panels(fragment.common), in_panels(fragment.momentum)
    if has_whole_panels:
        model = overwrite_tiles(lambda x, mean: step(x, decode(mean)), model, means)
    else:
        moves = jax.tree.map(in_panels, jax.vmap(decode)(means))
        moves = overwrite_tiles(flatten, moves, in_panels(fragment.tiles))
        model = overwrite_tiles(step, model, moves)
    new_rows = tuple(x.reshape(rows, width) for x in model)
    return new_rows, _mean_agreement(means, part.dtype)


def _mean_agreement(means: rule.Mean, dtype: jnp.dtype) -> jax.Array:
    """Returns that of the rows that have turned, or 0 if none has."""
    has_turned = jnp.any(means.change.turns.levels != 0, 1)
    total = jnp.sum(means.agreement.astype(dtype), where=has_turned)
    total, count = sum_over_parts(jnp.stack([total, has_turned.sum(dtype=dtype)]))
    return total / jnp.maximum(count, 1)
