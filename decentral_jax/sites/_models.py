"""Loading, following, and keeping the models of a run, without joining it."""

import contextlib
import logging
import math
import os
import secrets
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import PyTree
from decentral_jax.sites import _settings
from decentral_jax.sites._arrays import _plain_model
from decentral_jax.sites._arrays._plain_model import Likes
from decentral_jax.sites._protocol import _kept
from decentral_jax.sites._protocol._transfers import Sections
from decentral_jax.sites._runtime import _leaves, _reader, _store, _tree
from decentral_jax.sites._runtime._address import folder_of
from decentral_jax.sites._runtime._reader import Reader, StoredModel, model_of

logger = logging.getLogger("decentral_jax.sites")


def load(
    store: str | os.PathLike | Any, *, like: PyTree, at: int | str | None = None
) -> PyTree:
    """Returns a model of a run, and writes nothing to the store.

    Args:
      store: The address of the run, as in `Site`.
      like: The tree that the sites pass to `Site`, or some of its leaves at the same
        paths. The result has its structure, dtypes, and shardings. Its leaves may be
        `jax.ShapeDtypeStruct`. If they span several processes, all must make this call.
      at: The name of a kept model, or a number of rounds. By default, the present model
        is loaded. `python -m decentral_jax.sites RUN` lists what the run has kept.

    Raises:
      ValueError: If there is no such run or model, or if `like` does not fit it.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with dj.sites.Site(jnp.zeros(2), folder) as site:
      ...         site.keep("start", site.params)
      ...         _ = site.finish(site.sync(site.params + 1.0))
      ...     print(dj.sites.load(folder, like=jnp.zeros(2)).round())
      ...     print(dj.sites.load(folder, like=jnp.zeros(2), at="start"))
      [1. 1.]
      [0. 0.]
    """
    at = checked_at(at)
    with contextlib.closing(_Visit(store, like)) as visit:
        visit.check_like()
        visit.choose(lambda reader: reader.model(at))
        return visit.tree()


def follow(
    store: str | os.PathLike | Any, *, like: PyTree, every: int = 1
) -> Iterator[tuple[int, PyTree]]:
    """Yields the step and the model of a run as it advances, for evaluation or serving.

    Each model is the present one, so a slow loop skips some. Nobody waits for this
    job. The iterator waits for the run to begin, and ends with the model of its
    `num_steps`. If the sites stop before that, it waits for new ones.

    Args:
      store: The address of the run, as in `Site`. A folder must exist.
      like: As in `load`.
      every: The least number of steps between two models, except before the last one.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with dj.sites.Site(jnp.zeros(2), folder, num_steps=1) as site:
      ...         _ = site.finish(site.sync(site.params + 1.0))
      ...     for step, params in dj.sites.follow(folder, like=jnp.zeros(2)):
      ...         print(step, params.round())
      1 [1. 1.]
    """
    return _follow(store, like, check_int("every", every, minimum=1))


def keep(
    store: str | os.PathLike | Any,
    name: str,
    params: PyTree,
    *,
    step: int,
    loss: float | None = None,
) -> None:
    """Does what `Site.keep` does, for a job that is not a site, and waits for the end.

    `step` is where a fork of this model continues, such as the one from `follow`.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     dj.sites.Site(jnp.zeros(2), folder).close()
      ...     dj.sites.keep(folder, "best", jnp.ones(2), step=10, loss=0.3)
      ...     dj.sites.keep(folder, "best", jnp.zeros(2), step=20, loss=0.4)
      ...     print(dj.sites.load(folder, like=jnp.zeros(2), at="best"))
      [1. 1.]
    """
    name, step = _kept.checked_name(name), check_int("step", step, minimum=0)
    loss, leaves = _kept.checked_loss(loss), _tree.named(params)
    with contextlib.closing(_Visit(store, params)) as visit:
        likes = visit.check_like()
        if likes != _tree.likes_of(leaves):
            raise ValueError(
                "params must have all leaves of the run, with their dtypes: pass the "
                "tree that the sites pass to Site."
            )
        trained = visit.ask(lambda reader: reader.settings["leaves"])
        model = to_keep(visit.hosts, leaves, trained)
        steps = _kept.write(
            secrets.token_hex(4), name, model, step, loss, _reader.RETRY
        )
        visit.ask(lambda reader: reader.run(steps))


def to_keep(hosts: _leaves.OneProcess, leaves: _tree.Named, trained: Likes) -> Sections:
    """Copies a model to the first process, unless it would replace one by NaN."""

    def gather(name: str) -> np.ndarray:
        leaf = hosts.gather(leaves[name])
        if name in trained:
            hosts.tell(lambda: _tree.check_finite(name, leaf))
        return leaf

    return _plain_model.write(_tree.likes_of(leaves), gather)


def manifest_of(store: str | os.PathLike | Any) -> _settings.Settings | None:
    """Returns the manifest of the run at an address; None if there is no run yet."""
    is_text = isinstance(store, str | os.PathLike)
    folder = folder_of(os.fspath(store)) if is_text else None
    if folder is not None and not folder.is_dir():
        return None
    with contextlib.closing(Reader(store)) as reader:
        return reader.settings if reader.has_run() else None


def checked_at(at: int | str | None) -> int | str | None:
    if isinstance(at, str):
        return _kept.checked_name(at)
    return None if at is None else check_int("at", at, minimum=0)


def _follow(store: Any, like: PyTree, every: int) -> Iterator[tuple[int, PyTree]]:
    with contextlib.closing(_Visit(store, like)) as visit:
        if not visit.ask(Reader.has_run):
            address = visit.ask(lambda reader: reader.address)
            logger.info("%s holds no run yet: waiting for one", address)
        while not visit.ask(Reader.has_run):
            time.sleep(_reader.POLL)
        visit.check_like()
        num_steps = visit.ask(lambda reader: reader.settings["num_steps"]) or math.inf
        follower: Any = None

        def present(reader: Reader) -> StoredModel:
            nonlocal follower
            reader.patience = _store.PATIENCE
            if follower:
                reader.catch_up(follower)
            else:
                follower = reader.follower()
            return model_of(follower, reader.settings)

        last_step, has_ended = -every, False
        while not has_ended:
            step = visit.choose(present)
            has_ended = step >= num_steps and visit.ask(lambda _: follower.is_settled)
            if has_ended or last_step + every <= step < num_steps:
                last_step = step
                yield step, visit.tree()
            else:
                time.sleep(_reader.POLL)


class _Visit:
    """Lets the first process read a run, and gives its models to all."""

    # Only in the first process.
    _reader: Reader
    _model: StoredModel

    def __init__(self, store: Any, like: PyTree):
        self.hosts = _leaves.hosts_of(like)
        self._structure = jax.tree.structure(like)
        leaves = _tree.named(like)
        self._likes = _tree.likes_of(leaves)
        self._shardings = {name: _leaves.sharding_of(x) for name, x in leaves.items()}

        def connect() -> None:
            self._reader = Reader(store)

        self.hosts.tell(connect)

    def close(self) -> None:
        if self.hosts.is_first:
            self._reader.close()

    def ask(self, question: Callable[[Reader], Any]) -> Any:
        """Returns the first process's answer, for which no collective has to wait."""
        return self.hosts.tell_without_devices(lambda: question(self._reader))

    def check_like(self) -> Likes:
        """Returns all leaves of the run, if it has those of the caller."""
        stored = self.ask(lambda reader: _settings.all_likes(reader.settings))
        if not self._likes:
            raise ValueError("like has no leaves: pass the tree that the sites train.")
        for name, like in self._likes.items():
            if name not in stored:
                raise ValueError(
                    f"the run has no leaf {name!r}, but such as {[*stored][:3]}: pass "
                    "the tree that the sites pass to Site."
                )
            shape = stored[name]["shape"]
            if shape != like["shape"] or not _settings.is_numeric(like["dtype"]):
                raise ValueError(
                    f"the run has an array of shape {shape} at {name!r}, got "
                    f"{like['dtype']} of shape {like['shape']}: pass the run's model."
                )
        return stored

    def choose(self, model: Callable[[Reader], StoredModel]) -> int:
        """Reads a model, and returns its step."""

        def read(reader: Reader) -> int:
            self._model = model(reader)
            return self._model.step

        return self.ask(read)

    def tree(self) -> PyTree:
        """Returns the chosen model, like the caller's."""

        def leaf(name: str) -> jax.Array:
            shape, dtype = (
                self._likes[name]["shape"],
                jnp.dtype(self._likes[name]["dtype"]),
            )
            array: np.ndarray = self.hosts.spread(
                lambda: self._model.leaf(name).astype(dtype, copy=False), shape, dtype
            )
            return _leaves.place(array, self._shardings[name])

        leaves = _tree.make_leaves(self._likes, leaf)
        return self._structure.unflatten([leaves[name] for name in self._likes])
