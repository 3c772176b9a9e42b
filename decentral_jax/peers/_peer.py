"""A peer: trains its own model, and mixes it with those of its neighbors."""

import functools
import operator
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import check_dtypes, check_interval
from decentral_jax.compression import Codec
from decentral_jax.peers._links import Links
from decentral_jax.peers._messages import ANY, NONE
from decentral_jax.peers._models import Models
from decentral_jax.peers._offers import Arrays, Snapshot
from decentral_jax.peers._outer import OuterModels
from decentral_jax.peers._records import Heard, Record
from decentral_jax.peers._schedule import Pairs, Schedule
from decentral_jax.peers._warnings import Warnings
from decentral_jax.processes._environment import returns_too_late
from decentral_jax.topology import AnyTopology


class Peer:
    r"""This process as one of several peers, which exchange models with neighbors.

    In each step, a peer offers its model and asks its neighbors for theirs. Alongside
    the exchange, it computes its update :math:`u_i`. Then it mixes what has arrived,

    .. math:: x_i \leftarrow x_i + \sum_{j \in A} W_{ij} (x_j - x_i) + u_i,

    where :math:`A` are the neighbors whose models arrived in time and are finite. If
    all do, and `staleness` is 0, these are the steps of `dj.d_psgd`. If not, the mean
    over all models is preserved only approximately.

    If a peer ends, the others continue at once. A peer that starts later, or again,
    adopts the newest model and step of its neighbors. So does a peer that was stopped
    or disconnected until the others no longer waited for it.

    With a `compressor` :math:`C`, peers send only compressed changes, as
    `dj.compressed_gossip` does, and hold copies of public models :math:`\hat x_i`:

    .. math::
       \hat x_i \leftarrow \hat x_i + C(x_i - \hat x_i), \qquad
       x_i \leftarrow x_i + \sum_{j \in A} W_{ij} (\hat x_j - \hat x_i) + u_i.

    What compression omits remains in :math:`x_i - \hat x_i`, and is sent later.

    With an `outer` optimizer, as in DiLoCo, a peer offers what some local steps have
    led to, and moves toward the average :math:`\bar x_i` of what has arrived:

    .. math:: z_i \leftarrow z_i + \mathrm{outer}(z_i - \bar x_i), \qquad x_i = z_i.

    A peer that adopts the model of a neighbor begins anew with it.

    If `DECENTRAL_JAX_KEY` is set, messages are encrypted, and peers only answer others
    with the same key.

    Args:
      params: Initial parameters, a pytree of floating-point arrays. They may be split
        over the devices of this peer, whose number may differ between peers.
      topology: Symmetric mixing matrix :math:`W`, or a schedule. None with `join`.
      index: Number of this peer, by default that in `DECENTRAL_JAX_PEER`.
      addresses: Host and port of each peer, such as "127.0.0.1:7000", by default those
        in `DECENTRAL_JAX_PEERS`.
      bind: Host and port to listen on, if they differ from this peer's address. With
        `join`, "" is for a peer behind a router: it does not listen, and those that
        others reach pass on its messages, which they could read.
      staleness: How many steps a neighbor's model may be older than this peer's. None
        never waits, and takes the last model that arrived.
      timeout: Seconds to wait for a connected neighbor, or as long as this peer has
        computed, if that is longer; again only after it has sent another model.
      meet: Seconds to wait for all neighbors at the start.
      record: Folder in which to record `trace`, a new one for each run.
      compressor: A codec of `dj.compression`. Strong compression requires slower
        mixing, such as `ring(8).lazy(0.3)`. None sends whole models.
      join: Address of any running peer, or several, instead of `topology`, `index`, and
        `addresses`. Peers then find the others, and average in pairs, which change in
        each step. They may come and go at any time, and need `DECENTRAL_JAX_KEY`. The
        first peer listens on this address itself, and the others on any port.
      outer: Optax optimizer for the step toward the average, such as `optax.sgd(0.7,
        momentum=0.6, nesterov=True)`. None adopts the average. With a `compressor`,
        momentum requires slower mixing.
      radius: Distance to which differences between models are clipped, so that a
        neighbor far away does little harm; see `dj.clipped_gossip`.

    Attributes:
      index: Number of this peer. With `join`, it is random, also when a peer returns.
      params: The model to start from: that of the neighbors, if they already train.
      step: Number of steps that this peer, or the one it follows, has begun. Assign it
        before the first `start` to continue from a checkpoint.
      metrics: Numbers for `python -m decentral_jax.peers`, such as the loss, by name.
      trace: What each of the last 100,000 steps used.
      ignored: Numbers of peers to leave out from now on: `peer.ignored.add(3)`.

    Raises:
      ImportError: If pyzmq, the extra `peers`, is not installed.
      ValueError: If the number or the addresses of the peers do not fit the topology,
        a neighbor trains a different model, `record` is set with arguments that
        `replay` does not know, or `join` with some that need a fixed list of peers.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, optax
      >>> alone = dj.topology.complete(1)
      >>> me = {"index": 0, "addresses": ["127.0.0.1:0"]}
      >>> with dj.peers.Peer(jnp.ones(2), alone, **me) as peer:
      ...     pending = peer.start(peer.params)
      ...     update = -0.5 * peer.params  # computed alongside the exchange
      ...     pending.mixed() + update
      Array([0.5, 0.5], dtype=float32)

      Ten local steps between two exchanges, as in DiLoCo:

      >>> outer = optax.sgd(0.7, momentum=0.6, nesterov=True)
      >>> with dj.peers.Peer(jnp.ones(2), alone, outer=outer, **me) as peer:
      ...     params = peer.params
      ...     while peer.step < 3:  # exchanges
      ...         for _ in range(10):
      ...             params = params - 0.1 * params  # a step of any optimizer
      ...         params = peer.start(params).mixed()
    """

    def __init__(
        self,
        params: optax.Params,
        topology: AnyTopology | None = None,
        *,
        index: int | None = None,
        addresses: Sequence[str] | None = None,
        bind: str | None = None,
        staleness: int | None = 0,
        timeout: float = 10.0,
        meet: float = 60.0,
        record: str | os.PathLike | None = None,
        compressor: Codec | None = None,
        join: str | Sequence[str] | None = None,
        outer: optax.GradientTransformation | None = None,
        radius: float | None = None,
    ):
        check_dtypes("params", params, jnp.floating)
        for name, seconds in (("timeout", timeout), ("meet", meet)):
            check_interval(name, seconds, 0, threading.TIMEOUT_MAX)
        unknown = compressor, outer, radius
        if record is not None and any(each is not None for each in unknown):
            raise ValueError(
                "record must be None with a compressor, outer, or radius: dj.peers."
                "replay knows only whole models, and one update between two exchanges."
            )
        fixed = topology, index, addresses, compressor
        if join is None:
            self._schedule = Schedule(topology, staleness)
        elif staleness != 0 or any(each is not None for each in fixed):
            raise ValueError(
                "join must be None with topology, index, addresses, staleness, or "
                "compressor: peers that join find partners themselves."
            )
        else:
            self._schedule = Pairs(
                lambda: {self.index, *self._links.present} - self.ignored, join
            )
        index, known = self._schedule.neighborhood(index, addresses)
        self.index, self._timeout, self.step, self.params = index, timeout, 0, params
        self.ignored: set[int] = set()
        kind = Models if outer is None else functools.partial(OuterModels, outer=outer)
        models = kind(params, compressor, index, self._schedule.matrices, radius)
        self._models, about = models, (models.name, models.sizes, models.change_sizes)
        self._record = None if record is None else Record(Path(record), index)
        silence, found = min(timeout, 5.0), self._schedule.join
        self._links = Links(index, known, bind, *about, silence, found)
        self.address = self._links.sockets.listening if join else known[index]
        self.metrics: dict[str, float | jax.Array] = {}
        self.trace: deque[Heard] = deque(maxlen=100_000)
        # With `join`, there are none: a peer asks only a few of those that it finds.
        self._neighbors = known.keys() - {index}
        # Least steps of the models that neighbors still need if this peer ends.
        self._owed: dict[int, int] = {}
        # Steps of the last models of neighbors that were too late, or -1. Do not wait
        # for them again before they send another one.
        self._late: dict[int, int] = {}
        self._warnings = Warnings(index, self._links, meet)
        if join or self._neighbors:
            self._begin(meet)
        self._ended = time.monotonic()  # the last step, or this

    @property
    def received(self) -> int:
        """Number of bytes that neighbors have sent: models, or their changes."""
        return self._links.received

    def _remember(self, step: int, steps: dict[int, int], **taken_over: bool) -> None:
        """Adds an entry to the trace; see `Heard`."""
        processes = {j: self._models.answers[j].process for j in steps}
        processes[self.index] = self._links.offers.process
        heard = Heard(step, steps, time.time(), **taken_over, processes=processes)
        self.trace.append(heard)
        self._ended = time.monotonic()
        if self._record is not None:
            self._record.add(heard)

    def _begin(self, seconds: float) -> None:
        """Meets the neighbors at the start, or disconnects if that fails."""
        try:
            followed = self._meet(self._models.pack(self.params), seconds)
        except BaseException as error:
            # A neighbor that trains a different model must learn of it, too.
            self._links.close(self._owed, 1.0 if isinstance(error, ValueError) else 0.0)
            raise
        if not followed and not self._links.expected:
            self._warnings.warn_of_nobody(self._schedule.join)

    def _meet(self, own: Arrays, seconds: float, during: int | None = None) -> bool:
        """Waits for all neighbors, or for one that already trains.

        Adopts the model and the step of the latter, and returns whether there is one.
        """
        self._models.forget()
        self._late.clear()
        self._owed = asked = dict.fromkeys(self._neighbors, ANY)
        # A model that nobody trains yet has the number -1, and that of a peer that has
        # trained alone for s steps the number -1 - s. Only new peers follow the latter.
        offered = self._models.offer(-1 - self.step, own)
        self._links.offer(offered, asked)

        # Neighbors that have met all of theirs begin, and then wait for this peer: for
        # their timeout, or not at all if `staleness` is None.
        never_waits = self._schedule.staleness is None
        patience = 0.0 if never_waits else min(self._timeout, seconds)

        def trained(steps):
            return any(self._followed(step) > 0 for step in steps.values())

        def met(steps, free=False):
            begun = free and any(steps.get(j) == -1 for j in self._links.training)
            return 0 < self._links.expected <= len(steps) or trained(steps) or begun

        self._take(met, patience)
        # After others have finished, nobody comes who is not there already.
        if returns_too_late():
            seconds = min(self._timeout, seconds)
        self._take(functools.partial(met, free=True), seconds - patience)
        if not trained(self._models.steps):
            return False
        # Neighbors that train do not need the model of a peer that follows them.
        self._owed = dict.fromkeys(self._owed, NONE)
        self.params = self._follow(own, {}, during)
        return True

    def _followed(self, step: int) -> int:
        """Returns the step of a model with this number, if this peer may follow it.

        Otherwise, returns -1: a peer that has trained follows nobody who was alone.
        """
        return step if step >= 0 or self.step else -1 - step

    def _take(self, done: Callable[..., bool], seconds: float) -> None:
        """Takes what arrives from neighbors until a condition is `done`."""
        self._models.take(self._links.wait(done, seconds))
        for j in self.ignored:
            self._models.steps.pop(j, None)
            self._owed.pop(j, None)

    def _follow(
        self, own: Arrays, weights: Mapping[int, float], during: int | None
    ) -> optax.Params:
        """Adopts the highest step of a neighbor, and returns its model.

        The caller adds the update of the step `during` which this happens, if any.
        """
        steps = self._models.steps
        neighbor = max(steps, key=lambda j: self._followed(steps[j]))
        number = steps[neighbor]
        # If the step were the next one, others would follow this peer in turn.
        followed = self.step = self._followed(number)
        model = self._models.take_over(neighbor, own, weights)
        if isinstance(self._models, OuterModels):
            # But the local steps toward this model are done, and the next ones are due.
            self.step, during = followed + (number >= 0), None
        if during is None:
            self._remember(self.step, {neighbor: followed}, joined=True)
        else:
            self._remember(during, {neighbor: followed}, caught_up=True)
        return model

    def start(self, params: optax.Params, *, weight: float = 1.0) -> "Pending":
        """Offers a copy of this peer's model, and asks its neighbors for theirs.

        It returns at once: the models travel while the caller computes. In averages, a
        model counts in proportion to its `weight`, such as the number of local steps.

        Raises:
          RuntimeError: If the launcher has started this peer again after others have
            finished, and it would train from the beginning.
        """
        weight = float(check_interval("weight", weight, 0, 2.0**63, "neither"))
        if weight != 1 and self._record is not None:
            raise ValueError("weight must be 1 with record: replays have no weights.")
        # A step from a checkpoint may be an array.
        self.step = step = operator.index(self.step)
        if step == 0 and (self._schedule.join or self._owed) and returns_too_late():
            self._record = None  # Closing it would replace that of the first process.
            raise RuntimeError(
                f"peer {self.index} was started again, but others have finished, and "
                "no neighbor that is still training has answered: use the models of "
                "those that have finished. A peer with a checkpoint can finish alone: "
                "assign its step to peer.step before the first start."
            )
        least, best = self._schedule.usable(step)
        weights = self._schedule.weights(self.index, step)
        weights = {j: w for j, w in weights.items() if j not in self.ignored}
        began = time.monotonic()
        if isinstance(self._models, OuterModels):
            began = self._ended  # The local steps come before this call.
            if step and not self.trace:
                self._models.begin_anew()  # from a checkpoint
        own, asked = self._models.pack(params), dict.fromkeys(weights, least)
        offered = self._models.offer(step, own)._replace(weight=weight)
        if self._schedule.join:
            self._models.drop(step)
            offered = offered._replace(partner=next(iter(weights), -1))
        self._links.offer(offered, asked, best)
        # After the offer, because a metric may still have to be computed.
        metrics = {name: float(x) for name, x in self.metrics.items()}
        self._links.shown = {"peer": self.index, "step": step, "metrics": metrics}
        if self._schedule.staleness is not None:
            self._owed |= asked
        self.step += 1
        return Pending(functools.partial(self._mixed, own, offered, weights, began))

    def _mixed(
        self,
        own: Arrays,
        offered: Snapshot,
        weights: Mapping[int, float],
        began: float,
        timeout: float | None,
    ) -> optax.Params:
        """Completes the exchange of a step; see `Pending.mixed`."""
        # A neighbor may need longer than this peer, which has computed until now.
        computed = time.monotonic() - began
        seconds = max(self._timeout, computed) if timeout is None else timeout
        step = offered.step

        def enough(steps):
            late, gone = self._too_old(step, weights, steps), self._links.gone
            return (
                self._schedule.staleness is None
                or self._links.returned
                or all(j in gone or self._late.get(j) == late[j] for j in late)
            )

        self._take(enough, seconds)
        self._warnings.warn_of_unreached()
        if self._links.returned:
            # Others may have gone on together. Follow them, whoever took more steps.
            self._links.forget()
            if self._meet(own, seconds, step):
                return self.params
        steps = self._models.steps
        late = self._too_old(step, weights, steps)
        self._late |= late
        if self._schedule.staleness is not None:
            self._warnings.warn_of_late(late, seconds)
        is_behind = functools.partial(self._schedule.is_behind, self.index, step)
        if any(is_behind(*each) for each in steps.items()):
            return self._follow(own, weights, step)
        heard = {j: steps[j] for j in weights if j not in late}
        if self._schedule.join:
            # Average only if the neighbor does so, too: then the mean stays the same.
            answers, wanted = self._models.answers, (self.index, step)
            both = {j for j in heard if (answers[j].partner, steps[j]) == wanted}
            self._owed |= dict.fromkeys(heard.keys() - both, NONE)
            heard = {j: steps[j] for j in both}
        if self._schedule.staleness == 0:
            # A new mapping, because the thread of the links reads the old one.
            offers = self._links.offers
            offers.owed = {**offers.owed, **dict.fromkeys(heard, offered)}
        self._remember(step, heard)
        used = {j: w if j in heard else 0.0 for j, w in weights.items()}
        used = self._models.weighted(used, offered.weight)
        return self._models.mix(own, offered.model, used)

    def _too_old(
        self, step: int, weights: Mapping[int, float], steps: Mapping[int, int]
    ) -> dict[int, int]:
        """Returns the steps of models that a step cannot use, or -1 without a model."""
        last = {j: steps.get(j, -1) for j in weights}
        # If any model will do, that of a neighbor that has ended would do forever.
        gone = self._links.gone if self._schedule.staleness is None else set()
        least, _ = self._schedule.usable(step)
        return {j: each for j, each in last.items() if each < least or j in gone}

    def close(self, timeout: float | None = None) -> None:
        """Disconnects this peer. Its neighbors continue without it.

        If they wait for the last model, this waits until they have received it, for up
        to `timeout` seconds. None means that of the peer.
        """
        self._links.close(self._owed, self._timeout if timeout is None else timeout)
        if self._record is not None:
            self._record.close(begins=not self.step)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        # After an error, or Ctrl-C, end without waiting.
        self.close(None if error is None else 0.0)


class Pending:
    """An exchange that is under way, from `Peer.start`."""

    def __init__(self, finish: Callable[[float | None], optax.Params]):
        self._finish = finish

    def mixed(self, timeout: float | None = None) -> optax.Params:
        """Returns the model, averaged with what has arrived from the neighbors.

        Waits for up to `timeout` seconds. None means that of the peer.
        """
        return self._finish(timeout)
