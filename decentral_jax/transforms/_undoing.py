"""Notices that a step undoes an exchange, as that of an optimizer with its own model.

Sites apply the check to their real steps. Inside a compiled step, nothing can be
logged, so an algorithm applies it to a trial of its optimizer on a tiny model.
"""

import concurrent.futures
import logging

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.numbers import PyTree
from decentral_jax._programs.interpreter import Sources
from decentral_jax._programs.jaxprs import trace
from decentral_jax.transforms._following import FollowingState

logger = logging.getLogger(__name__)

# An undoing step ends at least this many times closer to where the exchange found the
# parameters than to where it left them.
CLOSER = 3.0
# Before the move in a trial. A schedule-free optimizer undoes moves only at its start.
TRIAL_STEPS = 16
TRIAL_MOVE = 1000.0  # far longer than a step


def undoes(before: np.ndarray, moved: np.ndarray, after: np.ndarray) -> np.ndarray:
    """Returns for each row of entries whether a step has undone a move.

    An exchange has taken the entries from `before` to `moved`, and the next step to
    `after`. Only entries that have moved count, and a row without any is not undone.
    """
    with np.errstate(all="ignore"):
        has_moved = moved != before
        to_before = np.linalg.norm(np.where(has_moved, after - before, 0), axis=-1)
        to_moved = np.linalg.norm(np.where(has_moved, after - moved, 0), axis=-1)
        return CLOSER * to_before < to_moved


def warn_if_undoing(optimizer: optax.GradientTransformation, params: PyTree) -> None:
    """Warns if an optimizer's steps would undo the exchanges of an algorithm."""
    if not _keeps_params(optimizer, params):
        return
    # Another thread is outside of the caller's traces and mesh.
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        trial = pool.submit(_undoes_in_trial, optimizer, params)
    if trial.exception() is not None:
        logger.warning(
            "the optimizer's state holds a copy of the parameters, and a trial on tiny "
            "arrays has failed to show whether its steps undo exchanges, as those of "
            "master weights do: to be safe, pass dj.follow_exchanges(optimizer)."
        )
    elif trial.result():
        logger.warning(
            "the optimizer's steps return to its own copy of the parameters, such as "
            "master weights, and so undo every exchange: pass "
            "dj.follow_exchanges(optimizer)."
        )


def _keeps_params(optimizer: optax.GradientTransformation, params: PyTree) -> bool:
    """Returns whether `init` puts values of the parameters where no move reaches."""

    def outside_of_following(params: PyTree) -> list[jax.Array]:
        nodes = jax.tree.leaves(optimizer.init(params), is_leaf=_is_following)
        return [node for node in nodes if isinstance(node, jax.Array)]

    program = trace(outside_of_following, params)
    sources, _ = Sources()(program, [frozenset([0])] * len(program.in_avals))
    return any(sources)


def _is_following(node: object) -> bool:
    return isinstance(node, FollowingState)


def _undoes_in_trial(optimizer: optax.GradientTransformation, like: PyTree) -> bool:
    """Trains a model with at most two entries per axis, moves it, and takes a step."""

    def ones(leaf: jax.Array) -> np.ndarray:
        shape = [min(length, 2) for length in np.shape(leaf)]
        return np.ones(shape, jnp.result_type(leaf))

    @jax.jit
    def step(params: PyTree, state: optax.OptState) -> tuple[PyTree, optax.OptState]:
        updates, state = optimizer.update(jax.tree.map(ones, like), state, params)
        return optax.apply_updates(params, updates), state

    def entries(leaf: jax.Array) -> np.ndarray:
        return np.asarray(leaf).astype(np.complex128).ravel()

    with jax.set_mesh(None), jax.numpy_dtype_promotion("standard"):
        before = jax.tree.map(ones, like)
        state = jax.jit(optimizer.init)(before)
        for _ in range(TRIAL_STEPS):
            before, state = step(before, state)
        moved = jax.tree.map(lambda x: x + TRIAL_MOVE, before)
        after, _ = step(moved, state)
    leaves = zip(*map(jax.tree.leaves, (before, moved, after)), strict=True)
    return any(undoes(*map(entries, stages)) for stages in leaves)
