"""Sound steps count, whichever site takes them first, and a divergence does not."""

import itertools
import math

import pytest

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Change, Record
from decentral_jax.sites._protocol._outliers import RECENT_ROUNDS, too_large
from decentral_jax.sites._protocol._requests import Compute, Get, Together

MODEL = 100.0  # its length


def change(site, step, length, steps=10):
    return Change(str(site), "", step, steps, float(steps), length**2, {})


def left_out(changes, log, run_step=None, fragments=1):
    """Judges a round after those of `log`, each of which is a list of changes."""
    stored = {
        files.record_key(number): Record("", 0, {x.site: x for x in listed}, {}, [])
        for number, listed in enumerate(log)
    }

    def run(program):
        answer = None
        try:
            while True:
                match program.send(answer):
                    case Compute(function):
                        answer = function()
                    case Get(key):
                        answer = files.encode_record(stored[key])
                    case Together(parts):
                        answer = [run(part) for part in parts]
        except StopIteration as end:
            return end.value

    if run_step is None:
        run_step = max(x.step for x in log[-1])
    earlier = range(len(log) % fragments, len(log), fragments)
    recent = [log[number] for number in earlier[::-1][:RECENT_ROUNDS]]
    return run(too_large(changes, recent, lambda: MODEL**2, (), run_step, earlier))


def after_tiny_changes(*changes, earlier=()):
    """Takes the last step and the length of each change, and earlier lengths."""
    lengths = [*earlier, *[1e-4] * RECENT_ROUNDS]
    log = [[change(site, 92, length) for site in range(3)] for length in lengths]
    return left_out([change(site, *x) for site, x in enumerate(changes)], log)


@pytest.mark.parametrize("others", [1, 2])
def test_only_a_site_that_has_come_as_far_shows_a_change_to_be_too_large(others):
    """A schedule restarts, or layers are unfrozen, at step 100."""
    for length in 1.0, 20.0:
        assert not after_tiny_changes((102, length), *[(99, 1e-4)] * others)
        assert not after_tiny_changes((102, length), *[(102, length)] * others)
        assert after_tiny_changes((102, length), *[(102, 1e-4)] * others) == {"0"}


def test_sites_that_are_behind_outvote_a_harmful_change_without_precedent():
    changes = (102, 50.0), (99, 1e-4), (99, 1e-4)
    assert after_tiny_changes(*changes) == {"0"}
    assert after_tiny_changes(*changes, earlier=[10.0]) == {"0"}
    assert not after_tiny_changes(*changes, earlier=[40.0] * 5 + [1e-4] * 1000)


def test_a_spike_that_has_counted_is_no_precedent():
    lengths = 24.0, 1e-4, 1e-4
    log = [[change(site, 92, length) for site, length in enumerate(lengths)]]
    changes = [change(0, 102, 50.0), change(1, 99, 1e-4), change(2, 99, 1e-4)]
    assert left_out(changes, log) == {"0"}


@pytest.mark.parametrize(("step", "length"), [(160, 1e-4), (161, 0.1)])
def test_a_site_that_has_jumped_over_a_rise_is_no_witness_to_it(step, length):
    """Each step from 100 on has the length 0.1. The others have jumped to 160."""
    log = [[change(site, 60, 1e-4) for site in range(3)]] * RECENT_ROUNDS
    others = [change(site, step, length, steps=40) for site in (1, 2)]
    sound = change(0, step, 0.1 * (step - 100), steps=step - 60)
    assert not left_out([sound, *others], log, run_step=160)
    spike = change(0, step, 1e3, steps=step - 60)
    assert left_out([spike, *others], log, run_step=160) == {"0"}


def rounds_of_cosine_cycles(cycle, round_steps, speed, peak, fragments):
    """Yields the changes of a fast site, and of two that jump to its step."""
    moves = [[[] for _ in range(3)] for _ in range(fragments)]  # since the last change
    for number in range(3 * cycle // round_steps):
        changes = []
        for site, share in enumerate([1, speed, speed]):
            start = number * round_steps
            steps = range(start, start + math.ceil(share * round_steps))
            for unsent in moves:
                unsent[site] += [
                    math.cos(x % cycle / cycle * math.pi / 2) for x in steps
                ]
            own, moves[number % fragments][site] = moves[number % fragments][site], []
            length = peak * sum(x**2 for x in own) / (round_steps * fragments)
            changes.append(change(site, steps.stop, length, len(own)))
        yield changes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peak", "fragments"), [(1.0, 8), (30.0, 2), (300.0, 1), (300.0, 8)]
)
def test_a_restart_of_the_rate_counts_wherever_the_rounds_end(peak, fragments):
    for cycle, speed in itertools.product([150, 153, 157, 601], [0.25, 0.8, 1]):
        log = []
        for changes in rounds_of_cosine_cycles(cycle, 10, speed, peak, fragments):
            if log:
                assert not left_out(changes, log, fragments=fragments), (cycle, speed)
            log.append(changes)
        # But a divergence of the fastest site, or of another one, does not.
        *log, changes = log
        for site in 0, 1:
            spoiled = [*changes]
            spoiled[site] = changes[site]._replace(
                squared_norm=(30 * peak + MODEL) ** 2
            )
            assert left_out(spoiled, log, fragments=fragments) == {str(site)}
