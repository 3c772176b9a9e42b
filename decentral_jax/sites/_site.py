"""One job's part in a run: it counts steps, and exchanges between them."""

import concurrent.futures
import contextlib
import logging
import math
import os
import re
import secrets
import socket
import time
from collections.abc import Iterator, Mapping
from typing import Any, Literal, Self, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from decentral_jax._core.checks import check_choice, check_int, check_interval
from decentral_jax._core.numbers import PyTree
from decentral_jax.algorithms._send_less import CODEC
from decentral_jax.sites import _store
from decentral_jax.sites._files import MAX_HEADER_BYTES, Change, Record, to_json
from decentral_jax.sites._member import (
    Member,
    Timing,
    agree_on_manifest,
    check_store,
    save_snapshot,
)
from decentral_jax.sites._model import CommonModel

logger = logging.getLogger(__package__)

Outer = Literal["adaptive", "average"]

# A snapshot has the bytes of 30 changes, and a newcomer replays all rounds since then.
SNAPSHOT_ROUNDS = 20
DTYPES = "float32", "bfloat16", "float16"


class Site:
    """A job that trains one model with other jobs, through a bucket or a folder.

    Each site takes up to `period` steps alone, uploads its change with two bits per
    entry, and continues from the common model. Sites may start, leave, and die at any
    time, also all at once: the store holds the run. The first site's parameters become
    the run's first model.

    Args:
      params: Pytree of float32, bfloat16, or float16 arrays, with any sharding on the
        devices of this process. Of an nnx model, pass `nnx.state(model, nnx.Param)`, or
        the state of its adapters. All sites need the same paths, shapes, and dtypes.
      store: URL such as "s3://bucket/run", "gs://bucket/run", or "az://container/run";
        a folder; or a store of obstore, for other options than the environment's.
      period: Most steps between two exchanges; the same at all sites.
      num_steps: Number of steps of the run, toward which the outer momentum fades out;
        the same at all sites. None means that it does not fade.
      outer: "adaptive" is the outer step of `dj.send_less`, for optimizers such as Adam
        and Muon. "average" is plain averaging, for SGD. The same at all sites.
      quorum: Number of sites whose changes a round needs. As soon as so many have ended
        their steps, the others end theirs, too. With fewer sites, the run waits.
      grace: Seconds for which a round then waits for the other sites of the last one.
        They need one step and one upload.
      poll: Seconds between two questions to the store.
      name: Letters, digits, "-", and "_" by which the log calls this site; by default,
        the name of the machine. Each start appends other random digits to it.

    Attributes:
      name: This name, with its digits.
      seed: A number below 2**31 for this site's random numbers, such as its batches.
        It differs from site to site, and from start to start.

    Raises:
      TypeError, ValueError: If an argument is invalid, or differs from the run's.
      OSError: If the store refuses a request, or fails for an hour; at the start, for
        30 seconds.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with dj.sites.Site(jnp.zeros(2), folder, period=5) as site:
      ...         params = site.params
      ...         while site.step < 10:
      ...             params = site.sync(params + 1.0)
      ...         site.finish(params)
      Array([10., 10.], dtype=float32)
    """

    def __init__(
        self,
        params: PyTree,
        store: str | os.PathLike | Any,
        *,
        period: int,
        num_steps: int | None = None,
        outer: Outer = "adaptive",
        quorum: int = 1,
        grace: float = 60.0,
        poll: float = 1.0,
        name: str | None = None,
    ):
        self._period = check_int("period", period, minimum=1)
        if num_steps is not None:
            num_steps = check_int("num_steps", num_steps, minimum=1)
        check_choice("outer", outer, get_args(Outer))
        self._timing = Timing(
            check_int("quorum", quorum, minimum=1),
            float(check_interval("grace", grace, 0.0, math.inf, closed="left")),
            float(check_interval("poll", poll, 0.0, math.inf, closed="neither")),
        )
        self.seed = secrets.randbits(31)
        self.name = f"{_checked_name(name)}-{self.seed:08x}"
        self._structure = jax.tree.structure(params)
        self._leaves = _describe(params)
        self._shardings = _shardings(params)
        settings = {
            "period": self._period,
            "num_steps": num_steps,
            "outer": outer,
            "codec": {"bits": CODEC.bits, "block": CODEC.block},
            "leaves": self._leaves,
            # The order of the leaves in the files.
            "order": dict(zip(self._leaves, range(len(self._leaves)), strict=True)),
        }
        self._model = CommonModel(settings)
        self._store = _store.open_store(store, create=True)
        _store.run(check_store(self.name), self._store, _store.FIRST_PATIENCE)
        manifest = self._run(
            agree_on_manifest(
                settings,
                lambda: self._model.first(_host_leaves(params)),
                self._timing.poll,
            )
        )
        self._member = Member(self.name, manifest, self._model, self._timing)
        self._run(self._member.join())
        self._residuals: list[np.ndarray] | None = None
        self._writer = concurrent.futures.ThreadPoolExecutor(1, "snapshots")
        self._saving: concurrent.futures.Future | None = None
        self._is_open = True
        self._begin_round()

    @property
    def params(self) -> PyTree:
        """The common model of the last exchange, placed like this site's parameters."""
        leaves = zip(
            self._model.params, self._leaves.values(), self._shardings, strict=True
        )
        # The copy lets a step donate the result.
        arrays = [
            jax.device_put(
                flat.reshape(x["shape"]).astype(jnp.dtype(x["dtype"])), sharding
            )
            for flat, x, sharding in leaves
        ]
        return self._structure.unflatten(arrays)

    @property
    def step(self) -> int:
        """The run's steps up to the last exchange, plus this site's steps since then.

        A round counts as many steps as its fastest site has taken, so this number may
        jump. Compute learning rates from it, and not from the optimizer's own count.
        """
        return self._member.position.step + self._steps

    @property
    def round(self) -> int:
        """The number of rounds in `params`."""
        return self._member.position.round

    def sync(
        self,
        params: PyTree,
        *,
        weight: jax.typing.ArrayLike = 1.0,
        metrics: Mapping[str, jax.typing.ArrayLike] | None = None,
    ) -> PyTree:
        """Counts a step, and exchanges if that is due. Call it outside of `jax.jit`.

        An exchange waits for its round. If the round leaves out this site's change,
        because it is late, not finite, or far larger than the others, a warning says
        so.

        Args:
          params: This site's parameters after the step.
          weight: What the step counts, such as its tokens. A site's share in a round is
            the sum of its weights.
          metrics: Numbers such as the loss. Those of a round's last step are logged.

        Returns:
          `params` itself, or the new common model after an exchange.
        """
        self._check_usable(params)
        if np.ndim(weight):
            raise ValueError(
                f"weight must be one number, got shape {np.shape(weight)}: pass "
                "its sum."
            )
        if metrics and any(map(np.ndim, metrics.values())):
            raise ValueError("metrics must be single numbers: pass their means.")
        self._weights.append(weight)
        self._metrics = metrics or self._metrics
        self._steps += 1
        if self._steps < self._period and not self._others_are_ready():
            return params
        self._exchange(params, self._steps)
        return self.params

    def finish(self, params: PyTree) -> PyTree:
        """Exchanges the steps since the last round, and returns the run's model.

        All sites that finish at the same `step` get the same bits. The run keeps this
        model as a snapshot, and can continue from it.
        """
        self._check_usable(params)
        goal = self.step
        if self._steps:
            self._exchange(params, self._steps)
        # If that change was late, an empty one takes the others to the same step.
        while self.step < goal:
            self._exchange(self.params, goal - self.step)
        self._run(self._member.finish())
        return self.params

    def close(self) -> None:
        """Leaves the run, so that nobody waits; steps since the last round are lost."""
        if not self._is_open:
            return
        self._is_open = False
        with contextlib.suppress(OSError):  # the others then wait once
            _store.run(self._member.leave(), self._store, patience=0.0)
        self._writer.shutdown()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _run(self, steps: Any) -> Any:
        return _store.run(steps, self._store)

    def _begin_round(self) -> None:
        self._steps = 0
        self._weights: list[Any] = []
        self._metrics: Mapping[str, Any] = {}
        self._asked_at = time.monotonic()

    def _check_usable(self, params: PyTree) -> None:
        if not self._is_open:
            raise RuntimeError(
                "this site has left the run: use it inside its with block, or create a "
                "new one."
            )
        if any(isinstance(x, Tracer) for x in jax.tree.leaves(params)[:1]):
            raise TypeError(
                "params must be arrays, got tracers: call the site between steps, "
                "outside of jax.jit."
            )

    def _others_are_ready(self) -> bool:
        if time.monotonic() - self._asked_at < self._timing.poll:
            return False
        try:
            return _store.run(
                self._member.others_are_ready(), self._store, patience=0.0
            )
        except OSError:  # training goes on, and the exchange reports the error
            return False
        finally:
            self._asked_at = time.monotonic()

    def _exchange(self, params: PyTree, steps: int) -> None:
        """Takes part in a round, and follows the log to its end."""
        if _describe(params) != self._leaves:
            raise ValueError(
                "params must have the paths, shapes, and dtypes that the site was "
                "created with: pass the same part of the model."
            )
        self._shardings = _shardings(params)
        weight, metrics = _total(self._weights), _numbers(self._metrics)
        leaves, before = _host_leaves(params), self._member.position
        body, squared_norm, residuals = self._model.compress(leaves, self._residuals)
        change = Change(self.name, before.digest, steps, weight, squared_norm, metrics)
        record = self._run(self._member.contribute(change, body))
        # A change that does not count has not sent the old residuals.
        if any(x.site == self.name and x.weight > 0 for x in record.changes.values()):
            self._residuals = residuals
        self._report(record, before.round)
        self._begin_round()
        if self.round % SNAPSHOT_ROUNDS == 0:
            self._save_snapshot()

    def _report(self, record: Record, number: int) -> None:
        """Tells the user if a round has left out this site."""
        if reason := record.left_out.get(self.name):
            logger.warning(
                "round %d leaves out this site's change, which is %s: the site "
                "continues from the common model. If its optimizer's state has "
                "diverged, too, start it again",
                number,
                reason,
            )
        elif self.name in record.missed:
            logger.warning(
                "round %d has ended without this site, whose steps in it are lost: if "
                "that happens again, pass a longer grace at all sites",
                number,
            )

    def _save_snapshot(self) -> None:
        """Starts to write a snapshot, if this site is the first one of the record."""
        is_busy = self._saving is not None and not self._saving.done()
        if is_busy or self._member.position.sites[:1] != [self.name]:
            return
        steps = save_snapshot(self.round, self._member.snapshot(), self._timing.poll)

        def save():
            try:
                _store.run(steps, self._store, patience=self._timing.grace)
            except OSError as error:
                logger.warning("a snapshot has failed, and the run goes on: %s", error)

        self._saving = self._writer.submit(save)


def _checked_name(name: str | None) -> str:
    if name is None:
        return re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname())[:40] or "site"
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_-]{1,40}", name):
        raise ValueError(
            f'name must have 1 to 40 letters, digits, "-", or "_", got {name!r}: pass, '
            'for example, "lab-1".'
        )
    return name


def _describe(params: PyTree) -> dict[str, dict[str, Any]]:
    """Returns the shapes and dtypes of the leaves by their paths, and checks them."""
    leaves = {}
    for path, leaf in jax.tree.leaves_with_path(params):
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        dtype = str(getattr(leaf, "dtype", type(leaf).__name__))
        if dtype not in DTYPES:
            raise TypeError(
                f"params must hold arrays of {', '.join(DTYPES)}, got {dtype} at "
                f"{name!r}: pass only the trained arrays, such as "
                "nnx.state(model, nnx.Param)."
            )
        if not getattr(leaf, "is_fully_addressable", True):
            raise ValueError(
                f"params has parts on the devices of other processes at {name!r}: run "
                "each site as one process."
            )
        if name in leaves:
            raise ValueError(f"params has two leaves at {name!r}: rename one of them.")
        leaves[name] = {"shape": list(leaf.shape), "dtype": dtype}
    if not leaves:
        raise ValueError("params must hold at least one array: pass the trained ones.")
    return leaves


def _shardings(params: PyTree) -> list[jax.sharding.Sharding | None]:
    """Returns where the leaves are; None for those that JAX may place anywhere."""
    leaves = jax.tree.leaves(params)
    return [x.sharding if getattr(x, "committed", False) else None for x in leaves]


def _host_leaves(params: PyTree) -> Iterator[np.ndarray]:
    """Yields one leaf at a time. Each device sends its own part to the host."""
    return (np.asarray(jax.device_get(leaf)) for leaf in jax.tree.leaves(params))


def _total(weights: list[Any]) -> float:
    numbers = np.asarray(jax.device_get(weights), float)
    if not (np.isfinite(numbers) & (numbers >= 0)).all():
        raise ValueError(
            f"weight must be finite and at least 0, got {numbers.min()} to "
            f"{numbers.max()} in this round: pass, for example, the number of tokens."
        )
    return float(numbers.sum())


def _numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    numbers = {str(k): float(jax.device_get(v)) for k, v in metrics.items()}
    if len(to_json(numbers)) > MAX_HEADER_BYTES // 2:
        raise ValueError(f"metrics has {len(numbers):,} entries: pass fewer.")
    return numbers
