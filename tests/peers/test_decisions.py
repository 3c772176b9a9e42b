"""One peer's protocol, fed by hand: what it says and decides after each message."""

import math

import numpy as np
import pytest

from decentral_jax.peers._protocol import Adopt, Mix, Wait
from decentral_jax.peers._schedule import Pairs
from decentral_jax.peers._transfers import ArrayType, Offers, Snapshot
from decentral_jax.peers._wire import (
    Ack,
    Cancel,
    Form,
    Kind,
    Phase,
    Piece,
    Request,
    Status,
)
from tests.support.peers.rig import MODEL, PLAIN, TYPES, Rig
from tests.support.peers.world import complete, use_small_pieces

BYTES = 64

OUTER = PLAIN._replace(handover_name="outer", handover=TYPES)
COMPRESSED = PLAIN._replace(change=[ArrayType((1,), np.dtype("f8"))])


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    use_small_pieces(monkeypatch)


def test_messages_without_a_link_are_ignored():
    rig = Rig(links=[1]).request(2, 5).request(9, 5)
    assert not rig.served(2)


def test_news_that_no_message_brings():
    rig = Rig()
    for event in lambda: rig.link(1, False), lambda: rig.protocol.fail(OSError(), 0.0):
        rig.protocol.has_news = False
        event()
        assert rig.protocol.has_news


# Waiting.


@pytest.mark.slow
def test_who_is_reported_as_late():
    rig = Rig(complete(5), links=[1, 2, 3]).answer(1, 5).status(2, Phase.CLOSING)
    assert rig.decide() == Wait(3.0)
    mix = rig.wait(3).decide()
    assert ([*mix.models], mix.late) == ([1], [3])


@pytest.mark.slow
def test_a_late_neighbor_is_awaited_again_after_any_sign_of_life():
    for sign in (
        lambda rig: rig.request(1, 2),
        lambda rig: rig.answer(1, 5),
        lambda rig: rig.status(1, Phase.FOLLOWING, 6),
    ):
        rig = Rig(complete(2), links=[1])
        rig.wait(3).decide()
        assert isinstance(rig.start(6).decide(), Mix)
        sign(rig)
        assert isinstance(rig.start(7).decide(), Wait)


def test_who_is_not_awaited():
    assert Rig(complete(3, None)).decide() == Mix({}, [1, 2])
    rig = Rig().answer(1, 5).answer(2, 5, ())
    rig.protocol.ignored = {1, 2}
    assert rig.decide().models == {}
    # One has adopted a later step, and the other one's model is new enough.
    rig = Rig(complete(3, 2)).status(1, step=7).answer(2, 5)
    assert [*rig.start(6).decide().models] == [2]


def test_a_status_holds_until_a_model_follows():
    rig = Rig(complete(2), links=[1]).status(1, Phase.FOLLOWING, None)
    assert rig.decide() == Mix({}, [])
    assert isinstance(rig.answer(1, 5, range(2)).decide(), Wait)


@pytest.mark.slow
def test_each_piece_and_acknowledgment_prolongs_the_wait():
    rig = Rig(complete(2), links=[1]).answer(1, 5, range(2))
    assert rig.wait(8).answer(1, 5, range(2, 4)).decide() == Wait(8 + 10 + 3)
    rig = Rig(complete(2), links=[1]).request(1, 5)
    assert rig.wait(2).hear(1, Ack(rig.last.number, 0)).decide() == Wait(2 + 10 + 3)
    assert rig.wait(2).hear(1, Ack(rig.last.number, 8)).decide() == Wait(4 + 10 + 3)
    assert rig.wait(2).hear(1, Ack(rig.last.number, 8)).decide() == Wait(4 + 10 + 3)
    # A neighbor that has stopped does not even begin.
    rig = Rig(complete(2), links=[1]).answer(1, 5).start(6).request(1, 6)
    assert rig.decide() == Wait(3)


@pytest.mark.slow
def test_a_peer_is_busy_while_a_model_is_on_its_way_to_it():
    rig = Rig().answer(1, 5, range(2))
    assert rig.own_status().is_busy
    assert not rig.wait(11).own_status().is_busy
    # An upload alone does not delay it.
    rig = Rig().answer(1, 5).request(1, 5)
    assert not rig.hear(1, Ack(rig.last.number, 8)).own_status().is_busy
    # A follower is busy, too, although its leader takes part in later steps only.
    rig = Rig().following().answer(1, 20, range(2)).status(1, step=20)
    assert rig.own_status().is_busy


# Models that it keeps.


def test_a_newer_model_is_kept_for_its_step():
    rig = Rig(complete(2), links=[1]).answer(1, 6)
    rig.decide()
    assert [*rig.start(6).decide().models] == [1]


def test_a_model_serves_several_steps_within_the_staleness():
    rig = Rig(complete(2, 2), links=[1]).answer(1, 5)
    rig.decide()
    assert [*rig.start(6).decide().models] == [1]


@pytest.mark.slow
def test_a_model_is_not_kept_for_a_neighbor_that_was_too_late():
    rig = Rig(complete(2), links=[1])
    rig.wait(3).decide()
    assert rig.start(6).request(1, 5).served(1) == {6}


def test_an_acknowledgment_frees_only_the_models_up_to_its_own():
    rig = Rig(complete(2), links=[1]).request(1, 5).start(6)
    rig.hear(1, Ack(rig.last.number, BYTES)).served(1)
    assert rig.start(7).request(1, 6).served(1) == {6}


def test_an_answer_to_an_earlier_request_does_not_settle_the_next_one():
    rig = Rig(Pairs(), links=[1]).answer(1, 5, range(2)).start(6)
    assert rig.answer(1, 5, range(2, 8)).said(1, Request)[-1].least == 6
    rig = Rig(Pairs(), links=[1]).start(6).answer(1, 6, (), form=Form.WITHHELD)
    assert rig.said(1, Request)[-1].least == 6


def test_a_partner_that_joins_again_is_not_asked_for_an_old_step():
    rig = Rig(Pairs(), links=[1])
    rig.link(2, True)
    rig.link(1, True)
    assert len(rig.said(1, Request)) == 2
    rig.link(1, False, True)
    assert not rig.said(1, Request)


def test_changes_lead_only_forward_and_without_gaps():
    def offers(*steps):
        found = Offers(max_changes=5)
        snapshots = [
            Snapshot(abs(t), (), [t] if t > 0 else None, name=str(abs(t)))
            for t in steps
        ]
        for snapshot in snapshots:
            found.add(snapshot)
        return found, snapshots

    found, (_, second, third) = offers(1, 2, 3)
    assert found.changes("1", third) == [[2], [3]]
    assert found.changes("3", second) is None
    # A step is missing, or has no change.
    for steps in (1, 3), (1, -2):
        found, (_, last) = offers(*steps)
        assert found.changes("1", last) is None
    assert PLAIN.max_changes == 0


@pytest.mark.parametrize("kind", [Kind.STEP, Kind.HANDOVER])
def test_changes_of_what_it_does_not_hold_are_refused(kind, caplog):
    rig = Rig(layout=OUTER)
    if kind is Kind.HANDOVER:
        rig.answer(1, 20).decide()
    rig.answer(1, 5, (), kind=kind, form=Form.CHANGES)
    assert "continuing without peer 1" in caplog.text


# Requests.


@pytest.mark.slow
def test_requests_are_repeated_once_per_second_and_acknowledged_in_batches(monkeypatch):
    rig = Rig(step=None, meet=60.0).status(1, Phase.MEETING, 0)
    for _ in range(25):
        rig.wait(0.1).protocol.tick(rig.now)
    assert len(rig.said(2, Status)) == 3
    rig = Rig()
    for _ in range(25):
        rig.wait(0.1).protocol.tick(rig.now)
    assert len(rig.said(1, Request)) == 3
    monkeypatch.setattr("decentral_jax.peers._neighbor.WINDOW", 4 * 24)
    assert [x.received for x in rig.answer(1, 5).said(1, Ack)] == [0, 24, 48, 64]


def test_requests_are_answered_in_the_order_of_their_arrival():
    rig = Rig().request(2, 6).request(1, 6).start(6)
    assert next(j for j, x in rig.protocol.outbox if isinstance(x, Piece)) == 2


def test_a_new_request_or_a_cancel_ends_what_was_under_way():
    for replace in lambda rig: rig.request(1, 9), lambda rig: rig.hear(1, Cancel(0)):
        rig = Rig().request(1, 5)
        first = rig.last
        replace(rig).served(1)
        assert not rig.hear(1, Ack(first.number, 16)).served(1)
    assert not Rig().request(1, 6).hear(1, Cancel(0)).start(6).served(1)
    rig = Rig().request(1, 4)
    first = rig.last
    rig.request(1, 5).served(1)
    assert not rig.hear(1, first).hear(1, Ack(first.number, 16)).served(1)


def test_a_model_that_has_begun_in_time_is_not_given_up():
    rig = Rig().answer(1, 5, range(2)).start(6).answer(1, 5, range(2, 8))
    assert not rig.said(1, Cancel)


def test_a_request_that_has_to_wait_gets_a_status_unless_that_is_usual():
    rig = Rig().request(1, 6)
    assert not rig.said(1, Status)
    assert rig.hear(1, rig.last).said(1, Status)
    rig = Rig().following()
    assert rig.request(2, 6).said(2, Status)
    rig.answer(1, 20).decide()
    rig.said(2, Status)
    assert rig.request(2, 7).said(2, Status)[0].step == 20


# Following.


def test_a_follower_tells_those_who_wait_when_it_will_take_part():
    rig = Rig().request(2, 6).following()
    assert len(rig.said(2, Cancel)) == 1
    assert [x.step for x in rig.said(2, Status)] == [None]
    assert [x.step for x in rig.answer(1, 21, range(8)).said(2, Status)] == [21]
    assert rig.own_status().step == 21
    assert len(rig.said(1, Request)) == 2
    assert not rig.request(2, 5).served(2)
    rig = Rig().request(2, 6).answer(1, 5)
    assert not rig.said(2, Status)


def test_a_leader_awaits_its_follower_from_the_step_that_it_hands_over():
    rig = Rig(complete(2), links=[1]).request(1, None, Kind.HANDOVER)
    assert isinstance(rig.status(1, Phase.FOLLOWING, None).decide(), Wait)
    # Later, it follows somebody else.
    assert isinstance(rig.request(1, 5).status(1, Phase.FOLLOWING, None).decide(), Mix)


def test_a_follower_forgets_its_own_models_and_wishes():
    rig = Rig().following().answer(1, 20)
    rig.said(2, Request)
    assert isinstance(rig.decide(), Adopt)
    assert rig.protocol.process == 1
    assert not rig.said(2, Request)
    assert not rig.request(2, 5).served(2)
    assert rig.close() == Mix({})
    rig = Rig().following().answer(1, 20)
    rig.decide()
    assert rig.start(20).request(2, 5).served(2) == {20}


def test_an_outer_state_is_not_taken_for_a_model():
    rig = (
        Rig(complete(2), OUTER, links=[1]).following().answer(1, 20, kind=Kind.HANDOVER)
    )
    rig.decide()
    assert isinstance(rig.start(20).decide(), Wait)


def test_the_outer_state_is_handed_over_between_exchanges():
    rig = Rig(layout=OUTER, step=None)
    rig.protocol.hand_over(Snapshot(5, MODEL), 0.0)
    assert not rig.start(5).request(1, None, Kind.HANDOVER, "outer").served(1)
    rig.protocol.hand_over(Snapshot(6, MODEL), 0.0)
    assert rig.served(1) == {6}
    assert rig.own_status().step == 6
    assert rig.request(1, None, Kind.HANDOVER, "another").served(1) == {5}


@pytest.mark.slow
def test_a_follower_gives_up_on_a_leader_that_is_silent():
    rig = Rig(complete(2), links=[1]).wait(100).following()
    assert rig.decide() == Wait(110)
    rig.said(1, Cancel)
    rig.wait(10).decide()
    assert rig.protocol.phase is Phase.TRAINING
    assert rig.said(1, Cancel)
    rig = Rig(step=None, meet=60.0).status(1)
    assert rig.decide() == Wait(60)
    assert rig.wait(60).decide() == Mix({}, [])


def test_a_follower_gives_up_on_a_leader_that_is_replaced_or_refused():
    """The leader's new process has an untrained model."""
    rig = Rig().following()
    rig.link(2, False)
    assert rig.protocol.phase is Phase.FOLLOWING
    rig.link(1, False, True)
    assert rig.protocol.phase is not Phase.FOLLOWING
    rig = Rig().following().status(1, layout="other")
    rig.decide()
    assert rig.protocol.phase is Phase.TRAINING
    # What has arrived is still adopted.
    rig = Rig().following().answer(1, 20)
    rig.link(1, False)
    assert isinstance(rig.decide(), Adopt)


@pytest.mark.slow
def test_a_model_to_adopt_may_be_older_than_the_one_that_it_wanted():
    rig = Rig().alone()
    rig.link(1, True)
    rig.decide()
    assert rig.wait(1).status(1, step=2).decide() == Wait(11)
    assert rig.answer(1, 2).decide().model.answer.step == 2
    assert rig.protocol.process == 2


# Alone.


def test_a_peer_is_alone_if_it_has_trained_and_has_lost_all_links():
    assert Rig().alone().protocol.phase is Phase.ALONE
    assert Rig(links=[]).protocol.phase is Phase.TRAINING
    rig = Rig(step=None).alone()
    assert rig.protocol.phase is Phase.TRAINING
    assert rig.start(0).protocol.phase is Phase.ALONE


def test_a_peer_that_was_alone_serves_only_those_who_follow_it():
    rig = Rig().alone()
    rig.link(1, True)
    assert not rig.request(1, 5).served(1)
    assert rig.request(1, None, Kind.HANDOVER).served(1) == {5}


@pytest.mark.slow
def test_a_peer_that_returns_asks_anew_and_uses_no_old_model():
    rig = Rig(complete(3, None)).status(1, Phase.MEETING, 0).answer(1, 5).alone()
    rig.wait(100).start(6).link(1, True)
    assert rig.decide() == Wait(103)
    assert rig.said(1, Status)[-1].is_question
    assert rig.status(1, Phase.MEETING, 0).wait(3).decide().models == {}


def test_a_neighbor_that_has_left_or_is_refused_is_not_awaited_to_meet():
    rig = Rig(step=None, meet=60.0)
    rig.link(1, False, True)
    assert len(rig.said(1, Status)) == 2
    rig.status(1, Phase.MEETING, 0).link(1, False)
    rig.status(2, Phase.MEETING, 0).link(2, False)
    assert isinstance(rig.decide(), Mix)
    rig = Rig(complete(2), links=[1]).alone()
    rig.link(1, True)
    rig.decide()
    assert isinstance(rig.status(1, layout="other").decide(), Mix)


# The end.


def test_a_closing_peer_ends_its_uploads_and_begins_only_those_that_are_due():
    rig = Rig(complete(3, None)).request(1, None)
    number = rig.last.number
    assert isinstance(rig.close(), Wait)
    assert not rig.request(2, None).served(2)
    assert rig.hear(1, Ack(number, BYTES)).decide() == Mix({})
    rig = Rig()
    rig.close()
    assert rig.request(1, 5).served(1) == {5}


def test_nothing_is_due_to_a_neighbor_that_had_another_partner():
    rig = Rig(Pairs(), links=[1]).answer(1, 5, (), form=Form.WITHHELD)
    assert rig.decide() == Mix({}, [])
    assert rig.close() == Mix({})


def test_a_last_model_is_no_model_of_a_step_and_is_delivered():
    rig = Rig(complete(3, None), COMPRESSED).answer(1, 5)
    rig.exchange = rig.protocol.fetch(Kind.RESULT, 0, Snapshot(0, MODEL), [1, 2], 0.0)
    rig.status(1, Phase.CLOSING).answer(2, 0, kind=Kind.RESULT).link(2, False)
    assert [*rig.decide(math.inf).models] == [2]
    assert isinstance(rig.close(), Wait)


def test_a_small_answer_is_acknowledged_by_the_next_request_or_a_moment_later():
    small = PLAIN._replace(model=[ArrayType((1,), np.dtype("f8"))])
    rig = Rig(layout=small).answer(1, 5, range(1)).answer(2, 5, range(1))
    first = rig.asked[1].number
    rig.said(1, Ack)
    rig.said(2, Ack)
    rig.protocol.ignored = {2}
    assert rig.start(6).said(1, Request)[-1].completed == first
    for _ in range(2):
        rig.protocol.tick(0.1)
    assert (len(rig.said(1, Ack)), len(rig.said(2, Ack))) == (0, 1)
    # The sender then owes nothing.
    rig = Rig(complete(2), links=[1]).request(1, 5)
    rig.hear(1, rig.last._replace(number=1, least=6, best=6, completed=0))
    assert rig.close() == Mix({})


def test_only_what_may_end_a_wait_wakes_the_program():
    rig = Rig().answer(1, 5, range(1)).request(2, 5)
    number = rig.last.number
    for event, wakes in (
        (lambda: rig.answer(1, 5, range(1, 7)), False),
        (lambda: rig.answer(1, 5, range(7, 8)), True),
        (lambda: rig.hear(2, Ack(number, 8)), False),
        (lambda: rig.hear(2, Ack(number, BYTES)), True),
        (lambda: rig.request(2, 6), False),
        (lambda: rig.status(2), True),
    ):
        rig.protocol.has_news = False
        event()
        assert rig.protocol.has_news == wakes
