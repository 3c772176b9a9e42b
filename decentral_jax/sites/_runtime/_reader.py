"""Reads the models of a run without joining it."""

import concurrent.futures
import contextlib
import functools
import math
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from decentral_jax._core.redaction import redacted_address
from decentral_jax.sites import _files as files
from decentral_jax.sites import _settings
from decentral_jax.sites._arrays import _plain_model
from decentral_jax.sites._arrays._scratch import Scratch
from decentral_jax.sites._protocol import _history, _kept
from decentral_jax.sites._protocol._log import Follower
from decentral_jax.sites._protocol._manifest import (
    RESTORE,
    parse_manifest,
    read_manifest,
)
from decentral_jax.sites._protocol._requests import Exists, Result, Steps
from decentral_jax.sites._runtime._store import FIRST_PATIENCE, Driver, open_store
from decentral_jax.sites._settings import Settings

POLL = 1.0  # seconds between two looks for a new round
RETRY = 0.2  # and for a file that should be there

# The names of the models that the sites of this process are about to keep.
UPLOADS = weakref.WeakKeyDictionary[concurrent.futures.Future, str]()


class StoredModel(NamedTuple):
    """A model of a run."""

    step: int
    leaf: Callable[[str], np.ndarray]  # returns a copy, by its name
    rounds: int | None = None  # that it includes; unknown for a kept model


def model_of(follower: Follower, settings: Settings) -> StoredModel:
    """Returns a view of a follower's model, which holds until it follows further."""
    numbers = {name: k for k, name in enumerate(settings["leaves"])}
    likes = settings.get("untrained") or {}
    untrained = _plain_model.from_bytes(likes, follower.untrained or b"")
    model: Any = follower.model

    def leaf(name: str) -> np.ndarray:
        return model.leaf(numbers[name]) if name in numbers else untrained[name].copy()

    return StoredModel(follower.position.step, leaf, follower.position.round)


class Reader:
    """The run at an address, until `close`.

    Attributes:
      address: For messages.
      patience: Seconds for which to retry if the store fails.
      manifest: Its content, once `has_run` has found it.
    """

    def __init__(
        self, store: Any, patience: float = FIRST_PATIENCE, *, create: bool = False
    ):
        self.address = redacted_address(store)
        self._driver = Driver(open_store(store, create=create))
        self.patience = patience
        self.manifest = b""

    def close(self) -> None:
        self._driver.close()

    def run(self, steps: Steps[Result]) -> Result:
        """Runs a part of the protocol to its end."""
        return self._driver.start(steps, self.patience).result()

    def has_run(self) -> bool:
        def get() -> Steps[bytes | None]:
            has_copy = yield Exists(files.MANIFEST_COPY)
            content = yield from read_manifest()
            if has_copy and content is None:
                raise ValueError(f"the run has lost its {files.MANIFEST}: {RESTORE}")
            return content

        if (content := self.run(get())) is not None:
            self.manifest = content
        return content is not None

    @functools.cached_property
    def settings(self) -> Settings:
        """The checked manifest. Raises a `ValueError` if there is none."""
        if not self.has_run():
            raise ValueError(f"{self.address} holds no run: pass the address of one.")
        return _settings.checked(parse_manifest(self.manifest))

    def follower(self, until: float = math.inf) -> Follower:
        """Returns the present model, or that after a number of rounds."""
        model = _settings.new_model(self.settings)
        follower = Follower(self.manifest, model, RETRY, until)
        goal = min(until, self.run(_history.count_rounds()))
        self.run(follower.start(model.new_sections(), goal))
        return follower

    def catch_up(self, follower: Follower) -> None:
        """Applies the rounds that have ended so far."""

        def steps() -> Steps[None]:
            if (yield Exists(files.record_key(number := follower.position.round))):
                yield from follower.catch_up((yield from _history.count_rounds(number)))

        self.run(steps())

    def model(self, at: int | str | None) -> StoredModel:
        """Returns the present model, that after some rounds, or a kept one."""
        settings = self.settings
        if at is None:
            return model_of(self.follower(), settings)
        if isinstance(at, str):
            # Unlike `copy`, `keyrefs` is safe while the thread of a site adds one.
            uploads = [
                x for ref in UPLOADS.keyrefs() if (x := ref()) and UPLOADS[x] == at
            ]
            for upload in uploads:
                with contextlib.suppress(concurrent.futures.CancelledError):
                    upload.exception()  # its site reports that
            sections = Scratch()
            if version := self.run(_kept.read(at, sections, RETRY)):
                likes = _settings.all_likes(settings)
                leaf = _plain_model.reader(likes, sections)
                return StoredModel(version.step, leaf)
        elif any(at in span for span in self.run(_history.kept_rounds())):
            follower = self.follower(until=at)
            if follower.position.round == at:
                return model_of(follower, settings)
        kind = "model" if isinstance(at, str) else "round"
        raise ValueError(
            f"the run has not kept the {kind} {at!r}: choose from "
            f"{self.run(_history.describe_kept(settings))}."
        )
