"""The manual's conversions of `pmap` and `shard_map`, as they are printed."""

import contextlib

import chex
import jax
import numpy as np
import pytest

from tests.support.pages import code_in, marked

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("standard_promotion", "no_warnings"),
]
KINDS = pytest.mark.parametrize("kind", ["pmap", "shard_map"])


def side_of_diff(kind, sign):
    lines = marked(f"conversion-{kind}").splitlines()
    return "\n".join(line[1:] for line in lines if line[:1] in (" ", sign))


def run(program, folder, steps=None):
    """Returns the loss of each step that a program takes, and its last model."""
    names, losses = {}, []
    exec(marked("conversion-start"), names)

    def train(step, state, batches, train=names["train"]):
        def recorded(state, batch):
            state, loss = step(state, batch)
            losses.append(float(loss))
            return state, loss

        return train(recorded, state, batches[:steps])

    names["train"] = train
    folder.mkdir(exist_ok=True)
    with contextlib.chdir(folder):
        exec(program, names)
    return losses, jax.device_get(names["params"])


@KINDS
def test_with_an_all_reduce_it_follows_the_original(kind, tmp_path):
    for steps in 30, None:  # The second run resumes.
        before, after = (run(side_of_diff(kind, x), tmp_path / x, steps) for x in "-+")
        chex.assert_trees_all_close(after, before, rtol=1e-4, atol=1e-7)
    np.testing.assert_allclose(after[1]["weights"], 1, atol=1e-4)


@KINDS
def test_with_detag_a_resumed_run_equals_an_uninterrupted_one(kind, tmp_path):
    advice = marked("conversion-algorithm")
    calls = code_in(advice, "dj.all_reduce"), code_in(advice, "dj.detag")
    program = side_of_diff(kind, "+").replace(*calls)
    assert "detag" in program
    losses, model = run(program, tmp_path / "whole")
    run(program, tmp_path / "parts", steps=30)  # It saves in the middle of a phase.
    chex.assert_trees_all_equal(run(program, tmp_path / "parts"), (losses[25:], model))
    assert losses[-1] < 1e-3


def with_an_overflow(program):
    """Lets the batch of one worker overflow in step 40, and records each state."""
    program = program.replace("= train(mapped,", "= train(recording,")
    before, _, after = program.rpartition("params, opt_state, scale = train")
    recording = """
inputs[40, :4] *= 300
states = []
def recording(state, x):
    state, loss = mapped(state, x)
    states.append(jax.device_get(state))
    return state, loss
"""
    training = f"params, opt_state, scale = train{after}"
    return f"{before}{recording}{training}\nparams = params, states"


def test_with_a_loss_scale_it_follows_the_original_through_an_overflow(tmp_path):
    programs = {x: with_an_overflow(side_of_diff("loss_scale", x)) for x in "-+"}
    before, after = (run(programs[x], tmp_path / x)[1][1] for x in "-+")
    weights = np.array([state[0]["weights"] for state in after])
    assert (weights == weights[:, :1]).all()
    assert (weights[40] == weights[39]).all()
    assert (weights[41] != weights[40]).any()
    expected = [state[0]["weights"] for state in before]
    np.testing.assert_allclose(weights[:, 0], expected, atol=2e-3)
    assert [x[2].scale.tolist() for x in after[:60]] == [
        [float(x[2].scale)] * 8 for x in before[:60]
    ]


@pytest.mark.parametrize(
    "call",
    [
        "dj.detag(tx, dj.topology.ring(n), local_steps=2,",
        'dj.detached_sgd(tx, dj.compression.random_block(2), variant="DEF-A",',
        'dj.send_less(tx, ratio=30, num_steps=200, outer="mean",',
    ],
)
def test_other_algorithms_skip_an_overflow_and_train_on(call, tmp_path):
    program = side_of_diff("loss_scale", "+").replace("dj.all_reduce_sgd(tx,", call)
    _, (params, states) = run(with_an_overflow(program), tmp_path)
    chex.assert_trees_all_equal(states[40][:2], states[39][:2])
    np.testing.assert_allclose(params["weights"], 1, atol=0.02)
