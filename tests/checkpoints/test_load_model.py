"""`load_model` returns what `Workers.model` does, or says why it cannot."""

import json
import sys
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import core, linen, nnx
from flax.training.train_state import TrainState

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax._core.keys import unwrap_keys
from decentral_jax._core.ties import tied_like
from decentral_jax.checkpoints import Checkpoints, load_model
from tests.support.paths import ROOT
from tests.support.workers import workers_on

pytestmark = pytest.mark.usefixtures("standard_promotion")

PARAMS = {"kernel": np.ones((2, 4), "float32"), "it's.odd[": np.ones(4, "float32")}


def def_a():
    return dj.detached_sgd(0.1, dj.compression.random_block(2), variant="DEF-A")


def saved(folder, *trees, devices=1):
    """Saves trees whose numbers differ between four workers, and returns both."""
    workers, rng = workers_on(devices, 4), np.random.default_rng(0)

    def disturbed(x):
        if jnp.issubdtype(x.dtype, jnp.floating):
            noise = rng.uniform(0.1, 0.9, x.shape)
            return jax.device_put(noise.astype(x.dtype), x.sharding)
        return x + 1 if jnp.issubdtype(x.dtype, jnp.integer) else x

    state = workers.replicate(trees)
    state = tied_like(jax.tree.map(disturbed, state), state)
    with Checkpoints(folder, workers) as checkpoints:
        checkpoints.save(7, *state)
    return workers, state


def assert_same(found, expected):
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    found, expected = (
        [np.asarray(unwrap_keys(x)) for x in jax.tree.leaves(tree)]
        for tree in (found, expected)
    )
    chex.assert_trees_all_equal_dtypes(found, expected)
    chex.assert_trees_all_close(found, expected, atol=1e-6)


class OwnState(NamedTuple):
    best: Any

    def evaluation_params(self, params):
        return self.best


def only_kernel(params):
    return {name: name == "kernel" for name in params}


def schedule_free():
    return optax.contrib.schedule_free_sgd(0.1)


OPTIMIZERS = {
    "DEF-A": def_a,
    "send_less": lambda: dj.send_less(optax.adam(0.1), ratio=30),
    "masked": lambda: optax.masked(def_a(), only_kernel),
    "flattened": lambda: optax.flatten(def_a()),
    "schedule-free": lambda: dj.all_reduce_sgd(schedule_free()),
    "own": lambda: optax.GradientTransformation(OwnState, None),
}


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "name",
    ["DEF-A", *(pytest.param(x, marks=pytest.mark.slow) for x in [*OPTIMIZERS][1:])],
)
def test_parameters_and_their_optimizer_state(tmp_path, name):
    trees = PARAMS, OPTIMIZERS[name]().init(PARAMS), jax.random.key(0)
    workers, (params, opt_state, _) = saved(tmp_path, *trees, devices=2)
    assert_same(load_model(tmp_path), workers.model(opt_state, params))


class WithStatistics(TrainState):
    batch_stats: Any


def train_state(tx):
    statistics = {"mean": jnp.zeros(3, jnp.bfloat16)}
    return WithStatistics.create(
        apply_fn=None, params=PARAMS, tx=tx, batch_stats=statistics
    )


@pytest.mark.slow
def test_a_train_state(tmp_path):
    workers, (state,) = saved(tmp_path, train_state(def_a()), devices=4)
    one = workers.model(state)
    like = train_state(optax.adam(1.0))
    assert_same(load_model(tmp_path / "7", like), one.replace(tx=like.tx))
    fields = {name: getattr(one, name) for name in ("step", "params", "batch_stats")}
    assert_same(load_model(tmp_path), fields | {"opt_state": None})


@pytest.mark.slow
def test_statistics_as_another_tree(tmp_path):
    trees = PARAMS, def_a().init(PARAMS), jnp.zeros(3)
    workers, (params, opt_state, statistics) = saved(tmp_path, *trees)
    found = load_model(tmp_path, parts=lambda s: ({"params": s[0], "b": s[2]}, s[1]))
    expected = {"params": workers.model(opt_state, params), "b": statistics.mean(0)}
    assert_same(found, expected)


@pytest.mark.slow
def test_frozen_variables_with_boxes_of_linen(tmp_path):
    box = linen.Partitioned(PARAMS["kernel"], ("in", "out"))
    variables = core.freeze({"params": {"kernel": box}, "batch_stats": jnp.zeros(3)})
    trees = variables, def_a().init(variables["params"])
    workers, (stacked, opt_state) = saved(tmp_path, *trees)
    params = workers.model(opt_state, stacked["params"])
    expected = {"params": params, "batch_stats": stacked["batch_stats"].mean(0)}
    assert_same(load_model(tmp_path, variables), core.freeze(expected))


class Net(nnx.Module):
    def __init__(self, is_tied=False):
        rngs = nnx.Rngs(0)
        self.layers = nnx.List(
            [nnx.Linear(2, 2, rngs=rngs), nnx.BatchNorm(2, rngs=rngs)]
        )
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.out = self.layers[0] if is_tied else nnx.Linear(2, 3, rngs=rngs)


def saved_net(folder, wrt=nnx.Param, is_tied=False):
    model = Net(is_tied)
    workers, (model, optimizer) = saved(
        folder, model, nnx.Optimizer(model, def_a(), wrt=wrt)
    )
    return workers.model(optimizer, model)


@pytest.mark.slow
@pytest.mark.parametrize("wrt", [nnx.Param, nnx.PathContains("kernel")], ids=str)
def test_an_nnx_module(tmp_path, wrt):
    one = saved_net(tmp_path, wrt)
    found = load_model(tmp_path, nnx.eval_shape(Net))
    assert isinstance(found, Net)
    assert_same(nnx.to_pure_dict(nnx.state(found)), nnx.to_pure_dict(nnx.state(one)))
    assert_same(load_model(tmp_path)["out"]["kernel"], one.out.kernel[...])


@pytest.mark.slow
def test_tied_layers_need_the_module(tmp_path):
    one = saved_net(tmp_path, is_tied=True)
    with pytest.raises(ValueError, match="tied to a trained variable: pass a new nnx"):
        load_model(tmp_path)
    found = load_model(tmp_path, Net(is_tied=True))
    assert found.out is found.layers[0]
    assert_same(found.out.kernel[...], one.out.kernel[...])


STATE = def_a().init(PARAMS)
UNCLEAR = {
    "no optimizer": (PARAMS,),
    "swapped": (STATE, PARAMS),
    "statistics between": (PARAMS, PARAMS, STATE),
    "two optimizers": (train_state(def_a()), train_state(optax.sgd(0.1))),
    "other names": ({"weights": PARAMS, "optimizer": STATE},),
    "a second hidden model": ({"params": PARAMS, "opt_state": (), "other": STATE},),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", UNCLEAR)
def test_nothing_is_guessed(tmp_path, name):
    saved(tmp_path, *UNCLEAR[name])
    with pytest.raises(ValueError, match="one model with one optimizer: pass a func"):
        load_model(tmp_path)


@pytest.mark.slow
def test_parts_selects_one_of_two_models(tmp_path):
    workers, states = saved(tmp_path, *UNCLEAR["two optimizers"])
    found = load_model(tmp_path, parts=lambda s: (s[0].params, s[0].opt_state))
    assert_same(found, workers.model(states[0]).params)
    mean = load_model(tmp_path, parts=lambda s: (s[0].params, None))
    assert_same(mean, jax.tree.map(lambda x: x.mean(0), states[0].params))


@pytest.mark.slow
@pytest.mark.parametrize("convert", [nnx.split, lambda x: (nnx.state(x),)], ids="ab")
def test_states_without_classes_are_refused(tmp_path, convert):
    model = Net()
    saved(tmp_path, *convert((model, nnx.Optimizer(model, def_a(), wrt=nnx.Param))))
    with pytest.raises(ValueError, match=r"no classes.*call workers\.model"):
        load_model(tmp_path)


@pytest.mark.slow
def test_bad_arguments(tmp_path):
    with pytest.raises(FileNotFoundError, match="has no complete checkpoint"):
        load_model(tmp_path)
    _, (params, _) = saved(tmp_path, PARAMS, STATE)
    for like, text in [
        (params, r"has the shape \(4, 2, 4\), not \(2, 4\)"),
        ({"kernel": PARAMS["kernel"]}, "it lacks"),
        (PARAMS | {"bias": 0.0}, "'bias' was not saved"),
    ]:
        with pytest.raises(ValueError, match=f"like must .*{text}"):
            load_model(tmp_path, like)
    for parts in ("params", lambda s: s[0], lambda s: (PARAMS, s[1])):
        with pytest.raises(TypeError, match="parts must"):
            load_model(tmp_path, parts=parts)
    (tmp_path / "7" / "notes.json").write_text("{}")
    with pytest.raises(ValueError, match="is damaged"):
        load_model(tmp_path)


ANOTHER_PROGRAM = """
import sys
import jax
import decentral_jax as dj
jax.config.update("jax_platforms", "cpu")
dj.initialize(timeout=120)
print("model", dj.checkpoints.load_model(sys.argv[1])["out"]["bias"].tolist())
try:
    dj.checkpoints.load_model(sys.argv[2])
except ValueError as error:
    print(error)
"""


@pytest.mark.slow
def test_two_processes_of_a_program_without_the_classes(tmp_path, monkeypatch, capfd):
    one = saved_net(tmp_path / "nnx")
    saved(tmp_path / "own", PARAMS, OwnState(PARAMS))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    folders = [str(tmp_path / name) for name in ("nnx", "own")]
    command = [sys.executable, "-c", ANOTHER_PROGRAM, *folders]
    ended = launch.run(command, processes=2, devices=1)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    assert out.count("has a OwnState, and this program has not imported") == 2
    found = [
        json.loads(x.split("model")[1]) for x in out.splitlines() if "] model" in x
    ]
    np.testing.assert_allclose(found, [one.out.bias[...]] * 2, atol=1e-6)
