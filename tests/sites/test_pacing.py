"""The decisions of a site, one by one. `test_protocol.py` has them in whole runs."""

import ast

import pytest

from decentral_jax.sites._periodic._pacing import Pacing
from decentral_jax.sites._protocol._pacing import Action
from decentral_jax.sites._protocol._streaming_pacing import FragmentState
from tests.support.paths import ROOT

PERIOD = 2
# What the protocol may import.
PURE = (
    "abc.",
    "collections.",
    "contextlib.AbstractContextManager.",
    "dataclasses.",
    "decentral_jax._core.bounded_json.",
    "decentral_jax._core.wording.printable.",
    "decentral_jax.sites._files.",
    "decentral_jax.sites._protocol.",
    "enum.",
    "hashlib.",
    "itertools.",
    "logging.",
    "math.",
    "random.",
    "re.",
    "statistics.",
    "struct.",
    "typing.",
)


def names(pacing, actions, *results):
    """Takes actions; each one that waits gets the next of the results."""
    taken, results = [], [*results]
    for action in actions:
        taken.append(action.name)
        if action in (Action.RECEIVE, Action.WAIT):
            step, has_diverged = results.pop(0)
            pacing.note_result(pacing.round + 1, step, has_diverged)
    assert not results
    return " ".join(taken)


def at(step, *, has_diverged=False):
    return step, has_diverged


def step(pacing, *results, has_arrived=False, others_are_ready=False):
    pacing.note_step()
    return names(pacing, pacing.after_step(has_arrived, others_are_ready), *results)


@pytest.fixture
def exchanging():
    """A site with overlap that has just sent its first period."""
    pacing = Pacing(PERIOD, overlap=True, step=0, num_steps=None)
    assert [step(pacing), step(pacing)] == ["", "CHECK SEND"]
    return pacing


def test_without_overlap_a_site_receives_at_once():
    pacing = Pacing(PERIOD, overlap=False, step=0, num_steps=None)
    assert step(pacing, has_arrived=True) == ""
    assert step(pacing, at(2), has_arrived=True) == "CHECK SEND RECEIVE"
    assert step(pacing, has_arrived=True) == ""


def test_a_result_is_received_when_it_arrives_and_the_period_goes_on(exchanging):
    assert step(exchanging, at(2), has_arrived=True) == "RECEIVE"
    assert step(exchanging, has_arrived=True) == "CHECK SEND"


def test_a_site_waits_for_a_result_only_after_a_period(exchanging):
    assert step(exchanging) == ""
    assert step(exchanging, at(2)) == "CHECK RECEIVE SEND"


def test_a_slow_site_jumps_and_sends_when_the_others_are_ready(exchanging):
    found = step(exchanging, at(9), has_arrived=True, others_are_ready=True)
    assert (found, exchanging.step) == ("CHECK RECEIVE SEND", 9)


def test_after_a_jump_a_site_takes_a_step_before_it_begins_a_round(exchanging):
    assert [step(exchanging), step(exchanging, at(9))] == ["", "CHECK RECEIVE"]
    assert (exchanging.step, exchanging.unsent) == (9, 2)
    assert step(exchanging) == "CHECK SEND"


def test_a_diverged_site_has_nothing_to_send(exchanging):
    assert step(exchanging) == ""
    assert step(exchanging, at(2, has_diverged=True)) == "CHECK RECEIVE"
    assert [step(exchanging), step(exchanging)] == ["", "CHECK SEND"]


@pytest.mark.parametrize("failing", [Action.CHECK, Action.RECEIVE, Action.SEND])
def test_an_action_that_raises_is_due_again(exchanging, failing):
    step(exchanging)
    exchanging.note_step()
    assert failing in exchanging.after_step(False, False)  # which takes none after it
    again = [*exchanging.after_step(False, False)]
    assert failing in again
    assert again[-1] == Action.SEND


@pytest.mark.parametrize(
    ("common_steps", "middle"),
    [
        ([9, 9, 9], "DISCARD WAIT"),
        ([2, 3, 3], "SEND DISCARD WAIT"),
        ([2, 2, 2, 3, 3], "SEND DISCARD WAIT SEND_EMPTY WAIT SEND_EMPTY WAIT"),
    ],
)
def test_finish_sends_until_the_run_has_the_sites_step(
    exchanging, common_steps, middle
):
    step(exchanging)
    found = names(exchanging, exchanging.finish(), *map(at, common_steps))
    assert found == f"CHECK RECEIVE {middle} AGREE WAIT"
    # The site may train on, from a whole period.
    assert step(exchanging, has_arrived=True) == ""


def test_the_protocol_imports_no_arrays_threads_clocks_or_io():
    sites = ROOT / "decentral_jax/sites"
    imported = set()
    for file in sites / "_files.py", *sites.glob("_protocol/*.py"):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                start = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                imported |= {f"{start}{alias.name}." for alias in node.names}
    assert "enum." in imported
    assert not {name for name in imported if not name.startswith(PURE)}


def carries_over(fragment, *, is_missed):
    fragment.begin_change()
    fragment.steps = 1
    fragment.note_arrival(1.0, is_missed)
    return fragment.carries_over


def test_a_site_that_misses_every_round_carries_few_of_its_steps_over():
    fragment = FragmentState()
    # Rounds in time do not save up for a longer streak.
    assert not any(carries_over(fragment, is_missed=False) for _ in range(100))
    carried = [carries_over(fragment, is_missed=True) for _ in range(1000)]
    assert carried.index(False) == 6
    assert 80 <= sum(carried) <= 110
