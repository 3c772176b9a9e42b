"""Finds where the arrays of a stored state belong in a state of another structure.

Flax and Orbax store no classes, and `nnx.state` drops them. So a state is known here by
the names of its fields, and an array by the keys that lead to it.
"""

import collections
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax.numpy as jnp

logger = logging.getLogger(__package__)

Keys = tuple[str, ...]

# The fields by which states are known.
AVERAGING = {"count", "start", "outer"}
ADAPTIVE_MOMENTUM = {"count", "momentum", "inner"}
STREAMING = {"count", "common", "momentum", "measured"}
RESIDUAL = {"count", "residual"}
SUMMED_STEPS = {"steps", "inner"}
FOR_WORKERS = {"count", "smoothed", "own_squares", "smoothed_squares"}
WORKER_ADAM = {"count", "mu", "nu", "smoothed"}
PUBLISHED_DETAG = {"count", "total", "previous", "tracker"}
DETAG = {"count", "correction", "recent_sizes"}
# For the second moments of Adam, Adafactor, Adan, and their relatives, the count of
# steps that says how far the moment is to be trusted.
COUNTS_OF_MOMENTS = {"nu": "count", "v_row": "count", "n": "t"}


class Conversion:
    """The way from a stored state to that of the program; empty if they are alike.

    Attributes:
      fresh: The program's arrays that begin at zero.
      widened: The program's arrays that were stored in half precision.
    """

    def __init__(self, stored: Mapping[Keys, str], own: Mapping[Keys, str]):
        """Takes the names of the dtypes of both states' arrays.

        Raises:
          ValueError: If the stored state needs another argument of its algorithm.
        """
        self.fresh: set[Keys] = set()
        self.widened: set[Keys] = set()
        self._stored = dict(stored)  # after the moves so far
        self._own = own
        self._stored_fields = _fields_by_node(stored)
        self._own_fields = _fields_by_node(own)
        self._moves: list[tuple[Keys, Keys | None]] = []
        self._summed_steps: list[tuple[Keys, Keys]] = []
        self._with_small_moments: list[Keys] = []  # optimizers of the adaptive rule
        self._losses: set[str] = set()  # trained arrays without a place, in words
        # A state comes before those in it, which are in their places by then.
        for node in list(self._own_fields):
            self._into_default_detag(node)
            self._from_adaptive_rule(node)
            self._from_adaptive_streaming(node)
            self._into_for_workers(node)
            self._widen_worker_adam(node)
            self._restart_bias_correction(node)
        self._change_wire_dtype()

    @property
    def is_empty(self) -> bool:
        return not (self._moves or self.widened)

    def report_losses(self) -> None:
        """Says what the run loses by the conversion."""
        for loss in sorted(self._losses):
            logger.warning(
                "the stored state has the adaptive rule of dj.send_less, and continues "
                'with the present one, without its %s. See "States of earlier rules" '
                "in docs/versioning.md",
                loss,
            )

    def place(self, keys: Keys) -> Keys | None:
        """Returns where a stored array or subtree goes; None if it is dropped."""
        for old, new in self._moves:
            if _is_in(keys, old):
                if new is None:
                    return None
                keys = new + keys[len(old) :]
        return keys

    def finished(self, places: Sequence[Keys], leaves: Sequence[Any]) -> list[Any]:
        """Returns the leaves of the program's state, given the arrays in its places."""
        arrays = dict(zip(places, leaves, strict=True))
        changed = {keys: arrays[keys].astype("float32") for keys in self.widened}
        for summed, steps in self._summed_steps:
            # So far, the first of these holds the number of exchanges.
            changed[summed] = _steps_since_exchange(arrays[steps], arrays[summed])
        return [changed.get(keys, x) for keys, x in zip(places, leaves, strict=True)]

    def _into_default_detag(self, node: Keys) -> None:
        """Drops the bound of rounding errors, which no longer outlive a refresh."""
        if self._own_fields[node] - {"inner"} != DETAG:
            return
        if self._was(node, {"correction", "peak"}):
            self._move((*node, "peak"), None)
        if self._was(node, PUBLISHED_DETAG):
            raise ValueError(
                "the stored state is that of the paper's Algorithm 2, which is no "
                "longer the default of dj.detag: pass as_published=True to dj.detag to "
                "continue this run."
            )

    def _from_adaptive_rule(self, chain: Keys) -> None:
        """Converts a stored state of `dj.send_less` that has the adaptive rule.

        Its chain holds a correction if the data differ, an empty state, the optimizer,
        and an averaging with `dj.adaptive_momentum`.
        """
        last = 2 if "2" in self._own_fields[chain] else 1
        optimizer, averaging, beyond = ((*chain, str(last + i)) for i in (-1, 0, 1))
        if not (
            self._is(averaging, AVERAGING)
            and self._was((*beyond, "outer", "0", "0"), ADAPTIVE_MOMENTUM)
            and optimizer not in self._stored_fields
            and beyond not in self._own_fields
        ):
            return
        self._move(optimizer, None)
        self._move(averaging, optimizer)
        self._move(beyond, averaging)
        self._with_small_moments.append(optimizer)

        exchange = (*averaging, "outer", "0", "0")
        if self._is(exchange, ADAPTIVE_MOMENTUM):  # The program has the rule's parts.
            return
        correction = (*chain, "0")
        if last == 2 and self._is(correction, SUMMED_STEPS):
            self._move(correction, (*correction, "inner"))
            self._move((*exchange, "count"), (*correction, "steps"))
            [summed] = self._own_arrays((*correction, "steps"))
            [steps] = self._own_arrays((*averaging, "count"))
            self._summed_steps.append((summed, steps))
        self._move((*exchange, "inner"), beyond)
        self._move(exchange, None)
        self._losses.add("outer momentum")
        self._move(beyond, exchange)

    def _from_adaptive_streaming(self, chain: Keys) -> None:
        """Converts that rule with `streaming=True`. The flat rule has no residual."""
        last = 2 if "2" in self._own_fields[chain] else 1
        streaming = (*chain, str(last))
        if (
            self._was(streaming, STREAMING | {"residual"})
            and self._is(streaming, STREAMING)
            and not self._is(streaming, {"residual"})
        ):
            self._move((*streaming, "residual"), None)
            self._losses.add("residual of the compression")
            self._restart((*streaming, "measured", "residual"))
            self._with_small_moments.append((*chain, str(last - 1)))

    def _restart_bias_correction(self, node: Keys) -> None:
        """Lets the second moments that the adaptive rule has left count for little.

        That rule divided gradients by up to the number of workers. With moments of
        those, steps would be too long for hundreds of steps. The bias correction of the
        first steps enlarges the moments, and fades as new gradients replace them.
        """
        if not any(_is_in(node, optimizer) for optimizer in self._with_small_moments):
            return
        for moment, count in COUNTS_OF_MOMENTS.items():
            if self._is(node, {moment, count}) and self._was(node, {moment, count}):
                dtypes = [self._own[keys] for keys in self._own_arrays((*node, count))]
                if dtypes == ["int32"]:  # Otherwise, parameters have these names.
                    self._restart((*node, count))

    def _into_for_workers(self, node: Keys) -> None:
        """Puts an optimizer into a `dj.for_workers` that the stored state lacks."""
        if self._is(node, FOR_WORKERS) and not self._was(node, FOR_WORKERS):
            self._move(node, (*node, "inner_state"))
            for field in FOR_WORKERS | {"waiting"}:
                self.fresh.update(self._own_arrays((*node, field)))

    def _widen_worker_adam(self, node: Keys) -> None:
        """Widens moments of `dj.worker_adamw` that are stored in half precision."""
        if self._is(node, WORKER_ADAM):
            self.widened.update(
                keys
                for keys in self._own_arrays(node)
                if self._own[keys] == "float32"
                and self._stored.get(keys) in ("bfloat16", "float16")
            )

    def _change_wire_dtype(self) -> None:
        """Begins or drops the residual of a mean, which exact messages do not have."""
        for node in self._stored_fields.keys() ^ self._own_fields.keys():
            if RESIDUAL in (self._stored_fields.get(node), self._own_fields.get(node)):
                self._restart(node)

    def _is(self, node: Keys, fields: set[str]) -> bool:
        return fields <= self._own_fields.get(node, set())

    def _was(self, node: Keys, fields: set[str]) -> bool:
        return fields <= self._stored_fields.get(node, set())

    def _own_arrays(self, node: Keys) -> list[Keys]:
        return _arrays_in(self._own, node)

    def _restart(self, node: Keys) -> None:
        self._move(node, None)
        self.fresh.update(self._own_arrays(node))

    def _move(self, old: Keys, new: Keys | None) -> None:
        """Moves a stored subtree, or drops it."""
        self._moves.append((old, new))
        taken = {keys: self._stored.pop(keys) for keys in _arrays_in(self._stored, old)}
        if new is not None:
            self._stored |= {new + keys[len(old) :]: x for keys, x in taken.items()}
        self._stored_fields = _fields_by_node(self._stored)


def _fields_by_node(arrays: Iterable[Keys]) -> dict[Keys, set[str]]:
    """Returns the fields with arrays of each node; parents come before children."""
    fields = collections.defaultdict(set)
    for keys in arrays:
        for length, key in enumerate(keys):
            fields[keys[:length]].add(key)
    return dict(fields)


def _is_in(keys: Keys, node: Keys) -> bool:
    return keys[: len(node)] == node


def _arrays_in(arrays: Iterable[Keys], node: Keys) -> list[Keys]:
    return [keys for keys in arrays if _is_in(keys, node)]


def _steps_since_exchange(steps: Any, exchanges: Any) -> Any:
    """Returns how many gradients a correction has summed, from the counts of a run.

    Early in a run, several periods fit the counts. The shortest gives the most
    gradients, and so a correction that is too small, which the next one makes up for.
    """
    shortest_period = steps // (exchanges + 1) + 1
    return jnp.maximum(steps - exchanges * shortest_period, 0)
