"""Moves the whole model between a site's devices and its background, once a period."""

import math
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from decentral_jax.sites._files import Change
from decentral_jax.sites._periodic._background import PeriodicBackground
from decentral_jax.sites._periodic._model import CommonModel
from decentral_jax.sites._periodic._own_change import KEPT, OwnChange
from decentral_jax.sites._periodic._pacing import Pacing
from decentral_jax.sites._protocol._pacing import Action
from decentral_jax.sites._runtime import _leaves
from decentral_jax.sites._runtime._exchange import Exchange
from decentral_jax.sites._runtime._tree import Named, make_leaves


class Period(Exchange[PeriodicBackground, Pacing, Action]):
    """Carries out the actions of `Pacing`, with a `PeriodicBackground`."""

    def prepare(self, settings: dict[str, Any], overlap: bool, step: int) -> None:
        self.pacing = Pacing(settings["period"], overlap, step, settings["num_steps"])

        def make_arrays() -> None:
            model = CommonModel(settings)
            self._background.use_arrays(
                model, OwnChange(model, list(settings["leaves"]))
            )

        self._hosts.tell(make_arrays)

    def after_step(self, largest_leaf: Any) -> Iterator[Action]:
        news = self._hosts.tell_without_devices(lambda: self._background.news())
        return self.pacing.after_step(*news)

    def act(self, action: Action, leaves: Named) -> Named:
        match action:
            case Action.CHECK:
                self._fetch_numbers()
            case Action.SEND:
                self._send(leaves)
            case Action.SEND_EMPTY:
                self._send(self.common())
            case Action.WAIT:
                self.wait_for_model()
            case Action.RECEIVE:
                return leaves | self._receive(leaves)
            case Action.DISCARD:
                self._begin_change()
                return {}  # which frees the memory of a model
            case Action.AGREE:
                self._hosts.tell(lambda: self._background.finish())
        return leaves

    def brings_model(self, action: Action) -> bool:
        return action is Action.RECEIVE

    def wait_for_model(self) -> None:
        self._wait()
        self.pacing.note_result(*self._hosts.tell(lambda: self._background.result()))

    def _send(self, leaves: Named) -> None:
        """Starts an exchange, after `_fetch_numbers`."""
        counts = self.pacing.step, self.pacing.unsent, sum(self._weights, 0.0)
        change = Change(self._name, "", *counts, 0.0, dict(self._metrics))
        self._give(leaves, lambda *leaf: self._background.own.set_leaf(*leaf))
        self._give_untrained(leaves)
        self._hosts.tell(lambda: self._background.exchange(change))
        self._begin_change()

    def _receive(self, leaves: Named) -> Named:
        """Returns the result of the exchange, with a share of the steps since then."""
        self.wait_for_model()
        if not self.pacing.unsent:
            self._begin_change()
            return self._common_trained()

        def corrected(name: str) -> jax.Array:
            correction = self._hosts.spread(
                lambda: self._background.own.correction(self._numbers[name]),
                math.prod(self._tree.trained[name]["shape"]),
                np.float32,
            )
            return _leaves.add(KEPT, leaves[name], correction)

        return make_leaves(self._tree.trained, corrected)
