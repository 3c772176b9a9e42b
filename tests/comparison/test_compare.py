"""`dj.compare` runs a user's program as the user would, and reports what happened."""

import functools
import math
import re
import signal

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from tests.support.comparisons import (
    LOCAL,
    RATE,
    STEPS,
    batches,
    by_hand,
    compare,
    init,
    step,
)
from tests.support.layouts import compilations

pytestmark = pytest.mark.usefixtures("standard_promotion")


@pytest.mark.each_commit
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
    assert re.search(r"\nlocal +0.25 +[\d.]+ ± [\d.]+ +100% ± 0% +75\n", printed.out)
    assert "run 12 of 12: local, rate 0.5, seed 1" in printed.err


@pytest.mark.medium
def test_a_loader_begins_further_epochs():
    class Loader:
        epochs = iter(np.split(batches(0), 3))

        def __iter__(self):
            return iter(next(self.epochs))

    result = compare(batches=Loader(), methods={}, seeds=1)
    np.testing.assert_allclose(result.losses("all-reduce"), by_hand(0, RATE), rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [[0, 1], ["first", "second"]], ids=["tuple", "dict"])
def test_the_named_calls_take_several_optimizers(keys):
    both = optax.sgd(0.1), optax.sgd(0.2)
    optimizer = both if keys[0] == 0 else dict(zip(keys, both, strict=True))
    result = compare(
        init=lambda tx, seed: tuple(init(tx[key], seed) for key in keys),
        step=lambda first, second, x: (step(*first, x)[:3], step(*second, x)[:3]),
        evaluate=lambda first: first[0] @ first[0],
        optimizer=optimizer,
        methods={},
        rates=None,
        seeds=1,
        network=dj.planning.Network(bandwidth=1e9, num_workers=4),
        compute=1.0,
    )
    names = {"dj": dj, "optimizer": optimizer}
    exec(str(result).splitlines()[-1], names)
    assert result.soonest.method == "all-reduce"
    assert type(names["tx"]) is type(optimizer)
    assert all(hasattr(names["tx"][key], "update") for key in keys)


@pytest.mark.medium
def test_each_worker_gets_a_consecutive_part():
    def first_only(rate):
        def update(gradient, state, params):
            mine = jnp.where(dj.worker_index() == 0, gradient, 0)
            return -4 * rate * dj.average(mine), state

        return optax.GradientTransformation(lambda _: (), update)

    result = compare(methods={"first": first_only}, batches=[*batches(0)], seeds=1)
    expected = by_hand(0, RATE, lambda _: slice(2))
    assert result.losses("first", RATE) == pytest.approx([expected], 1e-4)


@pytest.mark.medium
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


@pytest.mark.slow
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


@pytest.mark.medium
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


@pytest.mark.medium
@pytest.mark.parametrize("moment", ["last evaluation", "printing"])
def test_a_late_ctrl_c_loses_nothing(moment, monkeypatch, capsys):
    """The library delays a signal that comes right after a step."""
    calls, show = [], dj.comparison.Comparison.__str__

    def evaluate(params):
        calls.append(None)
        if moment == "last evaluation" and len(calls) == 3:
            signal.raise_signal(signal.SIGINT)
        return params @ params

    def interrupted(result):
        monkeypatch.setattr(dj.comparison.Comparison, "__str__", show)
        raise KeyboardInterrupt

    if moment == "printing":
        monkeypatch.setattr(dj.comparison.Comparison, "__str__", interrupted)
    result = compare(evaluate=evaluate, evaluations=1, methods={}, seeds=1)
    assert (len(result.runs), result.is_complete) == (2, True)
    assert capsys.readouterr().out == f"{result}\n"


@pytest.mark.slow
def test_a_model_that_is_not_finite_is_never_evaluated():
    def evaluate(params):
        return np.abs(np.asarray_chkfinite(params)).max()

    result = compare(evaluate=evaluate, rates=[RATE, 1e30], methods={}, seeds=1)
    assert [math.isfinite(run.loss) for run in result.runs] == [1, 1, 0, 0]
    assert not any(run.error for run in result.runs)
    assert "Diverged: one worker at 1e+30, all-reduce at 1e+30." in str(result)


def test_one_workers_divergence_ends_a_run():
    def first_diverges(rate):
        def update(gradient, params):
            return jnp.where(dj.worker_index() == 0, jnp.inf, -rate * gradient)

        return optax.stateless(update)

    result = compare(methods={"wild": first_diverges}, evaluate=lambda _: 1, seeds=1)
    assert [math.isfinite(run.loss) for run in result.runs] == [1, 1, 0]


@pytest.mark.medium
def test_an_error_ends_only_its_run(capsys):
    answers = iter([1, 1, 1, 1, 1, 0, 1])

    def evaluate(params):
        return float(params @ params) / next(answers)

    result = compare(evaluate=evaluate, evaluations=1)
    assert result.is_complete
    assert [bool(run.error) for run in result.runs] == [0, 0, 0, 0, 1, 0]
    assert result.losses("local")[1] == pytest.approx(by_hand(1, RATE), 1e-4)
    assert "failed in 1 of 2" in str(result)
    assert "A run of local failed with ZeroDivisionError" in str(result)
    assert "in evaluate" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("form", ["function", "iterator"])
def test_all_runs_of_a_seed_read_the_same_part_of_a_stream(form):
    def refilled():  # as a loader that reuses its buffer
        buffer = np.empty((8, 50), np.float32)
        for batch in *batches(0), *batches(1):
            buffer[:] = batch
            yield buffer

    stream = refilled()
    given, seeds = ((lambda seed: stream), 2) if form == "function" else (stream, 1)
    result = compare(batches=given, seeds=seeds)
    for name in "all-reduce", "local":
        expected = [by_hand(seed, RATE) for seed in range(seeds)]
        assert result.losses(name) == pytest.approx(expected, 1e-4)


@pytest.mark.medium
def test_a_built_optimizer_needs_no_rates():
    methods = {"local": dj.local_sgd(RATE, period=4)}
    result = compare(optimizer=optax.sgd(RATE), methods=methods, rates=None, seeds=1)
    assert result.losses("local") == pytest.approx([by_hand(0, RATE)], 1e-4)
    assert str(result).split()[:3] == ["method", "loss", "share"]


@pytest.mark.slow
def test_methods_with_and_without_hubs_share_a_table():
    methods = LOCAL | {"a": lambda x: dj.mll_sgd(x, dj.topology.path(2), tau=2, q=2)}
    workers = dj.Workers({"hub": 2, "worker": 2})
    result = compare(workers=workers, methods=methods, seeds=1)
    assert [*result.runs[2].bytes_by_axis] == ["workers"]
    assert [result.share(x) for x in methods] == pytest.approx([1, 1], 1e-3)


@pytest.mark.medium
def test_hubs_count_their_bytes_by_axis():
    def hubs(rate):
        return dj.mll_sgd(rate, dj.topology.path(2), tau=2, q=2)

    result = compare(workers=dj.Workers({"hub": 2, "worker": 2}), methods={"a": hubs})
    assert result.runs[-1].bytes_by_axis == {"worker": 100, "hub": 25}
    assert result.share("a", RATE) == pytest.approx(1, 1e-3)
    assert "100 (worker)" in str(result)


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


@pytest.mark.slow
def test_the_defaults_are_eight_workers_all_batches_and_the_recommended_calls():
    given = [*batches(0), *batches(1)]
    result = compare(batches=given, workers=None, steps=None, methods=None, seeds=1)
    assert max(result.runs[0].curve) == 2 * STEPS
    assert result.runs[1].bytes_by_axis == {"workers": 2 * 7 / 8 * 200}
    names = [run.method for run in result.runs[2:]]
    assert names == ["all-reduce int4", "DeTAG", "send_less"]
    assert result.share("DeTAG", RATE) == pytest.approx(1, 1e-3)
    assert result.share("send_less", RATE) > 0.9


@pytest.mark.slow
def test_a_recommended_call_that_refuses_the_optimizer_is_left_out():
    result = compare(optimizer=optax.rprop, methods=None, seeds=1)
    methods = ["one worker", "all-reduce", "all-reduce int4"]
    assert [run.method for run in result.runs] == methods
    assert "DeTAG is left out: optimizer must not contain rprop" in str(result)


@pytest.mark.slow
def test_seeds_share_a_program_although_their_functions_are_new():
    traces = []

    def with_new_function(tx, seed):
        update = jax.tree_util.Partial(functools.partial(tx.update))
        return *init(tx, seed)[:2], update

    def counted(rate):
        return optax.stateless(lambda updates, _: traces.append(None) or updates)

    compare(init=with_new_function, methods={"counted": counted}, seeds=1)
    once = len(traces)
    compare(init=with_new_function, methods={"counted": counted}, seeds=3)
    assert len(traces) == 2 * once > 0


def test_it_names_its_rows_before_it_calls_the_program(capsys):
    def batches_of(seed):
        raise KeyboardInterrupt

    compare(batches=batches_of, papers=True)
    first = "comparing on 4 workers: one worker, all-reduce, local, and the papers"
    assert capsys.readouterr().err.splitlines()[0].endswith(first)


def test_a_step_without_a_key_draws_none(monkeypatch):
    for name in "split", "fold_in":
        monkeypatch.setattr(jax.random, name, pytest.fail)
    assert not any(run.error for run in compare(methods={}, seeds=1).runs)


@pytest.mark.slow
def test_a_method_compiles_one_step_and_one_model_for_all_seeds():
    compare(methods={})  # It compiles what all comparisons share.
    with compilations() as baselines:
        compare(methods={}, seeds=1)
    with compilations() as with_method:
        compare(methods={"plain": optax.sgd})
    assert len(with_method) == len(baselines) + 2


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", {"xla_backend_optimization_level": 1}),
        ("--xla_backend_optimization_level=3", {}),
    ],
)
def test_steps_are_optimized_less_unless_a_flag_decides(flags, expected, monkeypatch):
    spmd, options = dj.Workers.spmd, []

    def recording(workers, fn, **settings):
        if "batch_argnames" in settings:
            options.append(settings["compiler_options"])
        return spmd(workers, fn, **settings)

    jax.jit(jnp.negative)(1)  # XLA reads the real flags now, and never again.
    monkeypatch.setenv("XLA_FLAGS", flags)
    monkeypatch.setattr(dj.Workers, "spmd", recording)
    compare(methods={}, seeds=1)
    assert options == [expected] * 2


OWN = optax.sgd(0.1)
NETWORK = dj.planning.Network(bandwidth=1e6, num_workers=4)


def with_own_optimizer(optimizer):
    return lambda params, state, _, x: step(params, state, optimizer.update, x)[:2]


def drops(position):
    def dropping(*args):
        new = [*step(*args)]
        new[position] = args[position]
        return new

    return dropping


def in_place_under_jit(tx, seed):
    model = nnx.Dict(x=nnx.Param(jnp.ones(50)))
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


@jax.jit
def loses_its_changes(model, optimizer, batch):
    optimizer.update(model, nnx.grad(lambda model: model.x[...] @ batch[0])(model))


BAD = {
    "init a state": ({"init": ()}, r"TypeError: init\(tx, seed\) must be a function"),
    "init gives arrays": (
        {"init": lambda *_: jnp.ones(3)},
        "TypeError: step must take",
    ),
    "step gives a loss": ({"step": lambda *_: 1.0}, "TypeError: .*the new state first"),
    "few parameters": ({"step": lambda a: a}, r"TypeError: step must take .*\(a\)"),
    "another optimizer": ({"step": with_own_optimizer(OWN)}, "TypeError: .*named tx"),
    "one without a state": (
        {"step": with_own_optimizer(optax.scale(-1))},
        "ValueError: .*with its tx",
    ),
    "old parameters": ({"step": drops(0)}, r"ValueError: .*for state\[1\]"),
    "an old state": ({"step": drops(1)}, r"ValueError: .*for state\[1\]"),
    "lost changes": (
        {"init": in_place_under_jit, "step": loses_its_changes},
        "ValueError: .*Under jax.jit, return",
    ),
    "init ignores tx": ({"init": lambda _, x: init(OWN, x)}, "TypeError: .*tx.init"),
    "evaluate takes more": ({"evaluate": lambda a, b, c, d: 1}, "TypeError: .*at most"),
    "a short last batch": (
        {"batches": [*batches(0)[1:], batches(0)[0, :5]]},
        "ValueError: .*in batch 11",
    ),
    "a short later seed": (
        {"batches": lambda x: iter(batches(x)[x:])},
        "ValueError: .*got 11",
    ),
    "a dictionary": ({"batches": {"x": batches(0)}}, "TypeError: batches must yield"),
    "a function without rates": ({"rates": None}, "TypeError: rates is needed"),
    "examples alone": ({"examples": batches(0)[0]}, "ValueError: .*papers=True"),
    "other examples": (
        {"examples": batches(0), "papers": True},
        "ValueError: .*like a",
    ),
    "a word for a flag": ({"higher_is_better": "no"}, "TypeError: higher_is_better"),
    "one method for two": ({"optimizer": lambda _: (OWN, OWN)}, "TypeError: .*form of"),
    "only a network": ({"network": NETWORK}, "TypeError: compute is needed"),
    "only compute": ({"compute": 0.1}, "TypeError: network must be"),
    "negative compute": ({"network": NETWORK, "compute": -1}, "ValueError: compute"),
    "another network": (
        {"network": NETWORK, "compute": 1, "workers": 2},
        "ValueError: .*num_workers=2",
    ),
    "evaluate gives two": ({"evaluate": lambda x: (1, 2)}, "TypeError: .*one number"),
    "few batches": (
        {"steps": 13, "batches": lambda seed: iter(batches(seed))},
        "ValueError: .*steps=13 batches, got 12",
    ),
    "an empty list": ({"batches": []}, "ValueError: .*got 0"),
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
def test_bad_input(changed, expected, capsys):
    if "workers" in changed:
        changed = changed | {
            "workers": dj.Workers(changed["workers"], jax.devices()[:1])
        }
    with pytest.raises((TypeError, ValueError)) as caught:
        compare(**changed)
    assert re.match(expected, f"{caught.typename}: {caught.value}", re.DOTALL)
    assert "run 1 of" not in capsys.readouterr().err


def test_a_number_of_workers_is_refused():
    with pytest.raises(TypeError, match=r"dj\.Workers"):
        compare(workers=4)


def test_a_methods_error_comes_before_any_training():
    def on_another_ring(rate):
        return dj.d_psgd(rate, dj.topology.ring(8))

    with pytest.raises(ValueError, match="8") as caught:
        compare(methods={"ring": on_another_ring}, evaluate=pytest.fail)
    assert "dj.compare was trying the step with 'ring'." in caught.value.__notes__


ACCUMULATING = optax.MultiSteps(optax.sgd(RATE), 4)


@pytest.mark.parametrize(
    "changed",
    [
        {"optimizer": ACCUMULATING, "rates": None},
        {
            "optimizer": {"first": optax.sgd(RATE), "second": ACCUMULATING},
            "rates": None,
        },
        {"optimizer": lambda rate: ACCUMULATING},
    ],
)
def test_multi_steps_is_refused_as_by_the_algorithms(changed):
    with pytest.raises(TypeError, match=r"got optax\.MultiSteps.*dj\.accumulate"):
        compare(methods={}, **changed)


@pytest.mark.parametrize("num_workers", [4, 8])
def test_batches_with_a_worker_axis_are_blamed(num_workers):
    stacked = batches(0).reshape(STEPS, num_workers, -1, 50).repeat(2, axis=2)
    with pytest.raises(ValueError, match="without an axis of workers"):
        compare(batches=stacked)
    # A step that fails with either form keeps its own error.
    with pytest.raises(ZeroDivisionError):
        compare(batches=stacked, step=lambda params, opt_state, update, batch: 1 / 0)
