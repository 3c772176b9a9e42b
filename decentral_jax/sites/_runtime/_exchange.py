"""Moves a model between a site's devices and its background, with or without period."""

import abc
import copy
import functools
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Generic, TypeVar

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax.sites._arrays import _plain_model
from decentral_jax.sites._files import MAX_HEADER_BYTES, to_json
from decentral_jax.sites._protocol._pacing import Counter
from decentral_jax.sites._runtime import _leaves
from decentral_jax.sites._runtime._background import Background
from decentral_jax.sites._runtime._tree import (
    ModelTree,
    Named,
    check_finite,
    make_leaves,
)
from decentral_jax.sites._settings import Settings

BackgroundKind = TypeVar("BackgroundKind", bound=Background)
PacingKind = TypeVar("PacingKind", bound=Counter)
ActionKind = TypeVar("ActionKind")

# Seconds for which the first process waits before it tells the others to wait on.
WAIT = 1.0


class NoQuorumError(Exception):
    """A site that leaves has waited in vain for others."""


def wait_until(hosts: _leaves.OneProcess, condition: Callable[[float], bool]) -> None:
    """Waits in all processes, while the first one waits for some seconds at a time."""
    while not hosts.tell(lambda: condition(WAIT)):
        pass


class Exchange(abc.ABC, Generic[BackgroundKind, PacingKind, ActionKind]):
    """Carries out the actions of a pacing, in all processes of a site.

    `background` is that of the first process, and None in the others.

    Attributes:
      is_leaving: If set, a wait for a quorum ends with a `NoQuorumError`.
    """

    pacing: PacingKind

    def __init__(
        self,
        name: str,
        tree: ModelTree,
        hosts: _leaves.OneProcess,
        background: BackgroundKind,
    ):
        self._name = name
        self._tree = tree
        self._hosts = hosts
        self._background = background
        self._numbers = {name: k for k, name in enumerate(tree.trained)}
        self._weights: list[Any] = []  # one per step, until they have been read
        self._metrics: Mapping[str, Any] = {}
        self.is_leaving = False

    @abc.abstractmethod
    def prepare(self, settings: Settings, overlap: bool, step: int) -> None:
        """Creates the pacing, and the background's arrays."""

    @abc.abstractmethod
    def after_step(self, largest_leaf: Any) -> Iterator[ActionKind]:
        """Passes the news to the pacing, and returns its actions."""

    @abc.abstractmethod
    def act(self, action: ActionKind, leaves: Named) -> Named:
        """Carries out an action, and returns the site's own leaves after it."""

    @abc.abstractmethod
    def brings_model(self, action: ActionKind) -> bool:
        """Returns whether, after an action, a new common model is there to be read."""

    @abc.abstractmethod
    def wait_for_model(self) -> None:
        """Waits for the background's task, and notes where the run is."""

    def join(self, settings: Settings, leaves: Named) -> None:
        """Joins the run, or begins it with these leaves."""
        names = list(self._numbers)

        def set_leaf(number: int, leaf: np.ndarray) -> None:
            if not self._background.stored:  # or else only its shape matters
                check_finite(names[number], leaf)
            self._background.model.set_leaf(number, leaf)

        self._give(leaves, set_leaf)
        untrained = self._gather_untrained(leaves)
        content = _plain_model.to_bytes(untrained) if untrained else None
        self._hosts.tell(lambda: self._background.join(settings, content))
        self.wait_for_model()

    def note_step(self, weight: Any, metrics: Mapping[str, Any] | None) -> None:
        """Counts a step, unless its numbers are wrong."""
        if np.ndim(weight):
            raise ValueError(
                f"weight must be one number, got shape {np.shape(weight)}: pass "
                "its sum."
            )
        if metrics and any(map(np.ndim, metrics.values())):
            raise ValueError("metrics must be single numbers: pass their means.")
        if not isinstance(weight, jax.Array):
            _check_weights([weight])
        # Reading a number now would wait for the device. Keep copies, because the next
        # step may donate or overwrite the originals.
        self._weights.append(copy.copy(weight))
        if metrics:
            self._metrics = {name: copy.copy(x) for name, x in metrics.items()}
        self.pacing.note_step()

    def forget_steps(self) -> None:
        """Lets the site continue from the common model, without its unsent steps."""
        self._weights = []
        self.pacing.forget_steps()

    def common_leaf(self, name: str) -> np.ndarray:
        """Returns a trained leaf of the common model, in the first process."""
        return self._background.model.leaf(self._numbers[name])

    def common(self) -> Named:
        """Returns a copy of the whole common model."""
        self._wait()
        return self._common_trained() | self.common_untrained()

    def common_untrained(self) -> Named:
        """Returns a copy of its untrained leaves, without waiting for an exchange."""
        likes = self._tree.untrained
        if not likes:
            return {}
        size = sum(map(_plain_model.nbytes, likes.values()))
        content = self._hosts.spread(
            lambda: np.frombuffer(self._background.member.untrained or b"", np.uint8),
            size,
            np.uint8,
        )
        arrays = _plain_model.from_bytes(likes, content.tobytes())
        return {name: self._place(name, x) for name, x in arrays.items()}

    def _common_trained(self) -> Named:
        def leaf(name: str) -> jax.Array:
            like = self._tree.trained[name]
            array = self._hosts.spread(
                lambda: self.common_leaf(name),
                like["shape"],
                jnp.dtype(like["dtype"]),
            )
            return self._place(name, array)

        return make_leaves(self._tree.trained, leaf)

    def _place(self, name: str, array: np.ndarray) -> jax.Array:
        return _leaves.place(array, self._tree.shardings[name])

    def _wait(self) -> None:
        while not self._hosts.tell(lambda: self._background.is_done(WAIT)):
            self._check_quorum()

    def _check_quorum(self) -> None:
        if self.is_leaving and self._hosts.tell(
            lambda: self._background.member.lacks_quorum
        ):
            raise NoQuorumError

    def _give(self, leaves: Named, take: Callable[[int, np.ndarray], None]) -> None:
        """Passes one trained leaf at a time, with its number, to the first process."""
        for name, number in self._numbers.items():
            leaf = self._hosts.gather(leaves[name])
            self._hosts.tell(functools.partial(take, number, leaf))

    def _gather_untrained(self, leaves: Named) -> dict[str, np.ndarray]:
        return {name: self._hosts.gather(leaves[name]) for name in self._tree.untrained}

    def _give_untrained(self, leaves: Named) -> None:
        """Passes the untrained leaves to the first process, for the next change."""
        arrays = self._gather_untrained(leaves)
        if not (arrays and self._hosts.is_first):
            return
        member = self._background.member
        common = _plain_model.from_bytes(self._tree.untrained, member.untrained or b"")
        # Some state begins as infinite, such as a running minimum.
        spoiled = [
            name
            for name, x in arrays.items()
            if (np.isnan(x) | np.isinf(x) & np.isfinite(common[name])).any()
        ]
        content = None if spoiled else _plain_model.to_bytes(arrays)
        member.own_untrained = content
        if not spoiled:
            self._background.troubles.clear("untrained_not_finite")
        else:
            self._background.troubles.note(
                "untrained_not_finite",
                time.monotonic(),
                "this site does not share its untrained leaves, because %r is not "
                "finite: if that stays so, take them from site.params",
                spoiled[0],
            )

    def _fetch_numbers(self) -> None:
        """Reads weights and metrics from the devices, and raises once if one is bad."""
        weights, metrics = jax.device_get(self._weights), self._metrics
        self._weights = [float(x) if _is_weight(x) else 0.0 for x in weights]
        self._metrics = {}
        self._hosts.tell(lambda: _check_weights(weights))
        self._metrics = self._hosts.tell(lambda: _numbers(jax.device_get(metrics)))

    def _begin_change(self) -> None:
        self._weights = []
        self._metrics = {}


def _is_weight(weight: Any) -> bool:
    return 0 <= float(weight) < math.inf


def _check_weights(weights: list[Any]) -> None:
    if invalid := [x for x in weights if not _is_weight(x)]:
        raise ValueError(
            f"weight must be finite and at least 0, got {invalid[0]} in this round: "
            "pass, for example, the number of tokens."
        )


def _numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    numbers = {str(k): float(v) for k, v in metrics.items()}
    if len(to_json(numbers)) > MAX_HEADER_BYTES // 2:
        raise ValueError(f"metrics has {len(numbers):,} entries: pass fewer.")
    return numbers
