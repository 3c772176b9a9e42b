"""The protocol of a peer, without sockets, threads, clocks, or JAX.

It takes what happens, with the time, and puts the messages to send into `outbox`:

- from the network: `link_changed`, `receive`, and `tick` a few times per second;
- from the program: `start` in each step, and then `decide` until the decision is no
  longer `Wait`. `meet`, `fetch`, and `close` begin other things that `decide` ends.

`_neighbor` says how a model travels. This module says what a peer asks for, whom it
answers, for whom it waits, and when it adopts a neighbor's model instead.
"""

import itertools
import math
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from decentral_jax._core.wording import printable
from decentral_jax.peers._neighbor import REPEAT, STALL, Neighbor, Want
from decentral_jax.peers._schedule import LAST, Graph, Schedule
from decentral_jax.peers._transfers import Download, Held, Layout, Offers, Snapshot
from decentral_jax.peers._warnings import warn_of_refusal
from decentral_jax.peers._wire import (
    Ack,
    Cancel,
    Kind,
    Phase,
    Piece,
    ProtocolMessage,
    Request,
    Status,
)

# Which phase may follow which, and why. Each may also end in CLOSING or FAILED.
TRANSITIONS = {
    Phase.MEETING: {
        Phase.TRAINING: "all neighbors are new, too, or the time is up",
        Phase.FOLLOWING: "a neighbor has trained",
    },
    Phase.TRAINING: {
        Phase.ALONE: "the last link has gone down",
        Phase.FOLLOWING: "a neighbor is so far ahead that it no longer waits",
        Phase.FINISHING: "the program asks for one last model",
    },
    Phase.ALONE: {
        Phase.RETURNED: "a link is up again",
        Phase.FINISHING: "the program asks for one last model",
    },
    Phase.RETURNED: {
        Phase.TRAINING: "all neighbors are new or were alone, or the time is up",
        Phase.FOLLOWING: "a neighbor has trained with others, however few steps",
        Phase.ALONE: "the last link has gone down",
        Phase.FINISHING: "the program asks for one last model",
    },
    Phase.FOLLOWING: {
        Phase.TRAINING: "the leader's model has arrived, or the leader is lost",
        Phase.MEETING: "the leader is lost",
        Phase.RETURNED: "the leader is lost",
        Phase.FINISHING: "the program asks for one last model",
    },
    Phase.FINISHING: {},
    Phase.CLOSING: {},
    Phase.FAILED: {},
}
SOURCES = 3  # peers that a newcomer meets, if it has no fixed list


class Exchange(NamedTuple):
    """The models that a peer waits for."""

    step: int = 0
    partners: Mapping[int, float] = {}  # their mixing weights, by their numbers
    kind: Kind = Kind.STEP
    least: int = 0  # the least step that will do


class Patience(NamedTuple):
    """How long a peer waits."""

    since: float  # the time at which it began to wait
    seconds: float  # for a neighbor that is silent
    limit: float = math.inf  # the time at which it stops waiting in any case


class Wait(NamedTuple):
    """Decide again at this time, or as soon as anything happens."""

    until: float


class Mix(NamedTuple):
    """Go on, with the models that have arrived."""

    models: dict[int, Held]
    late: Collection[int] = ()  # partners that are connected, but too late


class Adopt(NamedTuple):
    """Go on from a neighbor's model and step, in place of this peer's."""

    leader: int
    model: Held


class _Following(NamedTuple):
    """Whom a peer follows, and the phase in which it has decided so."""

    leader: Neighbor
    came_from: Phase
    model: Held | None = None


class Protocol:
    """One peer.

    Args:
      index: Its number.
      schedule: Its partners in each step.
      layout: The arrays that it exchanges.
      process: A random number; see `Heard.processes`.
      origin: The model to which its first change applies, with a digest.

    Attributes:
      outbox: Messages with the numbers of their receivers. Whoever sends them removes
        them. They may get lost, but should arrive in this order.
      ignored: Neighbors whose models it does not use.
      received: Bytes of models that have arrived.
      ever_connected: Neighbors whose links have been up.
      has_news: Whether a `Wait` may have ended early. Whoever then lets the program
        decide again resets it.
    """

    def __init__(
        self,
        index: int,
        schedule: Schedule,
        layout: Layout,
        process: int,
        origin: Snapshot | None = None,
    ):
        self.index = index
        self.process = process
        self.phase = Phase.MEETING
        self.outbox: list[tuple[int, ProtocolMessage]] = []
        self.ignored: Collection[int] = ()
        self.received = 0
        self.ever_connected: set[int] = set()
        self.has_news = False
        self.neighbors: dict[int, Neighbor] = {}
        self._schedule = schedule
        self._layout = layout
        self._numbers = itertools.count()  # for requests and snapshots
        self._step = 0  # the latest one that it has begun, adopted, or handed over
        self._has_trained = False
        self._offers = {kind: Offers(layout.max_changes) for kind in Kind}
        self._following: _Following | None = None
        self._meeting_ends = -math.inf
        self._asked_for_statuses = -math.inf
        self._error: Exception | None = None
        if origin:
            self._offers[Kind.STEP].begin(self._named(origin))
        if isinstance(schedule, Graph):
            for j in schedule.neighbors(index):
                self._add_neighbor(j)

    @property
    def present(self) -> set[int]:
        """The neighbors whose links are up, and that are not ignored."""
        return {
            j
            for j, neighbor in self.neighbors.items()
            if neighbor.is_up and j not in self.ignored
        }

    # What the program does.

    def meet(self, now: float, seconds: float) -> Exchange:
        """Begins to wait for the neighbors, for some seconds at most."""
        self._meeting_ends = now + seconds
        self._ask_for_statuses(now)
        return Exchange()

    def start(self, snapshot: Snapshot, now: float) -> Exchange:
        """Offers the model of a step, and asks the partners of that step for theirs."""
        step = self._step = snapshot.step
        self._has_trained = True
        self._notice_if_alone(now)
        weights = self._schedule.weights(self.index, step, self.present)
        partners = {j: w for j, w in weights.items() if j not in self.ignored}
        if not isinstance(self._schedule, Graph):
            snapshot = snapshot._replace(partner=next(iter(partners), self.index))
        snapshot = self._named(snapshot)
        self._offers[Kind.STEP].add(snapshot)
        # Whoever follows now would miss this exchange, and must wait for its result.
        self._offers[Kind.HANDOVER] = Offers()
        want = Want(Kind.STEP, *self._schedule.usable(step))
        for j in partners:
            neighbor = self.neighbors[j]
            neighbor.wanted = want
            if neighbor.download and neighbor.download.request.least > want.least:
                neighbor.cancel()  # The program has gone back to an earlier step.
            if self._schedule.staleness is not None:
                neighbor.due = want
            if self._schedule.staleness == 0:
                neighbor.owed.append(snapshot)
        self._ask_and_serve_all(now)
        return Exchange(step, partners, Kind.STEP, want.least)

    def hand_over(self, snapshot: Snapshot, now: float) -> None:
        """Offers the outer state with which the next step's local steps begin."""
        self._step = snapshot.step
        self._offers[Kind.HANDOVER].add(self._named(snapshot))
        self._ask_and_serve_all(now)

    def fetch(
        self,
        kind: Kind,
        step: int,
        snapshot: Snapshot | None,
        sources: Collection[int],
        now: float,
    ) -> Exchange:
        """Begins a round of `_last_model`: offers a snapshot, and asks for others."""
        if self.phase not in (Phase.FINISHING, Phase.FAILED):
            self._enter(Phase.FINISHING, now)
        if snapshot:
            self._offers[kind].add(self._named(snapshot))
        # A late answer to an earlier round must not count in this one.
        for neighbor in self.neighbors.values():
            neighbor.cancel()
            neighbor.wanted = None
        want = Want(kind, step, step)
        for j in sources:
            neighbor = self.neighbors[j]
            neighbor.wanted = want
            neighbor.held = None
            if snapshot:
                neighbor.due = want
        self._ask_and_serve_all(now)
        return Exchange(step, dict.fromkeys(sources, 1.0), kind, step)

    def close(self, now: float) -> Exchange:
        """Begins to wait until the neighbors have what they need from this peer."""
        if self.phase is not Phase.FAILED:
            self._enter(Phase.CLOSING, now)
        return Exchange()

    def fail(self, error: Exception, now: float) -> None:
        """Lets all further decisions raise an error."""
        self._error = error
        self.has_news = True
        self._enter(Phase.FAILED, now)

    def decide(
        self, exchange: Exchange, patience: Patience, now: float
    ) -> Wait | Mix | Adopt:
        """Says what to do now. Only `Wait` may be followed by the same question."""
        if self._error is not None:
            raise self._error
        decision = None
        while decision is None:  # until a phase has something to say
            match self.phase:
                case Phase.ALONE if self.present:
                    self._return(patience, now)
                case Phase.MEETING | Phase.RETURNED:
                    decision = self._decide_meeting(patience, now)
                case Phase.FOLLOWING:
                    decision = self._decide_following(patience, now)
                case Phase.CLOSING if exchange.partners:
                    decision = self._mix(exchange)  # Nothing more will arrive.
                case Phase.CLOSING:
                    decision = self._decide_closing(patience, now)
                case _:
                    decision = self._decide_exchange(exchange, patience, now)
        if not isinstance(decision, Wait):
            return decision
        if now >= patience.limit:
            return self._mix(exchange)
        return Wait(min(decision.until, patience.limit))

    # What the network does.

    def link_changed(self, peer: int, is_up: bool, now: float) -> None:
        """Notes that messages can travel to and from a neighbor, or no longer."""
        if peer not in self.neighbors:
            self._add_neighbor(peer)
        neighbor = self.neighbors[peer]
        neighbor.set_link(is_up)
        self.has_news = True
        if not isinstance(self._schedule, Graph) and not is_up:
            neighbor.wanted = None  # It may return many steps later.
        following = self._following
        if following and following.leader is neighbor and not following.model:
            self._stop_following(now)  # A new process may have an untrained model.
        if is_up:
            self.ever_connected.add(peer)
        self._notice_if_alone(now)
        if is_up and neighbor in self._unmet():
            self._tell_status(neighbor, now, is_question=True)
        self._ask(neighbor, now)

    def receive(self, sender: int, message: ProtocolMessage, now: float) -> None:
        """Takes a message."""
        neighbor = self.neighbors.get(sender)
        if neighbor is None or not neighbor.is_up:
            return
        download = neighbor.download, neighbor.answer
        silent_since = neighbor.silent_since
        match message:
            case Status():
                self._take_status(neighbor, message, now)
            case Request():
                self._take_request(neighbor, message, now)
            case Piece():
                self._take_piece(neighbor, message, now)
            case Ack():
                neighbor.note_ack(message, now)
            case Cancel():
                neighbor.note_cancel(message)
        # Most messages change no decision, and waking the program takes time.
        self.has_news |= (
            self.phase is not Phase.TRAINING
            or isinstance(message, Status)
            or download != (neighbor.download, neighbor.answer)
            or neighbor.silent_since < silent_since
        )

    def tick(self, now: float) -> None:
        """Sends what was held back, and repeats what may have been lost."""
        for neighbor in self.neighbors.values():
            neighbor.repeat_if_due(now)
        if now >= self._asked_for_statuses + REPEAT:
            self._ask_for_statuses(now)

    # Phases. A `_decide` method returns None if it has entered another one.

    def _enter(self, phase: Phase, now: float) -> None:
        assert phase in (*TRANSITIONS[self.phase], Phase.CLOSING, Phase.FAILED)
        self.phase = phase
        if phase is not Phase.FOLLOWING:
            self._following = None
        if phase in (Phase.FOLLOWING, Phase.FINISHING):
            for neighbor in self.neighbors.values():
                neighbor.cancel()
                if phase is Phase.FINISHING:
                    neighbor.wanted = None
        self._ask_and_serve_all(now)
        self._tell_those_who_wait(now)

    def _notice_if_alone(self, now: float) -> None:
        may_be = self._has_trained and Phase.ALONE in TRANSITIONS[self.phase]
        has_link = (neighbor.is_up for neighbor in self.neighbors.values())
        if may_be and self.ever_connected and not any(has_link):
            self._enter(Phase.ALONE, now)

    def _return(self, patience: Patience, now: float) -> None:
        """Meets the neighbors again. They may have gone on together."""
        for neighbor in self.neighbors.values():
            neighbor.held = None
        self._enter(Phase.RETURNED, now)
        self.meet(now, patience.seconds)

    def _decide_meeting(self, patience: Patience, now: float) -> Wait | None:
        if leader := self._most_trained():
            self._follow(leader, now)
            return None
        until = self._meeting_ends
        # A neighbor that has met all of its own begins, and then waits for this peer:
        # for its timeout, or not at all if `staleness` is None.
        if any(x.request and x.first_status for x in self.neighbors.values()):
            waits = 0.0 if self._schedule.staleness is None else patience.seconds
            until = min(until, patience.since + waits)
        knows_whom = isinstance(self._schedule, Graph) or self.present
        if now < until and (self._unmet() or not knows_whom):
            return Wait(until)
        self._enter(Phase.TRAINING, now)
        return None

    def _decide_exchange(
        self, exchange: Exchange, patience: Patience, now: float
    ) -> Wait | Mix | None:
        if self.phase is Phase.TRAINING and (leader := self._far_ahead(exchange)):
            self._follow(leader, now)
            return None
        deadlines = []
        for j in exchange.partners:
            neighbor = self.neighbors[j]
            if self._is_awaited(neighbor, exchange):
                deadline = _deadline(neighbor, patience)
                if now < deadline:
                    deadlines.append(deadline)
                else:
                    neighbor.is_late = True
        return Wait(min(deadlines)) if deadlines else self._mix(exchange)

    def _follow(self, leader: Neighbor, now: float) -> None:
        self._following = _Following(leader, self.phase)
        leader.heard_at = now
        self._enter(Phase.FOLLOWING, now)

    def _decide_following(self, patience: Patience, now: float) -> Wait | Adopt | None:
        assert self._following
        leader, came_from, model = self._following
        if model:
            return self._adopt(leader, model, now)
        # A program that hardly waits goes on meanwhile, and adopts in a later step.
        deadline = max(_deadline(leader, patience), leader.heard_at + STALL)
        if came_from is Phase.MEETING:
            deadline = max(deadline, self._meeting_ends)
        if leader.download and now < deadline:
            return Wait(deadline)
        self._stop_following(now)
        return None

    def _stop_following(self, now: float) -> None:
        """Forgets why the leader was chosen, so that it is not chosen again at once."""
        assert self._following
        leader = self._following.leader
        leader.cancel()
        leader.answer = None
        leader.first_status = None
        self._enter(self._following.came_from, now)

    def _adopt(self, leader: Neighbor, model: Held, now: float) -> Adopt:
        """Forgets this peer's own models, and all that it wanted or owed."""
        if model.answer.step <= self._step:
            self.process += 1  # Its steps will repeat.
        self._step = model.answer.step
        self._offers = {kind: Offers(self._layout.max_changes) for kind in Kind}
        for neighbor in self.neighbors.values():
            neighbor.wanted = None
            neighbor.due = None
            neighbor.owed.clear()
        self._enter(Phase.TRAINING, now)
        return Adopt(leader.index, model)

    def _decide_closing(self, patience: Patience, now: float) -> Wait | Mix:
        deadlines = [
            _deadline(neighbor, patience)
            for neighbor in self.neighbors.values()
            if self._delays_closing(neighbor)
        ]
        until = max(deadlines, default=now)
        return Wait(until) if now < until else Mix({})

    # Whom to meet, to follow, to wait for, and to use.

    def _unmet(self) -> list[Neighbor]:
        """Returns the neighbors whose statuses this peer needs in order to begin."""
        if self.phase not in (Phase.MEETING, Phase.RETURNED):
            return []
        chosen: Iterable[int] = self.neighbors
        if not isinstance(self._schedule, Graph):
            # Numbers are random, so that newcomers choose different peers.
            chosen = sorted(self.present, key=self.index.__xor__)[:SOURCES]
        neighbors = map(self.neighbors.__getitem__, chosen)
        return [x for x in neighbors if x.first_status is None and not x.is_refused]

    def _most_trained(self) -> Neighbor | None:
        """Returns the best of the neighbors that had trained when this peer met them.

        Later statuses do not count: peers that meet as new ones may each continue from
        a checkpoint of their own. Only a new peer follows one that has trained alone.
        """
        ranks = {}
        for j in self.present:
            status = self.neighbors[j].first_status
            if status is None or not status.step:
                continue
            was_alone = status.phase in (Phase.ALONE, Phase.RETURNED)
            if self.phase is Phase.MEETING or not was_alone:
                ranks[j] = not was_alone, status.step
        return self._highest(ranks)

    def _far_ahead(self, exchange: Exchange) -> Neighbor | None:
        """Returns the neighbor that is furthest ahead, if any no longer waits."""
        present = self.present
        steps = {j: x.step for j in present if (x := self.neighbors[j].answer)}
        own = self.index, exchange.step
        is_behind = self._schedule.is_behind
        if any(is_behind(*own, j, step, present) for j, step in steps.items()):
            return self._highest(steps)
        return None

    def _highest(self, ranks: Mapping[int, tuple[bool, int] | int]) -> Neighbor | None:
        best = max(ranks, key=lambda j: (ranks[j], j), default=None)
        return None if best is None else self.neighbors[best]

    def _is_awaited(self, neighbor: Neighbor, exchange: Exchange) -> bool:
        """Returns whether a partner's model is missing, and may still come in time."""
        if not neighbor.download or neighbor.index in self.ignored:
            return False
        if exchange.kind is not Kind.STEP:
            return not (neighbor.status and neighbor.status.phase is Phase.CLOSING)
        return not (
            self._schedule.staleness is None
            or neighbor.is_late
            or self._usable(neighbor, exchange)
            or neighbor.skips(exchange.step)
        )

    def _delays_closing(self, neighbor: Neighbor) -> bool:
        """Returns whether a neighbor still needs a model of this peer."""
        upload = neighbor.upload
        if neighbor.index in self.ignored:
            return upload is not None and upload.answer.kind is Kind.RESULT
        is_owed = neighbor.is_up and neighbor.lacks_due and not neighbor.is_refused
        return upload is not None or is_owed

    def _usable(self, neighbor: Neighbor, exchange: Exchange) -> Held | None:
        """Returns the model of a partner, if an exchange may use it."""
        held = neighbor.held
        if held is None or neighbor.index in self.ignored:
            return None
        # If any model will do, that of a neighbor that has ended would do forever.
        if self._schedule.staleness is None and exchange.kind is Kind.STEP:
            return held if neighbor.is_up else None
        return held if held.answer.step >= exchange.least else None

    def _mix(self, exchange: Exchange) -> Mix:
        """Ends an exchange, and frees the models that nobody needs any longer."""
        models = {}
        late = []
        for j in exchange.partners:
            neighbor = self.neighbors[j]
            if held := self._usable(neighbor, exchange):
                models[j] = held
                continue
            neighbor.release(exchange.step)
            if neighbor.wanted is None:  # It had another partner.
                neighbor.due = None
            elif neighbor.is_up and not neighbor.skips(exchange.step):
                late.append(j)
        if self._schedule.staleness == 0 and not self._layout.change:
            for neighbor in self.neighbors.values():
                if neighbor.held and neighbor.held.answer.step <= exchange.step:
                    neighbor.held = None
        return Mix(models, late)

    # Requests and answers.

    def _ask_and_serve_all(self, now: float) -> None:
        # Requests come first, so that they do not queue behind this peer's own model.
        for neighbor in self.neighbors.values():
            self._ask(neighbor, now)
        waiting = [x for x in self.neighbors.values() if x.request]
        for neighbor in sorted(waiting, key=lambda x: x.turn):
            self._serve(neighbor)

    def _ask(self, neighbor: Neighbor, now: float) -> None:
        """Requests what this peer wants, unless it still waits for an answer."""
        if neighbor.download or not neighbor.is_up or neighbor.is_refused:
            return
        want = None
        if self._following:
            if self._following.leader is neighbor and not self._following.model:
                want = Want(Kind.HANDOVER, 0, LAST)
        elif self.phase in (Phase.TRAINING, Phase.FINISHING, Phase.CLOSING):
            want = neighbor.wanted
        if want:
            kind = Kind.STEP if want.kind is Kind.HANDOVER else want.kind
            neighbor.ask(want, self._offers[kind].origin, now)

    def _serve(self, neighbor: Neighbor) -> None:
        """Answers a neighbor's request, if this phase allows it."""
        request = neighbor.request
        if request is None or self.phase in (Phase.FOLLOWING, Phase.FAILED):
            return
        kind = request.kind
        # Others would follow a peer that is ahead only because it waited for nobody.
        if kind is Kind.STEP and self.phase in (Phase.ALONE, Phase.RETURNED):
            return
        # Neighbors that never wait would ask forever, and keep this peer from closing.
        if self.phase is Phase.CLOSING and not neighbor.lacks_due:
            return
        has_same_outer = request.handover_layout == self._layout.handover_name
        if kind is Kind.HANDOVER and not (self._layout.handover and has_same_outer):
            kind = Kind.STEP
        neighbor.serve(kind, self._offers[kind])

    def _take_request(self, neighbor: Neighbor, request: Request, now: float) -> None:
        if request.layout != self._layout.name:
            self._tell_status(neighbor, now)
            return
        is_new = neighbor.note_request(request)
        self._serve(neighbor)
        # In the usual case, this peer is about to begin the step that is asked for.
        is_usual = is_new and self.phase is Phase.TRAINING
        if neighbor.request and not (is_usual and self._step <= request.best):
            self._tell_status(neighbor, now)

    def _take_piece(self, neighbor: Neighbor, piece: Piece, now: float) -> None:
        was_receiving = neighbor.is_receiving
        self.received += len(piece.data)
        if download := neighbor.take(piece, now):
            self._take_download(neighbor, download)
        if self._following and not was_receiving:
            self._tell_those_who_wait(now)  # It now knows at which step it will join.
        self._ask(neighbor, now)

    def _take_download(self, neighbor: Neighbor, download: Download) -> None:
        held = download.result()
        if held and held.answer.kind is not Kind.HANDOVER:
            neighbor.held = held
        wanted = neighbor.wanted
        if self._following:
            self._following = self._following._replace(model=held)
        elif wanted and (
            held.answer.step >= wanted.least
            if held
            else download.request.best == wanted.best
        ):
            neighbor.wanted = None

    # Statuses.

    def _ask_for_statuses(self, now: float) -> None:
        self._asked_for_statuses = now
        for neighbor in self._unmet():
            if neighbor.is_up:
                self._tell_status(neighbor, now, is_question=True)

    def _tell_those_who_wait(self, now: float) -> None:
        for neighbor in self.neighbors.values():
            if neighbor.request:
                self._tell_status(neighbor, now)

    def _tell_status(
        self, neighbor: Neighbor, now: float, *, is_question: bool = False
    ) -> None:
        step: int | None = self._step
        if self._following:
            leader = self._following.leader
            has_begun = leader.is_receiving or self._following.model
            step = leader.answer.step if has_begun and leader.answer else None
        is_busy = any(self._is_delayed_by(x, now) for x in self.neighbors.values())
        name = self._layout.name
        neighbor.send(Status(self.phase, name, step, is_busy, is_question))

    def _is_delayed_by(self, neighbor: Neighbor, now: float) -> bool:
        """Returns whether a model of a neighbor is on its way, or will be next."""
        if neighbor.download is None or now >= neighbor.silent_since:
            return False
        return neighbor.is_receiving or not neighbor.skips(self._step)

    def _take_status(self, neighbor: Neighbor, status: Status, now: float) -> None:
        if status.is_question:
            self._tell_status(neighbor, now)
        if status.layout != self._layout.name:
            self._refuse(neighbor, status.layout, now)
            return
        neighbor.status = status
        if status.phase is Phase.FOLLOWING:
            neighbor.is_late = False
        elif neighbor.first_status is None:
            neighbor.first_status = status
        if status.is_busy:
            neighbor.heard_at = now + 2 * REPEAT  # It says so once per repetition.

    def _refuse(self, neighbor: Neighbor, layout: str, now: float) -> None:
        """Leaves out a neighbor with another model, or fails if this peer is new."""
        problem = (
            f"peer {neighbor.index} trains a different model, {printable(layout)}, "
            f"instead of {self._layout.name}: start all peers with the same program, "
            "and with the same topology and compressor"
        )
        phase = self._following.came_from if self._following else self.phase
        if phase is Phase.MEETING:
            self.fail(ValueError(f"{problem}."), now)
        elif not neighbor.is_refused:
            warn_of_refusal(f"a neighbor of peer {self.index}", problem)
        neighbor.refuse()

    def _add_neighbor(self, peer: int) -> None:
        def send(message: ProtocolMessage) -> None:
            self.outbox.append((peer, message))

        self.neighbors[peer] = Neighbor(peer, self._layout, self._numbers, send)

    def _named(self, snapshot: Snapshot) -> Snapshot:
        name = snapshot.digest or f"{self.process}-{next(self._numbers)}"
        return snapshot._replace(name=name, process=self.process)


def _deadline(neighbor: Neighbor, patience: Patience) -> float:
    """Returns the time at which a neighbor has been silent for too long."""
    return max(patience.since, neighbor.silent_since) + patience.seconds
