"""When a site without a period sends, receives, waits, and finishes.

This module only decides, from counts of steps and from `News`. What depends on the time
is in `_pace`. Each fragment goes through these phases, and only here:

    IDLE --Send--> SENT --news--> ARRIVED --Receive--> IDLE
                                     |
                                     +--if finishing--> DEFERRED --Receive--> IDLE

News of a round without the site's change, or of its divergence, makes a fragment of any
phase ARRIVED, with no steps to keep. But a round without any steps leaves it IDLE.

Lost steps make a site that reads `Site.batches` repeat their examples. So such a site
*carries over* the steps that have missed a round, into the fragment's next change.
"""

import dataclasses
import enum
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from decentral_jax.sites._protocol._pace import MOST_OFFERS
from decentral_jax.sites._protocol._pacing import Action, Counter
from decentral_jax.sites._protocol._spans import Ends

# A fragment carries steps over so many times in a row, and in the long run in about
# this share of its rounds. Such steps are stale, and a longer change stretches the
# outer step. Also, a site whose changes never count must return its examples.
MOST_CARRIES = 6
CARRIES_PER_ROUND = 0.1


class News(NamedTuple):
    """What the first process of a site tells all of them between two steps."""

    round: int  # the open one
    step: int  # of the run
    is_settled: bool  # whether each fragment has been exchanged at that step
    # The fragments that have had a round since the last news, each with the share to
    # keep of the steps since it was sent, and with whether that round has changed it.
    arrivals: list[tuple[int, float, bool]]
    divergences: int  # in a row, if one of these rounds has found the site diverged
    wanted: list[int]  # rounds for which to send now
    longest_delay: int  # in steps
    # Of a site that reads `Site.batches`.
    missed: Sequence[int] = ()  # the arrived fragments whose steps it can carry over
    batch: Ends | None = None  # its places, for the next step
    awaits_batch: bool = False
    # If the run ends with its data: how far it is in that, and where it ends.
    data_step: int | None = None
    last_step: int | None = None


class Send(NamedTuple):
    """Hand over the fragment of a round."""

    round: int
    steps: int
    weight: float
    batches: int  # of `Site.batches`, that these steps have used


class Receive(NamedTuple):
    """Continue a fragment from the common model, with a share of the steps since then.

    With the share 0, the site forgets what it has sent of the fragment, if anything.
    If it `carries_over`, the steps count from before the round that they have missed.
    """

    fragment: int
    kept: float
    carries_over: bool


class Forget(NamedTuple):
    """Free the copy of what was sent of a fragment, if there is one."""

    fragment: int


StreamingAction = Action | Send | Receive | Forget
Actions = Iterator[StreamingAction]


class Phase(enum.Enum):
    """Where a fragment of a site is in its exchange."""

    IDLE = enum.auto()
    SENT = enum.auto()
    # The common model has a result that the site's parameters lack.
    ARRIVED = enum.auto()
    # The same, at a site that finishes. It needs the result only to send the fragment
    # again, and until then holds no second model.
    DEFERRED = enum.auto()


@dataclasses.dataclass
class FragmentState:
    """All that a site knows about one fragment of its own parameters."""

    phase: Phase = Phase.IDLE
    steps: int = 0  # that its next change will hold
    weight: float = 0.0  # of these steps, as far as they are checked
    batches: int = 0  # that they have used
    kept: float = 0.0  # share of these steps to add to a result that has arrived
    has_sent_last_steps: bool = False  # of a site that finishes
    sent: Send | None = None  # its last change
    carries_over: bool = False  # as in `Receive`, for a result that has arrived
    carries_left: float = MOST_CARRIES

    def begin_change(self) -> None:
        self.steps = self.batches = 0
        self.weight = 0.0

    def note_arrival(self, kept: float, is_missed: bool) -> None:
        """Takes the result of a round, and decides which steps to keep."""
        sent = self.sent if self.phase is Phase.SENT else None
        self.carries_over = is_missed and self.carries_left >= 1
        if self.carries_over and sent:
            self.steps += sent.steps
            self.weight += sent.weight
            self.batches += sent.batches
        if self.carries_over and self.steps:
            self.carries_left -= 1
        else:
            self.carries_left = min(self.carries_left + CARRIES_PER_ROUND, MOST_CARRIES)
        self.kept = kept if sent or self.carries_over else 0.0
        self.phase = Phase.ARRIVED


class StreamingPacing(Counter):
    """Counts a site's steps for each fragment, and turns news into actions.

    Carry out each action before you take the next one, which may depend on its result.
    An action that raises does not count as done. Each process of a site has its own
    pacing: they get the same events, and so take the same actions.

    Attributes:
      delay: The steps from sending the last fragment to adopting its result.
      is_finishing: Whether the site waits for its last rounds.
      is_next_step_lost: Whether that step begins from outdated parameters.
    """

    def __init__(self, fragments: int, overlap: bool, step: int, num_steps: int | None):
        super().__init__(step, num_steps)
        self._overlap = overlap
        self._news = News(0, 0, True, [], 0, [], 0)
        self._fragments = [FragmentState() for _ in range(fragments)]
        self._offered: set[int] = set()  # rounds that have not ended
        self.delay = 0
        self.is_finishing = False
        self.is_next_step_lost = False

    @property
    def unsent(self) -> int:
        """The steps since the last one that is in the changes of all fragments."""
        return max(state.steps for state in self._fragments)

    @property
    def batch(self) -> Ends | None:
        """The places of the batch for the next step, as of the last news."""
        return None if self.is_at_end else self._news.batch

    @property
    def has_heard_of_batches(self) -> bool:
        """Whether the site has a batch, or knows that there is none for now."""
        return self.batch is not None or self._news.awaits_batch or self.is_at_end

    @property
    def follows_data(self) -> bool:
        return self._news.data_step is not None and not self.is_at_end

    def forget_steps(self) -> None:
        for state in self._fragments:
            state.phase, state.kept = Phase.ARRIVED, 0.0

    def forget_missed_steps(self) -> None:
        for state in self._fragments:
            if state.carries_over:
                state.kept = 0.0

    def use_batch(self) -> bool:
        """Returns whether a step has used up `batch`. A lost one leaves it in place."""
        is_lost, self.is_next_step_lost = self.is_next_step_lost, False
        for state in self._fragments:
            state.batches += not is_lost
        return not is_lost

    def note_step(self) -> None:
        super().note_step()
        for state in self._fragments:
            state.steps += 1

    def note_weight(self, weight: float) -> None:
        """Takes the sum of the weights that `Action.CHECK` has read."""
        for state in self._fragments:
            state.weight += weight

    def note_news(self, news: News) -> None:
        self._news = news
        self.note_position(news.round, news.step)
        self.step = max(self.step, news.data_step or 0)
        self._num_steps = news.last_step or self._num_steps
        self._offered = {number for number in self._offered if number >= news.round}
        for fragment, kept, has_changed in news.arrivals:
            state = self._fragments[fragment]
            if state.phase is Phase.SENT or (
                has_changed and state.phase is not Phase.ARRIVED
            ):
                trains_on = not (self.is_finishing or state.phase is Phase.DEFERRED)
                state.note_arrival(kept, trains_on and fragment in news.missed)
        if news.divergences:
            self._divergences = news.divergences
            self.forget_steps()
            if not self.is_finishing:
                self._take_back_lost_steps()

    def after_step(self) -> Actions:
        """Yields the actions that follow a step and its news. Most steps have none."""
        yield from self._exchange(self._news.wanted)
        has_sent = bool(self._in_phase(Phase.SENT))
        while self._must_wait:
            yield Action.LOOK
            wanted = self._news.wanted
            if has_sent and not self._overlap:
                # The next fragment follows the next step. But what was sent ahead waits
                # for the rounds before it, which may need this site.
                is_awaited = any(number > self.round for number in self._offered)
                wanted = [x for x in wanted if is_awaited and x == self.round]
            yield from self._exchange(wanted)
        yield from self.await_batch()

    def await_batch(self) -> Actions:
        """Yields actions until the site has a batch, or the data has ended.

        It goes on exchanging, because its last batches count only then, and because
        the others may need it for their quorum.
        """
        while self._news.awaits_batch and not self.is_at_end:
            yield Action.LOOK
            yield from self._exchange(self._news.wanted)

    def await_first_batch(self) -> Actions:
        """Like `await_batch`, for a loop that has taken its parameters already."""
        for action in self.await_batch():
            self.is_next_step_lost = True
            yield action
        if self.is_next_step_lost:
            # The loop's parameters lack what these exchanges have brought.
            self.forget_steps()

    def hand_in(self) -> Actions:
        """Yields the actions with which a leaving site sends each fragment once."""
        end = self.round + len(self._fragments) + (self.round in self._offered)
        yield from self._share_until(
            lambda: self.round >= end or not self._may_begin_round
        )

    def finish(self) -> Actions:
        """Yields the actions that take all fragments to the site's step."""
        if self.follows_data and self.unsent:
            # The data has not ended. Only a step ahead of the run begins a round now.
            self.step = max(self.step, min(self.step + 1, (self._num_steps or 0) - 1))
        last_step = self.step
        yield from self._share_until(lambda: self._has_ended(last_step))
        yield Action.AGREE
        yield Action.WAIT
        self._begin_anew()  # the site may train on, from the common model

    def _share_until(self, has_ended: Callable[[], bool]) -> Actions:
        yield Action.CHECK
        self.is_finishing = True
        try:
            yield Action.LOOK
            while not has_ended():
                yield from self._exchange([self.round])
                yield Action.LOOK
        finally:
            self.is_finishing = False
        yield Action.DISCARD
        yield from map(Forget, range(len(self._fragments)))
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._fragments = [FragmentState() for _ in self._fragments]

    def _in_phase(self, phase: Phase) -> list[int]:
        return [k for k, state in enumerate(self._fragments) if state.phase is phase]

    def _has_ended(self, last_step: int) -> bool:
        """Returns whether the run has settled, or has left a finishing site behind."""
        is_left_behind = self._common_step > last_step and not self.is_at_end
        return is_left_behind or (self._news.is_settled and not self.is_ahead)

    @property
    def _may_begin_round(self) -> bool:
        return self.is_ahead or not self._news.is_settled

    @property
    def _must_wait(self) -> bool:
        sent = self._in_phase(Phase.SENT)
        if not (sent and self._may_begin_round):
            return False
        oldest = max(self._fragments[fragment].steps for fragment in sent)
        return not self._overlap or oldest >= self._news.longest_delay

    def _exchange(self, wanted: list[int]) -> Actions:
        new = [x for x in wanted if x not in self._offered and self._may_begin_round]
        arrived = self._in_phase(Phase.ARRIVED)
        if arrived or new:
            yield Action.CHECK  # first, because an error would lose what is received
        for fragment in arrived:
            yield from self._take_result(fragment)
        for number in new:
            if number == self.round or len(self._in_phase(Phase.SENT)) < MOST_OFFERS:
                yield from self._send(number)

    def _take_result(self, fragment: int) -> Actions:
        state = self._fragments[fragment]
        if not self.is_finishing:
            yield Receive(fragment, state.kept, state.carries_over)
        elif state.has_sent_last_steps or not state.kept:
            state.kept = 0.0
            yield Forget(fragment)
        state.phase = Phase.DEFERRED if self.is_finishing else Phase.IDLE
        if state.kept:
            self.delay = state.steps
        else:
            state.begin_change()

    def _send(self, number: int) -> Actions:
        fragment = number % len(self._fragments)
        state = self._fragments[fragment]
        if state.phase is Phase.DEFERRED:
            # Otherwise, the change would undo what that round has brought.
            yield Receive(fragment, state.kept, state.carries_over)
            state.phase = Phase.IDLE
        state.sent = Send(number, state.steps, state.weight, state.batches)
        yield state.sent
        self._offered.add(number)
        state.phase = Phase.SENT
        state.has_sent_last_steps = self.is_finishing
        state.begin_change()
