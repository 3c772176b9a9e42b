"""The mathematics of the flat rule, without messages between workers.

It treats each *tile* alone, a matrix of rows that run along a leaf's last axis. A
worker describes its `change`, one party merges those of all workers with `merge`, and
everybody applies the result with `outer_step`.

The change of a row has two parts. Its *growth* is how much longer the row has become,
and its *turn* is the part that is orthogonal to the row. Turns are flattened and
enlarged. Growths are averaged, and lose most of the shrinking that weight decay may
have caused; see `_restored`.

Some functions also take several tiles, one below the other. `tiles`, `[rows, 1]`, then
has the number of each row's tile, and there is one agreement per row.

Stored runs of sites are replayed with these functions, so their results must stay as
they are. To tune the rule, change the defaults of `Rule`: a run stores its own numbers.
"""

import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from decentral_jax._core.numbers import power_of_two_near
from decentral_jax._rules import block_rule
from decentral_jax._rules.block_rule import squared_norms

# Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024. The
# polynomial takes singular values to between 0.7 and 1.2, small ones as fast as it can.
NEWTON_SCHULZ = 3.4445, -4.775, 2.0315
# A turn of so many rounding errors of its row may be nothing else.
ROUNDING_ERRORS = 16
# The momentum of an unused row underflows entry by entry. Without this limit on its
# step, the last entries would get the growth of the whole row.
NEGLIGIBLE = 1e-25


class Rule(NamedTuple):
    """The numbers of the flat rule."""

    # A tile turns at most this many times as far as the workers' own tiles do.
    reach: float = 3.0
    # The share of the gain that applies at once. The momentum brings the rest.
    share_at_once: float = 0.3
    # The momentum remembers this many steps, but at least this many exchanges.
    horizon_steps: float = 160.0
    horizon_exchanges: float = 5.0
    # Its effect fades to zero over this many horizons before the run's last step.
    fading_horizons: float = 2.0
    iterations: int = 5  # of Newton and Schulz
    # The largest share of a row's length that counts as the weight decay of one step.
    most_decay: float = 2e-3
    # At most so many squares of the enlarged turn count. Muon loses with a third of it.
    most_turns: float = 30.0
    # From this period on, all of such shrinking counts. In a shorter one, the rest
    # counts up to so many squares of the enlarged turn.
    decay_steps: float = 16.0
    decay_turns: float = 3.0


class Change(NamedTuple):
    """A worker's change of a tile, compressed."""

    turns: block_rule.Message  # with the sign of a gradient
    growths: jax.Array  # shape=(rows, 1), dtype=bfloat16


class Mean(NamedTuple):
    """The merged changes of a tile, compressed."""

    change: Change
    agreement: jax.Array  # shape=(), dtype=bfloat16


class Sums(NamedTuple):
    """What merging needs of a change, or the weighted sum of that over all changes."""

    turns: jax.Array
    magnitudes: jax.Array  # of the turns' entries
    squared_norms: jax.Array  # of their rows
    growths: jax.Array


class Move(NamedTuple):
    """The merged changes of a tile, before compression or after it."""

    turn: jax.Array
    growths: jax.Array
    agreement: jax.Array


def message_bytes(rows: int, columns: int, *, is_mean: bool = False) -> int:
    """Returns the bytes of a `Change`, or of a `Mean`."""
    return block_rule.message_bytes(rows, columns) + 2 * rows + 2 * is_mean


def change(common: jax.Array, difference: jax.Array) -> Change:
    """Describes a worker's tile, which is `common - difference`."""
    # Entries that the worker has not changed stay out, and so keep their values.
    has_changed = difference != 0
    old = jnp.where(has_changed, common, 0)
    new = old - difference
    squared_length = squared_norms(old)
    along = nearest_multiples(difference, old)
    turns = difference - along * old

    # A row that has only decayed, such as an unused one of a table, has not turned.
    rounding = (ROUNDING_ERRORS * jnp.finfo(common.dtype).eps) ** 2
    is_straight = squared_norms(turns) < squared_length * jnp.minimum(
        rounding, along**2
    )
    # Without a turn, the whole row grows. Otherwise, the turn names the entries.
    is_whole = jnp.all(has_changed | (common == 0), -1, keepdims=True)
    turns = jnp.where(is_straight, jnp.where(is_whole, 0, difference), turns)

    # A row that has passed through zero has a negative length.
    length = jnp.where(along > 1, -_lengths(new), _lengths(new))
    return _compressed(turns, length - _lengths(old))


def nearest_multiples(change: jax.Array, rows: jax.Array) -> jax.Array:
    """Returns the multiple of each row that is nearest to its change.

    It is about 0 for a row so short that some of its squares may vanish.
    """
    info = jnp.finfo(rows.dtype)
    squares = squared_norms(rows)
    is_long = squares > float(info.tiny / info.eps)
    return jnp.sum(change * rows, -1, keepdims=True) / jnp.where(is_long, squares, 1)


def merge(
    changes: Change, shares: jax.Array, like: jax.ShapeDtypeStruct, rule: Rule
) -> Mean:
    """Averages the changes of a tile, and flattens the mean turn.

    Args:
      changes: Of all workers, along a leading axis.
      shares: Their weights, which sum to 1.
      like: Has the shape and the dtype of the tile.
      rule: The numbers of the rule.
    """
    shares = shares.astype(like.dtype)
    return compressed(move_of(weighted_sums(changes, shares, like), shares, rule))


def weighted_sums(
    changes: Change, shares: jax.Array, like: jax.ShapeDtypeStruct
) -> Sums:
    """Decodes the changes of all workers, and adds them with the weights `shares`."""

    def mean_of(arrays: jax.Array) -> jax.Array:
        factors = shares[:, None, None]
        return jnp.sum(jnp.where(factors > 0, factors * arrays, 0), 0)

    terms = jax.vmap(terms_of, (0, None))(changes, like)
    return jax.tree.map(mean_of, terms)


def terms_of(change: Change, like: jax.ShapeDtypeStruct) -> Sums:
    """Decodes the change of a tile, which has the shape and the dtype of `like`."""
    turns = block_rule.decode(change.turns, like)
    growths = change.growths.astype(like.dtype)
    return Sums(turns, jnp.abs(turns), squared_norms(turns), growths)


def move_of(sums: Sums, shares: jax.Array, rule: Rule) -> Move:
    """Flattens the mean turn. Of the weights `shares`, only the norm matters."""
    return flat_move(mean_move(sums, shares), sums.magnitudes != 0, rule)


def mean_move(sums: Sums, shares: jax.Array, tiles: jax.Array | None = None) -> Move:
    """Returns the mean change with its agreement, before it is flattened."""
    mean = sums.turns
    if tiles is None:
        spread = jnp.sum(sums.squared_norms)
        agreement = block_rule.agreement_of(mean.reshape(-1), spread, shares)[0]
    else:
        spread = _sum_in_tiles(sums.squared_norms, tiles)
        agreement = block_rule.agreement_of(_norms(mean, tiles), spread, shares)
    return Move(mean, sums.growths, agreement.astype(mean.dtype))


def flat_move(
    mean: Move, has_turned: jax.Array, rule: Rule, tiles: jax.Array | None = None
) -> Move:
    """Flattens the result of `mean_move`, among the entries that have turned."""
    # What the gain adds is flat. So one worker alone, or equal ones, lose nothing.
    flat = jnp.where(has_turned, flattened(mean.turn, rule.iterations, tiles), 0)
    return mean._replace(turn=flat + (mean.turn - flat) / gain(mean.agreement, rule))


def compressed(move: Move) -> Mean:
    """Returns a move at two bits per entry."""
    change = _compressed(move.turn, move.growths)
    return Mean(change, move.agreement.astype(jnp.bfloat16))


def decoded(mean: Mean, like: jax.Array | jax.ShapeDtypeStruct) -> Move:
    """Undoes `compressed`, for a tile with the shape and the dtype of `like`."""
    (turns, growths), agreement = mean
    turn = block_rule.decode(turns, like)
    return Move(turn, growths.astype(like.dtype), agreement.astype(like.dtype))


def flattened(
    matrix: jax.Array, iterations: int, tiles: jax.Array | None = None
) -> jax.Array:
    """Returns a matrix with about equal singular values, and the same norm.

    Rows and columns of zeros stay zero.
    """
    rows, columns = matrix.shape
    if min(rows, columns) == 1:
        return matrix
    # The products are cheapest along the shorter side.
    if rows > columns and tiles is None:
        return flattened(matrix.T, iterations).T
    linear, cubic, quintic = NEWTON_SCHULZ
    # An accelerator would otherwise round the factors to 16 or 19 bits.
    product = functools.partial(jnp.matmul, precision="highest")

    def iterate(_, x):
        square = product(x, x.T)
        if tiles is not None:
            square = jnp.where(tiles == tiles.T, square, 0)
        polynomial = cubic * square + product(quintic * square, square)
        return linear * x + product(polynomial, x)

    # If some squares vanished, the norm would be too small, and the iterations explode.
    scale = power_of_two_near(_largest_magnitudes(matrix, tiles))
    matrix = matrix / scale
    norm = _norms(matrix, tiles)
    flat = jax.lax.fori_loop(0, iterations, iterate, _divided(matrix, norm))
    return scale * norm * _divided(flat, _norms(flat, tiles))


def gain(agreement: jax.Array, rule: Rule) -> jax.Array:
    """Returns the factor of a mean turn, which is 1 if the workers' turns are equal.

    That mean is shorter than a worker's turn by the root of the agreement.
    """
    return jnp.minimum(rule.reach / jnp.sqrt(agreement), 2 / agreement - 1)


def outer_step(
    common: jax.Array,
    momentum: jax.Array,
    move: Move,
    rule: Rule,
    *,
    steps: float | jax.Array,
    remaining: float | jax.Array = math.inf,
    negligible: float = NEGLIGIBLE,
) -> tuple[jax.Array, jax.Array]:
    """Returns what to subtract from a tile of the common model, and its next momentum.

    Args:
      common: The tile.
      momentum: Its momentum, which is per step.
      move: Its merged changes.
      rule: The numbers of the rule.
      steps: Steps of the run since the last exchange of this tile, at least 1.
      remaining: Steps of the run that are still to come.
      negligible: A row whose step has no larger entry counts as one that does not turn.
    """
    turn, total = move.turn, gain(move.agreement, rule)
    # The whole gain, applied at once, would overshoot along the sharpest directions.
    at_once = jnp.maximum(rule.share_at_once * total, 1)
    rate = jnp.minimum(steps / rule.horizon_steps, 1 / rule.horizon_exchanges)
    fade = jnp.clip(rate * remaining / steps / rule.fading_horizons, 0, 1)
    momentum = (1 - rate) * momentum + rate / steps * (total - at_once) * turn
    step = at_once * turn + fade.astype(common.dtype) * steps * momentum

    # The entries that turn, or else all of the row, then get the workers' mean length.
    moves = (step != 0) | jnp.all(jnp.abs(step) <= negligible, -1, keepdims=True)
    old = jnp.where(moves, common, 0)
    length = _lengths(old) + move.growths
    turned = jnp.where(length < 0, -old, old) - step
    restored = _restored(squared_norms(old), length, move, rule, steps)
    length = jnp.where(restored > 0, jnp.sqrt(length**2 + restored), jnp.abs(length))
    # On a GPU, x / x may differ from 1, and would move a row that rests.
    rests = jnp.all(turned == old, -1, keepdims=True) & (move.growths == 0)
    factor = jnp.where(rests & (restored <= 0), 1, _divided(length, _lengths(turned)))
    return old - turned * factor, momentum


def _restored(
    old_square: jax.Array,
    length: jax.Array,
    move: Move,
    rule: Rule,
    steps: float | jax.Array,
) -> jax.Array:
    """Returns what to add to the square of the workers' mean `length` of each row.

    A row settles at the length at which its turns make up for its weight decay. An
    enlarged turn needs a longer row, or the model is as noisy as at a far higher
    learning rate. So a row that turns keeps only a share of its shrinking.
    """
    own_turn = squared_norms(move.turn) / move.agreement  # of one worker, squared
    enlargement = gain(move.agreement, rule) ** 2 * move.agreement
    enlarged_turn = enlargement * own_turn
    # What shrinks a row faster than weight decay does is a gradient, which must stay.
    most = 2 * rule.most_decay * steps * old_square
    # So must what far exceeds the turns, since that row is longer than they need.
    most = jnp.minimum(most, rule.most_turns * enlarged_turn)
    shrinking = jnp.clip(old_square + own_turn - length**2, 0, most)
    # Over few steps, that is mostly noise, whose one-sided damping moves the optimum.
    # The square of the turn vanishes faster with the learning rate, and does not.
    trusted = steps / rule.decay_steps * shrinking
    shrinking = jnp.minimum(shrinking, trusted + rule.decay_turns * enlarged_turn)
    return jnp.where(own_turn > 0, (1 - 1 / enlargement) * shrinking, 0)


def _compressed(turns: jax.Array, growths: jax.Array) -> Change:
    return Change(block_rule.encode(turns), growths.astype(jnp.bfloat16))


def _lengths(rows: jax.Array) -> jax.Array:
    return jnp.sqrt(squared_norms(rows))


def _norms(matrix: jax.Array, tiles: jax.Array | None) -> jax.Array:
    """Returns the Frobenius norm of a matrix, or that of each row's tile."""
    if tiles is None:
        return jnp.linalg.norm(matrix)
    return jnp.sqrt(_sum_in_tiles(squared_norms(matrix), tiles))


def _largest_magnitudes(matrix: jax.Array, tiles: jax.Array | None) -> jax.Array:
    """Returns the largest magnitude in a matrix, or that in each row's tile."""
    if tiles is None:
        return jnp.max(jnp.abs(matrix))
    of_rows = jnp.max(jnp.abs(matrix), -1)
    return jnp.max(jnp.where(tiles == tiles.T, of_rows, 0), -1, keepdims=True)


def _sum_in_tiles(column: jax.Array, tiles: jax.Array) -> jax.Array:
    return jnp.sum(jnp.where(tiles == tiles.T, column.T, 0), -1, keepdims=True)


def _divided(x: jax.Array, divisor: jax.Array) -> jax.Array:
    """Divides, where a divisor of 0 comes with zeros."""
    return x / jnp.where(divisor == 0, 1, divisor)
