"""Begins a new run from a model of another one."""

import collections
import contextlib
import os
import secrets
from collections.abc import Collection, Mapping
from types import EllipsisType
from typing import Any, get_args

import jax

from decentral_jax._core.checks import check_bool, check_choice, check_int
from decentral_jax._core.numbers import PyTree
from decentral_jax.sites import _files as files
from decentral_jax.sites import _settings
from decentral_jax.sites._arrays import _plain_model
from decentral_jax.sites._models import checked_at
from decentral_jax.sites._protocol import _data_position
from decentral_jax.sites._protocol._manifest import begin_run
from decentral_jax.sites._protocol._probe import check_store
from decentral_jax.sites._runtime import _leaves, _reader, _tree
from decentral_jax.sites._runtime._must_match import fingerprints
from decentral_jax.sites._runtime._reader import Reader, StoredModel
from decentral_jax.sites._settings import Outer, Settings


def fork(
    source: str | os.PathLike | Any,
    target: str | os.PathLike | Any,
    *,
    at: int | str | None = None,
    step: int | None = None,
    num_steps: int | EllipsisType | None = ...,
    period: int | EllipsisType | None = ...,
    outer: Outer | EllipsisType = ...,
    must_match: Mapping[str, Any] | EllipsisType | None = ...,
    params: PyTree = None,
    continue_data: bool = False,
) -> int:
    """Begins a new run from a model of another one, which stays untouched.

    Use it to go back, to train longer, or to change a setting. Then start sites on
    `target`, with the new run's settings. The outer momentum begins at zero. Repeating
    a call changes nothing, so each site's program may make it.

    Args:
      source: The address of a run, as in `Site`. It may still be running.
      target: An empty folder or prefix.
      at: The name of a kept model, or a number of rounds; see `load`.
      step: Where `Site.step` starts in the new run. The default is the model's step.
      num_steps: As in `Site`. If you leave it out, that of `source` holds.
      period: Likewise. None lets the sites of the new run pace themselves.
      outer: Likewise. With a `period`, "adaptive" replaces the flat rule.
      must_match: Likewise.
      params: A model with which to begin in place of the source's, such as that one
        with a larger vocabulary. It may have other leaves and shapes; those that are
        `untrained` in `source` stay so. If several jobs pass different values, those
        of the first one count.
      continue_data: Whether `Site.batches` goes on with the examples that the model
        lacks. Its `epochs` then include those of `source`. By default, the passes begin
        anew, and the data may be other.

    Returns:
      The step at which the new run has begun.

    Raises:
      ValueError: If `source` has no such model, if no steps would be left, or if
        `target` holds another run.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     old, new = f"{folder}/old", f"{folder}/new"
      ...     with dj.sites.Site(jnp.zeros(2), old, num_steps=1) as site:
      ...         _ = site.finish(site.sync(site.params + 1.0))
      ...     _ = dj.sites.fork(old, new, num_steps=100)
      ...     with dj.sites.Site(jnp.zeros(2), new, num_steps=100) as site:
      ...         print(site.step, site.params.round())
      1 [1. 1.]
    """
    at = checked_at(at)
    continue_data = check_bool("continue_data", continue_data)
    step = None if step is None else check_int("step", step, minimum=0)
    changes: Settings = {}
    for name, count in {"num_steps": num_steps, "period": period}.items():
        if count is not ...:
            changes[name] = None if count is None else check_int(name, count, minimum=1)
    if outer is not ...:
        check_choice("outer", outer, get_args(Outer))
        changes["outer"] = outer
    if must_match is not ...:
        changes["must_match"] = fingerprints(must_match)
    if _leaves.spans_processes(params):
        raise ValueError(
            "params is on several processes, and one makes a fork: gather it with "
            "jax.experimental.multihost_utils.process_allgather."
        )
    leaves = None if params is None else _tree.named(params)
    with contextlib.closing(Reader(source)) as old:
        absent: Settings = {"untrained": None, "must_match": None}
        chosen = absent | old.settings | changes
        if outer is ...:
            chosen["outer"] = _settings.default_outer(chosen["period"], old.settings)
        if leaves is not None:
            chosen |= _likes(leaves, chosen["untrained"] or {})
        names = "leaves", "untrained", "period", "num_steps", "outer", "must_match"
        arguments = {name: chosen[name] for name in names}
        origin = {"manifest": files.digest_of(old.manifest), "at": at, "step": step}
        origin |= {} if leaves is None else {"is_edited": True}
        with contextlib.closing(Reader(target, create=True)) as new:
            if not new.has_run():
                settings = _settings.new_settings(
                    **arguments,
                    stored={},
                    request_bytes=_settings.request_bytes_of(old.settings),
                )
                model = old.model(at)
                if leaves is not None:
                    model = model._replace(leaf=lambda x: jax.device_get(leaves[x]))
                data = {"data": _position(old, model)} if continue_data else {}
                _begin(new, settings, origin | data, model)
            wanted = _settings.new_settings(**arguments, stored=new.settings)
            found = new.settings.get("origin", {})
    is_same = all(new.settings.get(name) == x for name, x in wanted.items())
    is_same &= found.get("is_edited") == origin.get("is_edited")
    is_same &= ("data" in found) == continue_data
    if not (is_same and origin.items() <= found.items()):
        raise ValueError(
            f"{new.address} holds another run already: pass an empty folder or prefix."
        )
    return found["first_step"]


def _position(old: Reader, model: StoredModel) -> dict[str, Any]:
    rounds = model.rounds
    if rounds is None:
        rounds = old.run(_data_position.rounds_before(model.step))
    return old.run(_data_position.position_after(old.manifest, rounds))


def _likes(leaves: _tree.Named, untrained: Collection[str]) -> Settings:
    """Returns the checked fields of a manifest that describe a model."""
    # Unlike a dictionary, this keeps the order of the user's tree.
    ordered = collections.OrderedDict(leaves)
    marks = collections.OrderedDict((name, name in untrained) for name in leaves)
    tree = _tree.ModelTree(ordered, marks)
    return {"leaves": tree.trained, "untrained": tree.untrained}


def _begin(
    new: Reader, settings: Settings, origin: dict[str, Any], source: StoredModel
) -> None:
    """Offers a first model and a manifest. Another job may have been faster."""
    step = source.step if origin["step"] is None else origin["step"]
    if (last := settings["num_steps"]) is not None and step >= last:
        raise ValueError(
            f"the new run would begin at step {step}, and end at {last}: pass a larger "
            "num_steps, which counts from the start of the old run, or a lower step."
        )
    model, name = _settings.new_model(settings), f"fork-{secrets.token_hex(4)}"
    for number, path in enumerate(settings["leaves"]):
        leaf = source.leaf(path)
        _tree.check_finite(path, leaf)
        model.set_leaf(number, leaf)
    untrained = {path: source.leaf(path) for path in settings["untrained"] or ()}
    new.run(check_store(name))
    new.run(
        begin_run(
            name,
            settings | {"origin": origin | {"first_step": step}},
            model.dump(momentum=False),
            _reader.RETRY,
            _plain_model.to_bytes(untrained) if untrained else None,
        )
    )
