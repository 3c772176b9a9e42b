"""One job's part in a run: the public calls, which carry out its pacing."""

import copy
import functools
import math
import os
import re
import secrets
import socket
from collections.abc import Callable, Mapping
from typing import Any, Literal, Self, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from decentral_jax._core.checks import (
    check_bool,
    check_choice,
    check_int,
    check_interval,
)
from decentral_jax._core.memory import release_free_memory
from decentral_jax._core.numbers import PyTree
from decentral_jax.sites._arrays import _pieces
from decentral_jax.sites._arrays._fragments import Sizes, default_numbers, divide
from decentral_jax.sites._arrays._model import CommonModel
from decentral_jax.sites._arrays._own_change import KEPT, OwnChange
from decentral_jax.sites._arrays._own_fragments import OwnFragments
from decentral_jax.sites._arrays._streamed_model import StreamedModel
from decentral_jax.sites._files import MAX_HEADER_BYTES, Change, to_json
from decentral_jax.sites._format1 import CODEC
from decentral_jax.sites._plan import checked_cap
from decentral_jax.sites._protocol._member import Timing
from decentral_jax.sites._protocol._pacing import Action, Pacing
from decentral_jax.sites._protocol._streaming_pacing import (
    Receive,
    Send,
    StreamingPacing,
)
from decentral_jax.sites._runtime import _leaves
from decentral_jax.sites._runtime._periodic_background import PeriodicBackground
from decentral_jax.sites._runtime._store import Driver, open_store
from decentral_jax.sites._runtime._stream import Stream
from decentral_jax.sites._runtime._streaming_background import StreamingBackground

Outer = Literal["adaptive", "average"]

# Seconds for which the first process waits before it tells the others to wait on.
WAIT = 1.0


class Site:
    """Lets this job train one model with other jobs, through a bucket or a folder.

    Each of these jobs is a *site*. The joint training of all sites is called the *run*,
    and the model that they share is the *common model*. The run proceeds in *rounds*.
    In each round, the sites upload their *changes*, which say how far their steps have
    moved a part of the model, at about two bits per parameter. The average of the
    changes updates the common model, while the sites keep training.

    By default, the sites *stream*: a few fragments of the model take turns, and a round
    begins as soon as the last one has ended. The sites measure their steps and links,
    and derive all waiting times from that. Their rule is that of `dj.stream_changes`.
    With a `period`, each round exchanges the whole model after a fixed number of steps.

    Sites may start, leave, and crash at any time, even all at once, because the state
    of the run is kept in the bucket or folder. When a run begins, the first site that
    finishes uploading its `params` provides the initial common model. All other sites
    start from the common model, not from their own `params`.

    One site can consist of several processes, if `params` is sharded or replicated
    across the devices of all these processes. Each process must then create a `Site`,
    and call the same methods in the same order.

    Args:
      params: Pytree of float32, bfloat16, or float16 arrays, with any sharding. For an
        nnx model, pass `nnx.state(model, nnx.Param)`, or only the state of its LoRA
        adapters if you train only those. All sites must pass trees with the same
        structure, shapes, and dtypes.
      store: Where the sites exchange their changes. Pass the path of a folder, or a URL
        such as "s3://bucket/run", "gs://bucket/run", or "az://container/run". For a
        URL, the storage client obstore reads the credentials from environment
        variables; see the page on :doc:`sites </sites>` for their names. To set
        credentials or other options in code, pass a store object that you have created
        with obstore.
      period: Leave it out, so that the sites pace themselves. Otherwise, the number of
        steps in each round; a slow site takes fewer. All sites must pass the same.
      num_steps: The value of the step counter `Site.step` at which you will end
        training. This counter follows the site that is furthest ahead, and is not a sum
        over the sites. `num_steps` does not stop your loop. With the default
        `outer="adaptive"`, the update of the common model includes a momentum term. If
        you pass `num_steps`, the sites shrink the momentum term toward zero as the run
        approaches its last step. All sites must pass the same value.
      bytes_per_hour: A cap on the bytes of arrays that this site uploads and downloads,
        for which all sites exchange less often. It needs a run without a `period`.
      outer: How the average of the changes updates the common model. "adaptive" adds a
        momentum term, and "average" does not. With a `period` and SGD, pass "average".
        All sites must pass the same value.
      overlap: Whether to keep training during an exchange. With False, the method
        `sync`, which you call after each step, waits for each exchange to end.
      quorum: Number of sites that must upload a change before a round can end. If too
        few sites are running, the run waits for more.
      grace: The most seconds that a round waits for a site beyond the time that this
        site usually needs. With a `period`, it is the whole wait after a `quorum` has
        uploaded, so allow for a step and an exchange of the slowest site.
      poll: The most seconds between two checks of the store for new files.
      name: Name under which this site appears in the store. It may have up to 40
        ASCII letters, digits, "-", and "_". The default is based on the host name. Each
        time a site starts, it appends new random hexadecimal digits to the name.
      step: Where the counter `Site.step` starts, unless the run has already reached a
        later step. For example, pass the step of a checkpoint that this job has
        restored. This argument does not affect which model the site starts from. If the
        run already exists, `Site.params` is the run's common model, even if you pass a
        restored model as `params`.

    Attributes:
      name: The site's name, including the random digits.
      seed: A number below 2**31 that is drawn at random each time a site starts. Use it
        to seed this site's random numbers, such as the order of its batches. All
        processes of one site get the same seed.

    Raises:
      TypeError, ValueError: If an argument is invalid, or does not match the settings
        of the run in the store.
      OSError: If the store refuses a request. If the store is merely unavailable, the
        site retries for an hour before it raises this error. But a site that starts or
        restarts retries its first check of the store for only 30 seconds.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     with dj.sites.Site(jnp.zeros(2), folder, num_steps=10) as site:
      ...         params = site.params
      ...         while site.step < 10:
      ...             params = site.sync(params + 1.0)
      ...         site.finish(params)
      Array([10., 10.], dtype=float32)
    """

    _background: Any  # only in the first process
    _pacing: Any

    def __init__(
        self,
        params: PyTree,
        store: str | os.PathLike | Any,
        *,
        period: int | None = None,
        num_steps: int | None = None,
        bytes_per_hour: float | None = None,
        outer: Outer = "adaptive",
        overlap: bool = True,
        quorum: int = 1,
        grace: float = 60.0,
        poll: float = 1.0,
        name: str | None = None,
        step: int = 0,
    ):
        if period is not None:
            period = check_int("period", period, minimum=1)
        step = check_int("step", step, minimum=0)
        if num_steps is not None:
            num_steps = check_int("num_steps", num_steps, minimum=1)
        cap = checked_cap(bytes_per_hour, period)
        check_choice("outer", outer, get_args(Outer))
        overlap = check_bool("overlap", overlap)
        timing = Timing(
            check_int("quorum", quorum, minimum=1),
            float(check_interval("grace", grace, 0.0, math.inf, closed="left")),
            float(check_interval("poll", poll, 0.0, math.inf, closed="neither")),
        )
        name = _checked_name(name)
        self._structure = jax.tree.structure(params)
        self._leaves = _leaves.describe(params)
        self._shardings = [_leaves.sharding_of(x) for x in jax.tree.leaves(params)]
        self._spans_processes = _leaves.spans_processes(params)
        self._hosts = (
            _leaves.Processes() if self._spans_processes else _leaves.OneProcess()
        )
        self.seed = self._hosts.tell(lambda: secrets.randbits(31))
        self.name = self._hosts.tell(lambda: f"{name}-{self.seed:08x}")
        settings = {
            "period": period,
            "num_steps": num_steps,
            "outer": outer,
            "leaves": self._leaves,
            # The order of the leaves in the files.
            "order": dict(zip(self._leaves, range(len(self._leaves)), strict=True)),
        }
        self._stream: Stream | None = None
        self._begin_change()

        def connect() -> None:
            _pieces.cpu()  # raises now, and not in the first exchange
            common = self.name, Driver(open_store(store, create=True)), timing
            if period is None:
                self._background = StreamingBackground(*common, overlap, cap)
            else:
                self._background = PeriodicBackground(*common)

        self._hosts.tell(connect)
        self._is_open = True
        try:
            self._wait()
            if period is None:
                self._prepare_stream(settings, overlap, step)
            else:
                self._prepare_period(settings, overlap, step)
            self._give(params, lambda *leaf: self._background.model.set_leaf(*leaf))
            self._hosts.tell(lambda: self._background.join(settings))
            self._wait_for_model()
        except BaseException:
            self._close(waits=False)
            raise

    @property
    def params(self) -> PyTree:
        """A copy of the common model, sharded like this site's parameters.

        Start your training loop from this model. Inside the loop, continue from the
        parameters that `sync` returns, and use this property only for evaluation. If
        you call `finish` and then want to train further, start again from this
        property. With a `period`, reading this property waits for an exchange
        that is under way.
        """
        self._wait()

        def leaf(number: int, like: dict[str, Any]) -> jax.Array:
            array = self._hosts.spread(
                lambda: self._background.model.leaf(number),
                like["shape"],
                jnp.dtype(like["dtype"]),
            )
            return _leaves.place(array, self._shardings[number])

        return self._make_tree(leaf)

    @property
    def step(self) -> int:
        """This site's step counter, which counts calls of `sync`, but can jump ahead.

        After an exchange, the counter may jump to the step of the fastest site. Compute
        the learning rate from this number, not from the optimizer's own step counter,
        so that all sites follow the same schedule. For example, give the optimizer a
        learning rate of 1, and multiply its updates by `schedule(site.step)`.
        """
        return self._pacing.step

    @property
    def round(self) -> int:
        """The number of completed rounds of the run, as far as this site knows."""
        return self._pacing.round

    def sync(
        self,
        params: PyTree,
        *,
        weight: jax.typing.ArrayLike = 1.0,
        metrics: Mapping[str, jax.typing.ArrayLike] | None = None,
    ) -> PyTree:
        """Adds 1 to `Site.step`, and periodically exchanges data with other sites.

        Call this method after each training step, outside of `jax.jit`. It waits for
        the step only if it sends or receives. Without a `period`, it also waits for the
        step before, so that the loop does not run far ahead of the devices. It waits
        for an exchange only if that is overdue, or with `overlap=False`.

        A change that is damaged, not finite, or far too large is left out of the
        average, and its site logs a warning. In the last two cases, the site continues
        from the common model. The page on :doc:`sites </sites>` has the details.

        Args:
          params: This site's parameters after the step.
          weight: How much this step adds to the weight of the site's change in the
            average over the sites. For example, pass the step's number of tokens. In a
            site of several processes, only the first process's `weight` is used.
          metrics: A dictionary of numbers, such as the loss, to save in the store for
            monitoring; see the page on :doc:`sites </sites>`. For each round, the store
            keeps only the last dictionary that this site has passed.

        Returns:
          The parameters from which to continue training. In most steps, the result is
          `params` itself. What has just been exchanged is replaced by the common
          model, plus about half of the updates that this site made meanwhile.
        """
        self._check_usable(params)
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
        self._pacing.note_step()
        if self._stream:
            self._stream.after_step(params)
            actions = self._pacing.after_step()
        else:
            news = self._hosts.tell_without_devices(lambda: self._background.news())
            actions = self._pacing.after_step(*news)
        for action in actions:
            params = self._act(action, params)
        return params

    def finish(self, params: PyTree) -> PyTree:
        """Ends this site's training, and returns the final common model.

        The site first uploads the result of the steps that it has not yet shared. If
        faster sites have already taken the common model to this site's `Site.step` or
        beyond, it discards those steps instead. If all sites finish at the same
        `Site.step`, they get the same model, bit for bit. This model is also saved in
        the store, so you can continue the run from it later.
        """
        self._check_usable(params)
        for action in self._pacing.finish():
            params = self._act(action, params)
        return self.params

    def close(self) -> None:
        """Leaves the run, so that the other sites do not wait for this site.

        The steps since this site's last upload are lost. If an exchange is under way,
        this method waits for it, at most for the `grace` seconds set in `Site`. If this
        site is saving a copy of the common model in the store, the method waits for
        that too, even beyond `grace`.

        If you use the site in a `with` block, the end of the block closes the site. If
        the block ends with an exception, the site closes without waiting for the
        exchange or the copy.
        """
        self._close(waits=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type | None, *details: object) -> None:
        self._close(waits=kind is None)

    def _close(self, *, waits: bool) -> None:
        was_open, self._is_open = self._is_open, False
        if was_open and self._hosts.is_first:
            self._background.close(waits=waits)

    def _prepare_period(
        self, settings: dict[str, Any], overlap: bool, step: int
    ) -> None:
        settings["codec"] = {"bits": CODEC.bits, "block": CODEC.block}
        self._pacing = Pacing(settings["period"], overlap, step, settings["num_steps"])

        def make_arrays() -> None:
            model = self._background.model = CommonModel(settings)
            self._background.own = OwnChange(model, list(self._leaves))

        self._hosts.tell(make_arrays)

    def _prepare_stream(
        self, settings: dict[str, Any], overlap: bool, step: int
    ) -> None:
        shapes = [leaf["shape"] for leaf in self._leaves.values()]
        # A run keeps its numbers, whatever this version would choose for a new one.
        stored = self._hosts.tell(lambda: self._background.stored.get("streaming"))
        settings["streaming"] = stored or default_numbers(shapes)
        layouts = divide(shapes, Sizes(**settings["streaming"]["sizes"]))
        self._pacing = StreamingPacing(
            len(layouts), overlap, step, settings["num_steps"]
        )

        def make_arrays() -> None:
            model = self._background.model = StreamedModel(settings)
            self._background.own = OwnFragments(model)

        self._hosts.tell(make_arrays)
        background = self._background if self._hosts.is_first else None
        self._stream = Stream(layouts, self._pacing, self._hosts, background)

    def _act(self, action: Action | Send | Receive, params: PyTree) -> PyTree:
        """Carries out an action, and returns the site's own parameters after it."""
        stream: Any = self._stream
        match action:
            case Action.CHECK:
                self._fetch_numbers()
                if stream:
                    self._check_leaves(params)
                    self._pacing.note_weight(sum(self._weights, 0.0))
                    self._weights = []
            case Send(number, steps, weight):
                metrics = dict(self._metrics)
                change = Change(self.name, "", self.step, steps, weight, 0.0, metrics)
                stream.send(number, change, params)
            case Receive():
                return self._receive_fragment(action, params)
            case Action.LOOK:
                stream.look()
            case Action.SEND:
                self._send(params)
            case Action.SEND_EMPTY:
                self._send(self.params)
            case Action.WAIT:
                self._wait_for_model()
            case Action.RECEIVE:
                return self._receive(params)
            case Action.DISCARD:
                self._begin_change()
                return None  # which frees the memory of a model
            case Action.AGREE:
                self._hosts.tell(lambda: self._background.finish())
        return params

    def _begin_change(self) -> None:
        self._weights: list[Any] = []  # one per unsent step
        self._metrics: Mapping[str, Any] = {}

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

    def _check_leaves(self, params: PyTree) -> None:
        """Checks parameters that go into an exchange, and notes where they are."""
        if _leaves.describe(params) != self._leaves:
            raise ValueError(
                "params must have the paths, shapes, and dtypes that the site was "
                "created with: pass the same part of the model."
            )
        if _leaves.spans_processes(params) != self._spans_processes:
            raise ValueError(
                "params must be on the processes that the site was created with: place "
                "the parameters on their mesh before you create it."
            )
        self._shardings = [_leaves.sharding_of(x) for x in jax.tree.leaves(params)]

    def _wait(self) -> None:
        while not self._hosts.tell(lambda: self._background.is_done(WAIT)):
            pass

    def _wait_for_model(self) -> None:
        """Waits for the background's task, and notes where the run is."""
        self._wait()
        if self._stream:
            self._stream.look()
        else:
            result = self._hosts.tell(lambda: self._background.result())
            self._pacing.note_result(*result)

    def _give(self, params: PyTree, take: Callable[[int, np.ndarray], None]) -> None:
        """Passes one leaf at a time, with its number, to the first process."""
        for number, leaf in enumerate(jax.tree.leaves(params)):
            self._hosts.tell(functools.partial(take, number, self._hosts.gather(leaf)))

    def _make_tree(self, make: Callable[[int, dict[str, Any]], jax.Array]) -> PyTree:
        """Makes each leaf from its number and description."""
        release_free_memory()
        likes = list(self._leaves.values())
        # The largest leaves need the most memory on their way, so they come first.
        order = sorted(range(len(likes)), key=lambda k: -math.prod(likes[k]["shape"]))
        leaves = {number: make(number, likes[number]) for number in order}
        return self._structure.unflatten([leaves[k] for k in range(len(likes))])

    def _fetch_numbers(self) -> None:
        """Reads weights and metrics from the devices, and raises once if one is bad."""
        weights, metrics = jax.device_get(self._weights), self._metrics
        self._weights = [float(x) if _is_weight(x) else 0.0 for x in weights]
        self._metrics = {}
        self._hosts.tell(lambda: _check_weights(weights))
        self._metrics = self._hosts.tell(lambda: _numbers(jax.device_get(metrics)))

    def _send(self, params: PyTree) -> None:
        """Starts an exchange, after `_fetch_numbers`."""
        self._check_leaves(params)
        counts = self._pacing.step, self._pacing.unsent, sum(self._weights, 0.0)
        change = Change(self.name, "", *counts, 0.0, dict(self._metrics))
        self._give(params, lambda *leaf: self._background.own.set_leaf(*leaf))
        self._hosts.tell(lambda: self._background.exchange(change))
        self._begin_change()

    def _receive(self, params: PyTree) -> PyTree:
        """Returns the result of the exchange, with a share of the steps since then."""
        self._check_leaves(params)
        self._wait_for_model()
        if not self._pacing.unsent:
            self._begin_change()
            return self.params
        own = jax.tree.leaves(params)

        def corrected(number: int, like: dict[str, Any]) -> jax.Array:
            correction = self._hosts.spread(
                lambda: self._background.own.correction(number),
                math.prod(like["shape"]),
                np.float32,
            )
            return _leaves.add(KEPT, own[number], correction)

        return self._make_tree(corrected)

    def _receive_fragment(self, action: Receive, params: PyTree) -> PyTree:
        assert self._stream
        return self._stream.receive(*action, params)


def _checked_name(name: str | None) -> str:
    if name is None:
        return re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname())[:40] or "site"
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_-]{1,40}", name):
        raise ValueError(
            f'name must have 1 to 40 letters, digits, "-", or "_", got {name!r}: pass, '
            'for example, "lab-1".'
        )
    return name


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
