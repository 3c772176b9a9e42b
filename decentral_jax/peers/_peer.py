"""A peer: trains its own model, and mixes it with those of its neighbors."""

import functools
import logging
import math
import operator
import os
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import check_dtypes, check_interval
from decentral_jax.compression import Codec
from decentral_jax.peers import _last_model, _places, _warnings
from decentral_jax.peers._last_model import Mean
from decentral_jax.peers._models import Models, Packed, digest_of
from decentral_jax.peers._outer import Outer
from decentral_jax.peers._protocol import Adopt, Exchange, Mix, Patience, Protocol
from decentral_jax.peers._records import Heard, Record
from decentral_jax.peers._rule import OuterState, Rule, graph_of, is_finite
from decentral_jax.peers._schedule import Pairs, weight_factors
from decentral_jax.peers._transfers import Arrays, Held, Snapshot
from decentral_jax.peers._wire import Kind, Phase
from decentral_jax.processes._environment import returns_too_late
from decentral_jax.topology import AnyTopology

logger = logging.getLogger(__name__)


class Peer:
    r"""Lets this process train as a peer, which averages models with its neighbors.

    In each step, peer :math:`i` makes its model :math:`x_i` available to its neighbors,
    and asks them for their models. While the models travel, your program computes the
    optimizer's update :math:`u_i`. The peer then averages its model with the models
    that have arrived, and your program adds the update to this average:

    .. math:: x_i \leftarrow x_i + \sum_{j \in A} W_{ij} (x_j - x_i) + u_i.

    Here, :math:`W` is the mixing matrix of the `topology`, and :math:`A` is the set of
    neighbors whose models have arrived in time and are finite. If every peer always
    uses the current models of all its neighbors, this equation is the update rule of
    `dj.d_psgd`. In that case, averaging does not change the mean of all peers' models.
    If a model is missing or out of date, averaging may shift that mean.

    In each step, your program calls `pending = peer.start(params)` to begin the
    exchange, and later `pending.mixed()` to get the average. After the last step, your
    program calls `peer.finish(params)` to get the mean of the peers' models.

    If a peer's process ends, the other peers continue without it. If a peer starts or
    restarts while its neighbors are training, it copies one neighbor's model and step
    number, provided that such a neighbor answers within `meet` seconds. Once one has
    answered, the peer does not wait for the others. If several have answered, the peer
    prefers the neighbor with the most steps. However, a neighbor is the last choice if
    it has lost all its connections, and has not yet resumed averaging. A peer that was
    paused or disconnected can also catch up by copying, without any action by your
    program. `Pending.mixed` describes when this happens.

    With a `compressor` :math:`C`, peers send fewer bytes, as in `dj.compressed_gossip`.
    Peer :math:`i` and its neighbors each store an approximation :math:`\hat x_i` of the
    model :math:`x_i`. In each step, the peer compresses the difference between its
    model and this approximation. It sends the compressed difference to its neighbors.
    The peer and its neighbors then add the compressed difference to :math:`\hat x_i`.
    The averaging uses the approximations:

    .. math::
       \hat x_i \leftarrow \hat x_i + C(x_i - \hat x_i), \qquad
       x_i \leftarrow x_i + \sum_{j \in A} W_{ij} (\hat x_j - \hat x_i) + u_i.

    The part that the compressor leaves out is not lost: it remains in the difference
    :math:`x_i - \hat x_i`, and is sent in later steps. A whole model is sent only as an
    exception, for example to a peer that has restarted.

    With an `outer` optimizer, your program takes several local steps before each
    exchange, as in DiLoCo. Let :math:`z_i` be the model from which these steps begin.
    After the local steps, the peer averages its model with its neighbors' models. Call
    this average :math:`\bar x_i`. The outer optimizer then updates :math:`z_i`, with
    :math:`z_i - \bar x_i` as its gradient. The next local steps begin from the new
    :math:`z_i`:

    .. math:: z_i \leftarrow z_i + \mathrm{outer}(z_i - \bar x_i), \qquad x_i = z_i.

    With `outer`, a peer that catches up with a neighbor :math:`j` copies :math:`z_j`
    and the state of that neighbor's outer optimizer. If this state differs from the
    peer's own in its shapes or dtypes, the peer instead copies the result of the
    neighbor's local steps, and resets its own outer optimizer.

    If the environment variable `DECENTRAL_JAX_KEY` holds a secret key, the peer
    encrypts its messages, and answers only peers that have the same key. The command
    `python -m decentral_jax.peers key` prints a new key.

    Args:
      params: Initial parameters, a pytree of floating-point arrays. The arrays may be
        sharded over this peer's devices. Different peers may have different numbers of
        devices.
      topology: A graph from `dj.topology`, or a schedule of graphs, that says which
        peers are neighbors. It must connect all peers, directly or through others. Its
        mixing matrix :math:`W` must be symmetric, its rows must sum to 1, and no entry
        may be negative.
      index: Position of this peer in `addresses`, counted from 0. The default is the
        value of the environment variable `DECENTRAL_JAX_PEER`.
      addresses: Host and port of each peer, such as "127.0.0.1:7000". The default is
        the comma-separated list in the environment variable `DECENTRAL_JAX_PEERS`.
      bind: Host and port to listen on, if they differ from the address at which other
        peers reach this peer. With `bind=""`, the peer opens no port, and only makes
        outgoing connections. The empty string works only with the argument `join`,
        described below. Without `join`, the peer opens its port anyway, and logs a
        warning.
      staleness: Number of steps by which a neighbor's model may be out of date. With 0,
        the peer waits for its neighbors' models of the current step, until they arrive
        or `timeout` expires. With None, the peer does not wait for new models, and uses
        the latest model that has arrived from each connected neighbor.
      timeout: Seconds to wait for a neighbor that is connected, but sends no model. A
        slow transfer does not cause a timeout, as long as data keeps arriving. If your
        program computes for longer than `timeout` between `start` and `mixed`, then
        `mixed` uses that computing time as its timeout. For example, after 30 seconds
        of computing, `mixed` waits up to 30 more seconds, even with `timeout=10`. With
        `outer`, the computing time also includes all local steps since the previous
        exchange. Once a neighbor has timed out, later steps do not wait for that
        neighbor until it responds again.
      meet: Maximum number of seconds that the constructor waits for all neighbors to
        connect.
      record: Folder in which the peer logs which neighbors' models it has used in each
        step. `load_trace` reads these logs. Use a new folder for each run.
      compressor: A `dj.compression.Codec`, such as `top_k` or `sign`, or None to send
        whole models. Strong compression, such as `top_k(ratio=50)`, can make training
        unstable. To counter this, give the neighbors' models less weight in the
        average. For example, with that compressor, use the topology
        `ring(8).lazy(0.05)`, which multiplies the neighbors' weights by 0.05.
      join: Address of a running peer that this peer can reach, or a list of such
        addresses. Pass it instead of `topology`, `index`, and `addresses`. The peers
        then find each other, and may join or leave at any time. In each step, they form
        random pairs, and each pair averages its two models. `join` requires a secret
        key in the environment variable `DECENTRAL_JAX_KEY`. The first peer of a run has
        nobody to join, so it passes its own address. Unless you pass `bind`, the peer
        listens on the first address in `join` that belongs to this machine and is free.
        If there is none, it listens on the local IP address from which this machine
        reaches the first entry of `join`, and on that entry's port. If that port is
        unavailable, it takes any free port.
      outer: The outer optimizer, such as `optax.sgd(0.7, momentum=0.6, nesterov=True)`.
        With None, training continues directly from the averaged model. Momentum in the
        outer optimizer can amplify the errors of a `compressor`, so that training
        becomes unstable or ends with a higher loss. To counter this, give the
        neighbors' models less weight. For example, use the topology `ring(8).lazy(0.3)`
        with the compressor `sign()`.
      radius: Before averaging, the peer clips the difference between each neighbor's
        model and its own to a norm of at most `radius`. Clipping limits the harm that a
        neighbor with a bad model can do. `dj.clipped_gossip` clips in the same way.
        With a `compressor`, the peer clips the difference between the approximations of
        the two models. Nothing is clipped when a peer copies a neighbor's model after
        starting late or falling behind.
      announce: Host and port at which other peers can reach this peer; only for use
        with `join`. For example, suppose that a router forwards its port 9000 to port
        7000 of this machine. Then pass `announce="<public IP>:9000"` and
        `bind="<local IP>:7000"`. By default, the peer learns its public address from
        the other peers.

    Attributes:
      index: Index of this peer. With `join`, the index is a random number, and a peer
        that restarts gets a new one.
      address: Host and port at which other peers try to reach this peer, or an empty
        string if it opens no port. With `join`, the value may change when the peer
        learns its public address.
      params: The model from which to start training. It is the argument `params`,
        unless the constructor has copied a neighbor's model. The constructor asks for
        such a copy if the neighbors are already training.
      step: The current step number, which counts the calls of `start`, from 0. With
        `outer`, it thus counts exchanges, not local steps. When the peer starts late or
        falls behind, and copies a neighbor's model, the number jumps to that neighbor's
        step. If a restarted peer has found no model to copy, `step` is 0. If you have a
        checkpoint of a later step than `step`, continue from it: set `peer.step` to the
        saved step, and pass the saved model to your first call of `start`.
      metrics: A dictionary for numbers, such as the loss, that you want the monitoring
        command `python -m decentral_jax.peers` to show.
      trace: A log of which neighbors' models the peer used in each step. Each exchange
        adds one entry, a `dj.peers.Heard` object. The log keeps the last 100,000
        entries.
      ignored: Set of the indices of neighbors that this peer does not average with. For
        example, `peer.ignored.add(3)` excludes peer 3. This does not stop other peers
        from averaging with peer 3. This peer's result of `finish` can therefore still
        include peer 3's model, unless all neighbors of peer 3 ignore that peer.

    Raises:
      ImportError: If pyzmq is not installed. The extra `peers` installs it.
      ValueError: If `index` or `addresses` does not fit the topology, or if the
        constructor finds a neighbor with a different model structure, topology, or
        compressor.
      ValueError: If you combine `join` with `topology`, `index`, `addresses`,
        `compressor`, or a `staleness` other than 0.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, optax
      >>> alone = dj.topology.complete(1)
      >>> me = {"index": 0, "addresses": ["127.0.0.1:0"]}
      >>> with dj.peers.Peer(jnp.ones(2), alone, **me) as peer:
      ...     pending = peer.start(peer.params)
      ...     update = -0.5 * peer.params  # computed alongside the exchange
      ...     pending.mixed() + update
      Array([0.5, 0.5], dtype=float32)

      This peer takes ten local steps between two exchanges, as in DiLoCo:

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
        announce: str | None = None,
    ):
        check_dtypes("params", params, jnp.floating)
        for name, seconds in (("timeout", timeout), ("meet", meet)):
            check_interval(name, seconds, 0, threading.TIMEOUT_MAX)
        self._timeout = timeout
        for_lists = topology, index, addresses, compressor
        if join is None:
            self._schedule = graph_of(topology, staleness)
            place = _places.listed(self._schedule, index, addresses, bind, announce)
        elif staleness != 0 or any(x is not None for x in for_lists):
            raise ValueError(
                "join must be None with topology, index, addresses, staleness, or "
                "compressor: peers that join find partners themselves."
            )
        else:
            self._schedule = Pairs()
            place = _places.joining(join, bind, announce)
        self.index = place.index
        self.params = params
        self.step = 0
        self.ignored: set[int] = set()
        self.metrics: dict[str, float | jax.Array] = {}
        self.trace: deque[Heard] = deque(maxlen=100_000)

        matrices = self._schedule.matrices
        rule = Rule(compressor, radius, outer, max(map(len, matrices), default=1))
        self._outer = None if outer is None else Outer(params, rule)
        exchanged = (
            self._outer.state[0] if self._outer and self._outer.state else params
        )
        self._models = Models(exchanged, rule, self.index, matrices)
        if compressor is not None and self._outer and self._outer.has_momentum:
            _warnings.warn_if_mixing_is_fast(matrices)
        self._record = None if record is None else Record(Path(record), self.index)
        self._warnings = _warnings.Warnings(self.index)
        # Whether the first model that it offers may equal those of its neighbors.
        self._may_be_common = compressor is None
        self._has_finished = False

        self._transport = place.start(self._new_protocol(exchanged))
        self._has_others = bool(place.seeds or place.neighbors)
        # Listed neighbors without a connection so far, and when to warn of them.
        self._unreached = set(place.neighbors)
        self._reached_by = time.monotonic() + meet
        try:
            self._meet(meet, place.seeds)
        except BaseException:
            self._transport.close(self._patience(0.0))
            raise
        self.address = self._transport.node.membership.own.address
        self._step_ended_at = time.monotonic()

    @property
    def received(self) -> int:
        """Number of bytes that neighbors have sent: models, or their changes."""
        return self._transport.node.protocol.received

    @property
    def outer_state(self) -> OuterState | None:
        """The state to save so that you can resume the outer optimizer later.

        It is None if you did not pass `outer` to `Peer`. Otherwise, it is a pair
        `(z, opt_state)`. `z` is the model from which the peer begins its local steps,
        and `opt_state` is the state of the outer optimizer. In `z`, half-precision
        arrays are stored as float32. After an exchange, save the pair together with
        `Peer.step`. You need the saved values only if, after a restart, `Peer.step` is
        smaller than the saved step. That happens, for example, if the peer finds no
        running neighbor whose state it can copy. In that case, assign the saved values
        to `outer_state` and `step` before the first local step. Then copy `z`, cast the
        copy to the dtypes of your parameters, and train from it. Do not donate the
        arrays of `outer_state` to a jitted function.
        """
        return self._outer and self._outer.state

    @outer_state.setter
    def outer_state(self, state: OuterState | None) -> None:
        if self._outer is not None:
            self._outer.restore(state)
            self._models.publish_whole_next()
        elif state is not None:
            raise ValueError(
                "outer_state must be None for a peer without outer: pass the same "
                "outer as in the run that has saved it."
            )

    def start(self, params: optax.Params, *, weight: float = 1.0) -> "Pending":
        """Offers the neighbors a copy of this peer's model, and asks for their models.

        This method does not wait for the neighbors: the models travel while your
        program computes. To get the averaged model, call `mixed` on the result.

        Repeated exchanges move all peers toward a mean of their models, in which each
        model counts in proportion to its `weight`. For example, to let faster peers
        count more, pass the number of local steps since the last exchange. `finish`
        ignores these weights. If you passed `record` to `Peer`, `weight` must be 1.

        Raises:
          RuntimeError: If the library's launcher restarted this peer after another peer
            had finished, and no neighbor that is still training has answered. The peer
            then has no model to copy. If you restart the peer in another way, such as
            by hand, it trains from step 0 instead of raising this error. If you have a
            checkpoint, you can avoid the error: set `Peer.step` to the saved step
            before this call, and pass the saved model as `params`.
        """
        weight = float(check_interval("weight", weight, 0, 2.0**63, "neither"))
        if weight != 1 and self._record is not None:
            raise ValueError("weight must be 1 with record: replays have no weights.")
        self._check_open()
        # A step from a checkpoint may be an array.
        self.step = step = operator.index(self.step)
        if step == 0 and self._has_others and returns_too_late():
            self._record = None  # Closing it would replace that of the first process.
            raise RuntimeError(
                f"peer {self.index} was started again, but others have finished, and "
                "no neighbor that is still training has answered: use the models of "
                "those that have finished. A peer with a checkpoint can finish alone: "
                "assign its step to peer.step before the first start."
            )
        # With an outer optimizer, the local steps come before this call.
        computes_since = self._step_ended_at if self._outer else time.monotonic()
        own, is_sound = self._pack(params, step)
        snapshot, public = self._models.publish(step, own, is_sound)
        if self._may_be_common:
            self._may_be_common = False
            snapshot = snapshot._replace(digest=digest_of(snapshot.arrays))
        with self._transport.protocol() as protocol:
            protocol.ignored = frozenset(self.ignored)
            exchange = protocol.start(
                snapshot._replace(weight=weight), time.monotonic()
            )
        # After the offer, because a metric may still have to be computed.
        node = self._transport.node
        node.metrics = {name: float(x) for name, x in self.metrics.items()}
        node.step = step
        self.address = node.membership.own.address
        self.step += 1
        arguments = exchange, own, public, weight, computes_since
        return Pending(functools.partial(self._mixed, *arguments))

    def finish(self, params: optax.Params) -> optax.Params:
        """Returns the mean of the peers' models, which is the result of training.

        Call this method in every peer, after the last step. It waits for each neighbor
        that is not in `Peer.ignored`, until that neighbor calls `finish` too or
        disconnects. All models count equally in the mean. The arguments `compressor`
        and `radius` of `Peer`, which compress and clip models during training, do not
        apply here. Models with NaN or infinity are left out.

        Ignored or failed peers can split the run into groups. A group consists of peers
        that stay connected during this call, directly or through others. Two neighbors
        count as connected only if neither ignores the other. All peers of a group get
        the same result, bit for bit, and it includes all their finite models. Different
        groups can get different results. In rare cases, peers of one group can also
        miss a model or get different results: if lost connections come back during this
        call, or if several peers of `Peer(join=...)` fail during it.

        If the mean lacks any model, a warning is logged. With `Peer(join=...)`, there
        is no warning about peers that left before this call.
        """
        self._check_open()
        own, is_sound = self._models.pack(params)
        self._has_finished = True

        def present() -> set[int]:
            with self._transport.protocol() as protocol:
                protocol.ignored = frozenset(self.ignored)
                return protocol.present

        def average(means: Sequence[Mean]) -> Mean:
            counts = [mean.peers for mean in means]
            arrays = self._models.average([mean.arrays for mean in means], counts)
            arrays = jax.device_get(arrays)
            return Mean(arrays, sum(counts), digest_of(arrays))

        def fetch(round_: _last_model.Round) -> dict[int, Held]:
            with self._transport.protocol() as protocol:
                exchange = protocol.fetch(*round_, time.monotonic())
            decision = self._transport.decide(exchange, Patience(0.0, math.inf))
            assert isinstance(decision, Mix)
            return decision.models

        num_peers = self._schedule.tree(self.index, present()).num_peers
        rounds = _last_model.agree(
            self.index, self._schedule, own if is_sound else None, present, average
        )
        try:
            round_ = next(rounds)
            while True:
                round_ = rounds.send(fetch(round_))
        except StopIteration as end:
            mean = end.value or Mean(own, 0)
        if mean.peers < num_peers:
            logger.warning(
                "the last model of peer %d is the mean of only %d of %d peers: the "
                "others have ended, are out of reach, are not finite, are in their "
                "neighbors' Peer.ignored, or are connected to this peer only through "
                "ended or ignored peers",
                self.index,
                mean.peers,
                num_peers,
            )
        model = self._models.unpack(mean.arrays)
        return self._outer.rounded(model) if self._outer else model

    def close(self, timeout: float | None = None) -> None:
        """Disconnects this peer. Its neighbors continue without it.

        The peer first waits for neighbors that still need the last model that it has
        passed to `start`, or are still receiving the result of `finish`. It does not
        wait to deliver that last model to neighbors in `Peer.ignored`. If you pass a
        number as `timeout` to this method, the peer waits at most that many seconds.
        With the default of None, the total wait has no limit, but the peer gives up on
        a neighbor that stays silent for the time set with `Peer(timeout=...)`. That
        time is 10 seconds longer for a neighbor that is in the middle of sending or
        receiving a model.
        """
        with self._transport.protocol() as protocol:
            protocol.ignored = frozenset(self.ignored)
        self._transport.close(self._patience(timeout))
        if self._record is not None:
            self._record.close(begins=not self.step)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        # After an error, or Ctrl-C, end without waiting.
        self.close(None if error is None else 0.0)

    def _new_protocol(self, exchanged: optax.Params) -> Protocol:
        """Returns the protocol. With a compressor, changes begin at this model."""
        layout = self._models.layout
        # Packing also shows on which devices a model that is adopted belongs.
        own, is_sound = self._models.pack(exchanged)
        origin = None
        if layout.change and is_sound:
            origin, _ = self._models.publish(0, own, is_sound)
            origin = origin._replace(digest=digest_of(own))
        if self._outer:
            layout = self._outer.with_handover(layout)
        process = random.SystemRandom().getrandbits(30) + 1
        return Protocol(self.index, self._schedule, layout, process, origin)

    def _meet(self, seconds: float, seeds: Sequence[str]) -> None:
        """Waits for all neighbors, or for the model of one that already trains."""
        # After others have finished, nobody comes who is not there already.
        if self._has_others and returns_too_late():
            seconds = min(self._timeout, seconds)
        with self._transport.protocol() as protocol:
            exchange = protocol.meet(time.monotonic(), seconds)
        decision = self._transport.decide(exchange, self._patience(None))
        if isinstance(decision, Adopt):
            self.params = self._adopt(decision, lambda: self.params, during=None)
        with self._transport.protocol() as protocol:
            if seeds and not protocol.ever_connected:
                own = self._transport.node.membership.own.address
                _warnings.warn_of_nobody(own, seeds, self._transport.turned_away)

    def _check_open(self) -> None:
        if self._has_finished or self._transport.node.protocol.phase is Phase.CLOSING:
            raise RuntimeError(
                f"peer {self.index} has finished, or is closed: create a new Peer to "
                "train on."
            )

    def _pack(self, params: optax.Params, step: int) -> tuple[Packed, bool]:
        """Returns the model to offer, and whether it is finite."""
        leaves = self._models.leaves(params)
        were_steps_sound = True
        if self._outer:
            if step and self._outer.is_initial:
                self._outer.state = None  # from a checkpoint, but without outer_state
            leaves, were_steps_sound = self._outer.offered(leaves)
        own, is_sound = self._models.pack(leaves)
        self._warnings.warn_unless_finite(is_sound and were_steps_sound, step)
        return own, is_sound

    def _patience(self, timeout: float | None, computed: float = 0.0) -> Patience:
        now = time.monotonic()
        if timeout is None:
            # A neighbor may need longer than this peer, which has computed until now.
            return Patience(now, max(self._timeout, computed))
        # Negative numbers are valid, such as the time left after a deadline.
        if timeout not in (math.inf, -math.inf):
            check_interval("timeout", timeout, -math.inf, math.inf)
        return Patience(now, timeout, limit=now + timeout)

    def _mixed(
        self,
        exchange: Exchange,
        own: Packed,
        public: Arrays,
        weight: float,
        computes_since: float,
        timeout: float | None,
    ) -> optax.Params:
        """Completes the exchange of a step; see `Pending.mixed`."""
        if self._has_finished:
            raise RuntimeError(
                f"peer {self.index} has finished: call mixed first, and pass its "
                "result to finish."
            )
        step = exchange.step
        patience = self._patience(timeout, time.monotonic() - computes_since)
        with self._transport.protocol() as protocol:
            protocol.ignored = frozenset(self.ignored)
        decision = self._transport.decide(exchange, patience)
        self._warn_of_unreached()
        if isinstance(decision, Adopt):
            return self._adopt(decision, lambda: self._models.unpack(own), during=step)
        if self._schedule.staleness is not None:
            self._warnings.warn_of_late(decision.late, patience.seconds)
        models = decision.models
        self._remember(step, models)
        weights = {j: held.answer.weight for j, held in models.items()}
        factors = dict.fromkeys(weights, 1.0)
        if any(other != weight for other in weights.values()):
            is_average = self._schedule.is_average(self.index, step)
            factors = weight_factors(weight, weights, is_average)
        # A partner without a model has the weight 0, so that the program is the same.
        others = [
            (self._models.current(j, models[j]), mixing_weight * factors[j])
            if j in models
            else (public, 0.0)
            for j, mixing_weight in exchange.partners.items()
        ]
        mixed = self._models.mix(step, own, public, others)
        if self._outer is None:
            return mixed
        params = self._outer.step_toward(mixed, step)
        self._hand_over(step + 1)
        return params

    def _adopt(
        self, decision: Adopt, own: Callable[[], optax.Params], during: int | None
    ) -> optax.Params:
        """Adopts a neighbor's step, and returns its model, if that is finite.

        Otherwise, it returns `own()`. Without an outer optimizer, the caller adds the
        update of the step `during` which this happens, if any.
        """
        leader, held = decision
        # It repeats the leader's step: one step ahead, it would become a leader itself.
        self.step = held.answer.step
        self._may_be_common = False
        self._models.publish_whole_next()
        if self._outer and held.answer.kind is Kind.HANDOVER:
            self._outer.take_over(held.copy.arrays)
            model = self._outer.params()
        else:
            model = self._models.unpack(self._models.current(leader, held))
            model = model if is_finite(model) else own()
            if self._outer:
                # The leader has another outer optimizer, and sends what its local
                # steps have led to. That stands for the mean of its exchange.
                self._outer.state = None
                model = self._outer.step_toward(model, self.step)
                self.step += 1
        joined = during is None or self._outer is not None
        step = during if during is not None and not joined else self.step
        self._remember(step, {leader: held}, joined, caught_up=during is not None)
        if self._outer:
            self._hand_over(self.step)
        return model

    def _hand_over(self, step: int) -> None:
        assert self._outer
        snapshot = Snapshot(step, self._outer.handover())
        with self._transport.protocol() as protocol:
            protocol.hand_over(snapshot, time.monotonic())

    def _remember(
        self,
        step: int,
        models: dict[int, Held],
        joined: bool = False,
        caught_up: bool = False,
    ) -> None:
        """Adds an entry to the trace; see `Heard`."""
        steps = {j: held.answer.step for j, held in models.items()}
        processes = {j: held.answer.process for j, held in models.items()}
        processes[self.index] = self._transport.node.protocol.process
        heard = Heard(step, steps, time.time(), joined, caught_up, processes)
        self.trace.append(heard)
        self._step_ended_at = time.monotonic()
        if self._record is not None:
            self._record.add(heard)

    def _warn_of_unreached(self) -> None:
        if not self._unreached or time.monotonic() <= self._reached_by:
            return
        with self._transport.protocol() as protocol:
            unreached = self._unreached - protocol.ever_connected
        self._unreached = set()
        if unreached:
            transport = self._transport
            _warnings.warn_of_unreached(
                self.index, transport.listening, unreached, transport.turned_away
            )


class Pending:
    """`Peer.start` returns this object, which stands for an exchange in progress."""

    def __init__(self, finish: Callable[[float | None], optax.Params]):
        self._finish: Callable[[float | None], optax.Params] | None = finish
        self._result: Any = None

    def mixed(self, timeout: float | None = None) -> optax.Params:
        """Completes the exchange, and returns the model from which to continue.

        That model is the weighted average of this peer's model and the received models.
        If you passed an `outer` optimizer to `Peer`, this method instead uses the
        average for one outer step, and returns the model after that step.

        The argument `staleness` of `Peer` says which models this method waits for. With
        the default of 0, it waits for the current step's model from each connected
        neighbor that is not in `Peer.ignored`. With `staleness=k`, it also accepts a
        model that is up to `k` steps out of date. With `staleness=None`, it does not
        wait for new models, and uses the latest one that has arrived from each
        connected neighbor, however old. With a schedule of graphs, only the neighbors
        in the current step's graph count. With `Peer(join=...)`, only the peer that
        this peer is paired with in the current step counts.

        With `timeout=None`, the method gives up on a neighbor that stays silent for the
        time set with `Peer(timeout=...)`. If your program computed for longer than that
        between `start` and `mixed`, the computing time applies instead. With `outer`,
        the computing time also includes the local steps since the previous exchange. A
        neighbor that falls silent in the middle of a transfer gets 10 extra seconds. A
        number as `timeout` replaces these limits: the method then waits at most that
        many seconds in total. Once the method has given up on a silent neighbor, later
        steps do not wait for that neighbor until it responds again. But if the number
        that you pass as `timeout` ends the wait in the middle of a transfer, later
        steps can still wait for that neighbor. The average leaves out models that are
        still missing when the wait ends.

        With or without `outer`, this method may instead return a copy of a neighbor's
        model, so that this peer catches up. The peer asks for such a copy when it
        reconnects after losing all connections, if a neighbor has kept training with
        other peers. Unless `staleness` is None, it also asks when a neighbor is far
        ahead: with one fixed graph and `staleness=k`, by more than `k + 1` steps.

        Calling this method again returns the same result.
        """
        if self._finish is not None:
            self._result = self._finish(timeout)
            self._finish = None
        return self._result
