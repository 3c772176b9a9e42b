"""`dj.compare` runs a user's program as the user would, and reports what happened."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState

import decentral_jax as dj

pytestmark = pytest.mark.usefixtures("standard_promotion")
STEPS, RATE = 12, 0.25
LOCAL = {"local": lambda rate: dj.local_sgd(rate, period=4)}


def batches(seed):
    return np.random.default_rng(seed).standard_normal((STEPS, 8, 50), np.float32)


def init(tx, seed):
    params = jnp.full(50, 1.0 + seed)
    return params, tx.init(params), jax.tree_util.Partial(tx.update)


def step(params, opt_state, update, batch):  # The loss is half a squared distance.
    updates, opt_state = update(params - batch.mean(0), opt_state, params)
    return params + updates, opt_state, update, "anything else"


def compare(**changed):
    arguments = {
        "init": init,
        "step": step,
        "batches": batches,
        "evaluate": lambda params: params @ params,
        "workers": dj.Workers(4),
        "optimizer": optax.sgd,
        "methods": LOCAL,
        "rates": [RATE],
        "steps": STEPS,
        "seeds": 2,
    }
    return dj.compare(**arguments | changed)


def by_hand(seed, rate, rows=lambda count: slice(None), steps=STEPS):
    x = np.full(50, 1.0 + seed)
    for count, batch in enumerate(batches(seed)[:steps]):
        x -= rate * (x - batch[rows(count)].mean(0))
    return x @ x


@pytest.mark.quick
def test_it_has_the_losses_of_loops_by_hand(capsys):
    result = compare(rates=[RATE, 0.5], evaluations=3)
    for rate in RATE, 0.5:
        together = [by_hand(seed, rate) for seed in range(2)]
        alone = [by_hand(x, rate, lambda k: slice(k % 4, None, 4)) for x in range(2)]
        np.testing.assert_allclose(result.losses("one worker", rate), alone, rtol=1e-4)
        # The gradient is linear, so that local steps have the all-reduce's mean.
        for name in "all-reduce", "local":
            np.testing.assert_allclose(result.losses(name, rate), together, rtol=1e-4)
    curve = {k: pytest.approx(by_hand(0, RATE, steps=k), 1e-4) for k in (4, 8, 12)}
    assert result.runs[2].curve == curve
    sent = {run.method: sum(run.bytes_by_axis.values()) for run in result.runs}
    assert sent == {"one worker": 0, "all-reduce": 300, "local": 75}
    printed = capsys.readouterr()
    assert printed.out == f"{result}\n"
    assert re.search(r"\nlocal +0.25 +[\d.]+ ± [\d.]+ +100% +75\n", printed.out)
    assert "run 12 of 12: local, rate 0.5, seed 1" in printed.err


def test_each_worker_gets_a_consecutive_part():
    def first_only(rate):
        def update(gradient, state, params):
            mine = jnp.where(dj.worker_index() == 0, gradient, 0)
            return -4 * rate * dj.average(mine), state

        return optax.GradientTransformation(lambda _: (), update)

    result = compare(methods={"first": first_only}, batches=[*batches(0)], seeds=1)
    expected = by_hand(0, RATE, lambda _: slice(2))
    assert result.losses("first", RATE) == pytest.approx([expected], 1e-4)


def test_a_run_that_diverges_becomes_a_row(tmp_path):
    result = compare(methods={"wild": lambda rate: optax.sgd(1e10)} | LOCAL)
    assert result.share("wild", RATE) == -math.inf
    assert result.share("local", RATE) == pytest.approx(1, 1e-3)
    assert re.search("wild +0.25 +diverged in 2 of 2 +0\n", str(result))
    figure = result.plot(tmp_path / "curves.png")
    labels = [text.get_text() for text in figure.legends[0].get_texts()]
    assert labels == ["one worker", "all-reduce", "wild", "local"]
    assert [text.get_text() for text in figure.axes[0].texts] == ["diverged:\nwild"]
    assert figure.axes[0].get_ylim()[1] < 100
    assert (tmp_path / "curves.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"batches": [np.ones((8, 50), "float32")] * STEPS}, "gains too little"),
        ({"rates": [1e10]}, "the all-reduce has diverged; pass a lower rate"),
    ],
)
def test_it_says_where_a_share_means_nothing(changed, reason):
    result = compare(**changed)
    assert result.share("local", result.runs[0].rate) is None
    assert reason in str(result)
    assert "%" not in str(result)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("alone", "share"), [((3.0, 3.2), 0.25), ((2.0, 4.2), None), ((0.9, 0.9), None)]
)
def test_a_share_needs_a_gain_beyond_the_spread(alone, share):
    losses = {"one worker": alone, "all-reduce": (0.7, 1.5), "ours": (2.5, 2.7)}
    runs = [
        dj.comparison.Run(name, 0.1, seed, {1: loss}, {})
        for name in losses
        for seed, loss in enumerate(losses[name])
    ]
    assert dj.comparison.Comparison(tuple(runs)).share("ours", 0.1) == pytest.approx(
        share
    )


@pytest.mark.parametrize("finished", [0, 1, 5])
def test_ctrl_c_keeps_the_finished_runs(finished, capsys):
    answers = iter(range(1 + finished))  # The first is a check before the runs.

    def evaluate(params):
        if next(answers, None) is None:
            raise KeyboardInterrupt
        return params @ params

    result = compare(evaluate=evaluate, evaluations=1)
    assert (len(result.runs), result.is_complete) == (finished, False)
    assert f"Interrupted after {finished} run" in capsys.readouterr().out
    if finished == 5:  # One seed of the method meets the same seed of the baselines.
        assert result.share("local", RATE) == pytest.approx(1, 1e-3)


def test_hubs_count_their_bytes_by_axis():
    def hubs(rate):
        return dj.mll_sgd(rate, dj.topology.path(2), tau=2, q=2)

    result = compare(workers=dj.Workers({"hub": 2, "worker": 2}), methods={"a": hubs})
    assert result.runs[-1].bytes_by_axis == {"worker": 100, "hub": 25}
    assert result.share("a", RATE) == pytest.approx(1, 1e-3)
    assert "100 (worker)" in str(result)


@pytest.mark.slow
def test_linen_and_nnx_give_the_same_table():
    def loss_fn(apply, batch):
        return jnp.mean((apply(batch[:, 1:])[:, 0] - batch[:, 0]) ** 2)

    def in_linen(tx, seed):
        net = linen.Dense(1, kernel_init=linen.initializers.ones)
        params = net.init(jax.random.key(seed), np.ones(49, "float32"))
        return TrainState.create(apply_fn=net.apply, params=params, tx=tx)

    def of_state(params, state, batch):
        return loss_fn(lambda x: state.apply_fn(params, x), batch)

    def linen_step(state, batch):
        return state.apply_gradients(
            grads=jax.grad(of_state)(state.params, state, batch)
        )

    def in_nnx(tx, seed):
        model = nnx.Linear(49, 1, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def nnx_step(model, optimizer, batch):
        loss, grads = nnx.value_and_grad(loss_fn)(model, batch)
        optimizer.update(model, grads)
        return loss

    test = batches(9)[0]
    programs = [
        (in_linen, linen_step, lambda state: of_state(state.params, state, test)),
        (in_linen, jax.jit(linen_step), lambda x: of_state(x.params, x, test)),
        (in_nnx, nnx_step, lambda model: loss_fn(model, test)),
        (in_nnx, nnx.jit(nnx_step), lambda model: loss_fn(model, test)),
    ]
    first, *others = (
        compare(init=a, step=b, evaluate=c, rates=[0.01], seeds=1).runs
        for a, b, c in programs
    )
    assert first[0].loss != first[1].loss < first[1].curve[1]
    for runs in others:
        assert [x.loss for x in runs] == pytest.approx([x.loss for x in first], 1e-4)
        assert [x.bytes_by_axis for x in runs] == [x.bytes_by_axis for x in first]


@pytest.mark.slow
def test_nnx_workers_draw_their_own_numbers():
    class Noisy(nnx.Module):
        def __init__(self):
            self.x, self.rngs = nnx.Param(jnp.zeros(2000)), nnx.Rngs(0)

    def init(tx, seed):
        model = Noisy()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def step(model, optimizer, batch):
        noise = jax.random.normal(model.rngs(), (2000,))
        optimizer.update(model, nnx.grad(lambda model: model.x[...] @ noise)(model))

    result = compare(init=init, step=step, evaluate=lambda m: m.x[...].var(), seeds=1)
    assert result.runs[0].loss / result.runs[1].loss == pytest.approx(4, 0.2)


def test_the_defaults_are_eight_workers_and_all_batches():
    methods = dj.comparison.recommended(optax.sgd)
    result = compare(batches=[*batches(0)], workers=None, steps=None, methods=methods)
    assert max(result.runs[0].curve) == STEPS
    assert result.runs[2].bytes_by_axis == {"workers": 2 * 7 / 8 * 200}
    assert result.share("DeTAG", RATE) == pytest.approx(1, 1e-3)
    assert result.share("send_less", RATE) > 0.9


def test_seeds_share_a_program_although_their_functions_are_new():
    traces = []

    def with_new_function(tx, seed):
        update = jax.tree_util.Partial(functools.partial(tx.update))
        return *init(tx, seed)[:2], update

    def counted(*args):
        traces.append(None)
        return step(*args)

    compare(init=with_new_function, step=counted, methods={}, seeds=1)
    once = len(traces)
    compare(init=with_new_function, step=counted, methods={}, seeds=3)
    assert len(traces) == 2 * once


BAD = {
    "init a state": ({"init": ()}, r"TypeError: init\(tx, seed\) must be a function"),
    "init gives arrays": ({"init": lambda *_: jnp.ones(3)}, "TypeError: init must re"),
    "step gives a loss": ({"step": lambda *_: 1.0}, "TypeError: .*the new state first"),
    "evaluate gives two": ({"evaluate": lambda x: (1, 2)}, "TypeError: .*one number"),
    "an iterator": ({"batches": iter([])}, "TypeError: .*reads them again"),
    "few batches": ({"steps": 13}, "ValueError: .*steps=13 batches, got 12"),
    "a short list": ({"batches": [*batches(0)[:3]]}, "ValueError: .*got 3"),
    "a stream without steps": ({"steps": None}, "TypeError: steps is needed"),
    "uneven batches": ({"workers": 3}, "ValueError: .*multiple of 3 examples"),
    "no steps": ({"steps": 0}, "ValueError: steps"),
    "no seeds": ({"seeds": 0}, "ValueError: seeds"),
    "no evaluations": ({"evaluations": 0}, "ValueError: evaluations"),
    "one rate": ({"rates": 0.1}, r"TypeError: rates must be a list .*\[1e-3\]"),
    "no rates": ({"rates": []}, "TypeError: rates must be a list"),
    "a negative rate": ({"rates": [-1.0]}, "ValueError: rates"),
    "a built optimizer": ({"optimizer": optax.sgd(0.1)}, "TypeError: .*lambda rate"),
    "a list of methods": ({"methods": [optax.sgd]}, "TypeError: methods must map"),
    "a built method": ({"methods": {"a": optax.sgd(1)}}, "TypeError: .*lambda rate"),
    "a method of numbers": ({"methods": {"a": float}}, r"TypeError: .*methods\['a'\]"),
    "a baseline's name": ({"methods": {"all-reduce": optax.sgd}}, "ValueError: .*ren"),
}


@pytest.mark.parametrize(("changed", "expected"), BAD.values(), ids=BAD)
def test_bad_input(changed, expected):
    if "workers" in changed:
        changed = {"workers": dj.Workers(changed["workers"], jax.devices()[:1])}
    with pytest.raises((TypeError, ValueError)) as caught:
        compare(**changed)
    assert re.match(expected, f"{caught.typename}: {caught.value}", re.DOTALL)


def test_a_number_of_workers_is_refused():
    with pytest.raises(TypeError, match=r"dj\.Workers"):
        compare(workers=4)


def test_a_methods_error_comes_before_any_training():
    def on_another_ring(rate):
        return dj.d_psgd(rate, dj.topology.ring(8))

    with pytest.raises(ValueError, match="8") as caught:
        compare(methods={"ring": on_another_ring}, evaluate=pytest.fail)
    assert "dj.compare was trying the step with 'ring'." in caught.value.__notes__
