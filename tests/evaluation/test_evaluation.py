"""Evaluation models of algorithms that see only some of the leaves."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest
from flax import nnx
from jax import lax

import decentral_jax as dj
from tests.support.averaged_shapes import averaged_shapes
from tests.support.layers import linear_layer
from tests.support.layouts import LAYOUTS, batched, named
from tests.support.registry import ALGORITHMS

N, STEPS = 8, 7
UNROLLED_STEPS = 3
TARGETS = np.random.default_rng(0).normal(size=(N, 4)).astype(np.float32)
BLOCK = dj.compression.random_block(2)
PUSH = nx.DiGraph([*((i, (i + 1) % N) for i in range(N)), (0, 2), (3, 6)])
PUSH = dj.topology.from_graph(PUSH, weights="push")


def train(tx, params, layout, shape=N, head="head"):
    """Trains on the head's quadratic; returns the evaluation model and params."""
    axis_name = tuple(named(shape))

    def run(target):
        def step(carry, _):
            p, state = carry
            # Frozen leaves have gradients too, which must not be used.
            grads = jax.tree.map(lambda x: jnp.full_like(x, 7), p)
            grads = {**grads, head: p[head] - target}
            updates, state = tx.update(grads, state, p)
            return (optax.apply_updates(p, updates), state), None

        start = batched((params, tx.init(params)), target)
        (p, state), _ = lax.scan(step, start, length=STEPS)
        return dj.eval_params(state, p, axis_name), p

    return LAYOUTS[layout](run, shape)(TARGETS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "wrapper"),
    [
        ("detag_default", "masked"),
        ("def_a_block", "masked"),
        ("apam", "partition"),
        ("send_less", "partition"),
        ("sgp", "partition"),
        ("powersgd", "masked"),
    ],
)
def test_frozen_leaves_are_kept_and_change_nothing(name, wrapper):
    """A head trains equally with and without a frozen backbone."""
    algorithm = ALGORITHMS[name]
    tx = algorithm.make(0.1)
    trained = {"backbone": False, "head": True}
    if wrapper == "masked":
        frozen = {"backbone": True, "head": False}
        with_frozen = optax.chain(
            optax.masked(tx, trained), optax.masked(optax.set_to_zero(), frozen)
        )
    else:
        with_frozen = optax.partition({True: tx, False: optax.set_to_zero()}, trained)
    head = jnp.zeros(4)
    backbone = jnp.asarray(np.random.default_rng(0).standard_normal(6, np.float32))
    expected, _ = train(tx, {"head": head}, "vmap", algorithm.shape)
    params = {"backbone": backbone, "head": head}
    found, after = train(with_frozen, params, "vmap", algorithm.shape)
    np.testing.assert_array_equal(after["backbone"], np.tile(backbone, (N, 1)))
    np.testing.assert_array_equal(found["backbone"], after["backbone"])
    # The state of an algorithm whose workers take equal steps may not tell.
    if not algorithm.alone:
        sizes = named(algorithm.shape)

        def evaluate(own_head):
            model = {"backbone": backbone, "head": own_head}
            return dj.eval_params(with_frozen.init(model), model, tuple(sizes))

        with averaged_shapes() as shapes:
            jax.block_until_ready(LAYOUTS["shard_map"](evaluate, sizes)(TARGETS))
        assert backbone.shape not in shapes
    np.testing.assert_allclose(found["head"], expected["head"], atol=1e-6)
    assert np.abs(found["head"]).max() > 0 or np.abs(expected["head"]).max() == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    ("detach", "layout"),
    [(0.0, "vmap"), (0.3, "shard_map")],
)
def test_models_computed_from_the_parameters(detach, layout):
    """The residual is added to the trained leaves only."""
    feedback = dj.error_feedback(BLOCK, detach=detach, evaluate="averaged")
    tx = optax.chain(optax.sgd(0.1), feedback)
    expected, _ = train(tx, {"head": jnp.zeros(4)}, "vmap")
    masked = optax.chain(
        optax.masked(tx, {"backbone": False, "head": True}),
        optax.masked(optax.set_to_zero(), {"backbone": True, "head": False}),
    )
    params = {"backbone": jnp.arange(6.0), "head": jnp.zeros(4)}
    found, _ = train(masked, params, layout)
    np.testing.assert_allclose(found["head"], expected["head"], atol=1e-6)
    np.testing.assert_allclose(found["backbone"][0], np.arange(6.0), rtol=1e-6)


GROUPS = {
    "one hidden model": (
        dj.detached_sgd(optax.sgd(0.1, momentum=0.9), BLOCK, variant="DEF-A"),
        dj.all_reduce_sgd(0.1),
    ),
    "two weights": (dj.sgp(0.1, PUSH), dj.sgp(0.3, PUSH)),
    "two hidden models": (
        dj.detached_sgd(optax.sgd(0.1, momentum=0.9), BLOCK, variant="DEF-A"),
        dj.sgd_ia(optax.sgd(0.1, momentum=0.9), ratio=4.0),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("one hidden model", "shard_map"),
        ("two weights", "folded_2"),
        ("two hidden models", "vmap"),
    ],
)
def test_groups_of_leaves_have_their_own_models(name, layout):
    """Compressed large leaves and plain small leaves train as if alone."""
    large, small = GROUPS[name]
    tx = optax.partition(
        {"large": large, "small": small}, {"kernel": "large", "head": "small"}
    )
    params = {"head": jnp.zeros(4), "kernel": jnp.zeros((2, 3))}
    found, _ = train(tx, params, layout)

    alone, _ = train(small, {"head": jnp.zeros(4)}, "vmap")
    np.testing.assert_allclose(found["head"], alone["head"], atol=1e-6)

    def kernel(target):
        p = {"kernel": jnp.zeros((2, 3))}
        state = large.init(p)
        for _ in range(STEPS):
            updates, state = large.update({"kernel": jnp.full((2, 3), 7.0)}, state, p)
            p = optax.apply_updates(p, updates)
        return dj.eval_params(state, p)

    alone = LAYOUTS["vmap"](kernel)(TARGETS)
    np.testing.assert_allclose(found["kernel"], alone["kernel"], rtol=1e-5)


def test_frozen_integers_are_passed_on():
    tx = optax.masked(
        dj.detached_sgd(optax.sgd(0.1, momentum=0.9), BLOCK, variant="DEF-A"),
        {"steps": False, "head": True},
    )

    def run(target):
        params = {"steps": jnp.int32(3), "head": target}
        return dj.eval_params(tx.init(params), params)

    found = LAYOUTS["vmap"](run)(TARGETS)
    assert found["steps"].dtype == jnp.int32
    np.testing.assert_array_equal(found["steps"], np.full(N, 3))
    expected = np.tile(TARGETS.mean(0), (N, 1))
    np.testing.assert_allclose(found["head"], expected, atol=1e-6)


@pytest.mark.slow
def test_frozen_integers_are_not_weighted():
    """SGP evaluates the models times their weights, which are not 1."""
    state = dj.push_sum(dj.topology.ring(N)).init(jnp.zeros(3))

    def run(weight):
        params = {"steps": jnp.int32(3), "head": jnp.ones(3)}
        return dj.eval_params(state._replace(weight=weight), params)

    weights = jnp.linspace(0.5, 1.5, N)
    found = jax.vmap(run, axis_name="workers")(weights)
    np.testing.assert_array_equal(found["steps"], np.full(N, 3))
    np.testing.assert_allclose(found["head"], np.ones((N, 3)), rtol=1e-6)


def test_two_models_of_one_leaf_are_refused():
    tx = optax.chain(
        dj.detached_sgd(optax.sgd(0.1, momentum=0.9), BLOCK, variant="DEF-A"),
        dj.iterate_averaging(0.5),
    )

    def run(target):
        return dj.eval_params(tx.init({"head": target}), {"head": target})

    with pytest.raises(ValueError, match=r"at most one hidden model.*2.*head"):
        LAYOUTS["vmap"](run)(TARGETS)


@pytest.mark.parametrize(
    "name", ["def_a_block", "def_averaged", "sgd_ia", "sgp", "apam", "send_less"]
)
def test_hidden_models_are_known(name):
    state = jax.eval_shape(ALGORITHMS[name].make(0.1).init, [jnp.zeros(3)] * 2)
    nodes = jax.tree.leaves(state, is_leaf=lambda x: hasattr(x, "evaluation_params"))
    assert any(hasattr(node, "evaluation_params") for node in nodes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "partly"),
    [
        ("def_a_block", True),
        ("def_averaged", False),
        ("apam", True),
        ("send_less", False),
        ("sgp", True),
    ],
)
def test_nnx_optimizers_hide_the_same_model(name, partly, standard_promotion):
    """nnx wraps the state's leaves in other variables than the model's.

    Of partly trained models, some of these variables hold no array.
    """
    tx = ALGORITHMS[name].make(0.1)

    class Model(nnx.Module):
        def __init__(self):
            self.head = nnx.Param(jnp.zeros(4))
            self.seen = nnx.BatchStat(jnp.zeros(2))
            if partly:
                self.frozen = nnx.Param(jnp.ones(3))

    def trained(params):
        return jax.tree.map_with_path(
            lambda path, _: "head" in jax.tree_util.keystr(path), params
        )

    def by_nnx(target):
        model = Model()
        both = optax.partition({True: tx, False: optax.set_to_zero()}, trained)
        optimizer = nnx.Optimizer(model, both if partly else tx, wrt=nnx.Param)
        for _ in range(UNROLLED_STEPS):
            grads = nnx.grad(lambda m: jnp.sum((m.head[...] - target) ** 2) / 2)(model)
            optimizer.update(model, grads)
        params = nnx.state(model, nnx.Param)
        nnx.update(model, dj.eval_params(optimizer.opt_state, params))
        return model.head[...]

    _, expected = LAYOUTS["vmap"](lambda t: plain(tx, t), N)(TARGETS)
    found = jax.jit(jax.vmap(by_nnx, axis_name="workers"))(TARGETS)
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.slow
def test_the_evaluation_point_of_schedule_free(standard_promotion):
    local = optax.contrib.schedule_free_sgd(0.1, warmup_steps=2)

    def run(target):
        params = jnp.zeros(4)
        state = local.init(params)
        for _ in range(STEPS):
            updates, state = local.update(params - target, state, params)
            params = params + updates
        own = optax.contrib.schedule_free_eval_params(state, params)
        return dj.eval_params(state, params), dj.average(own), dj.average(params)

    found, expected, other = LAYOUTS["vmap"](run, N)(TARGETS)
    np.testing.assert_allclose(found, expected, rtol=1e-6)
    assert np.abs(found - other).max() > 1e-3


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        lambda local: dj.send_less(local, ratio=30, num_steps=300),
        lambda local: dj.ef_sgd(local, dj.compression.sign()),
        lambda local: dj.powersgd(local, rank=1),
    ],
    ids=["send_less", "ef_sgd", "powersgd"],
)
def test_a_state_that_evaluates_params_leaves_room_for_a_hidden_model(
    build, standard_promotion
):
    tx = build(optax.contrib.schedule_free_sgd(0.1, b1=0.5))

    def run(params):
        return dj.eval_params(tx.init(jnp.zeros(4)), params)

    # Schedule-free evaluates (params - (1 - b1) z) / b1, and here z is 0.
    found = LAYOUTS["vmap"](run, N)(TARGETS)
    np.testing.assert_allclose(found[0], 2 * TARGETS.mean(0), rtol=1e-5, atol=1e-6)


@pytest.mark.each_commit
@pytest.mark.parametrize("exchange", [None, dj.error_feedback(BLOCK)])
def test_a_schedule_free_outer_optimizer_needs_whole_arrays(
    exchange, standard_promotion
):
    def evaluate(fragments):
        outer = optax.contrib.schedule_free_sgd(0.5, b1=0.5)
        tx = dj.diloco(
            0.1, period=2, outer=outer, fragments=fragments, exchange=exchange
        )
        state = tx.init(jnp.zeros(4))
        return LAYOUTS["vmap"](lambda x: dj.eval_params(state, x), N)(TARGETS)

    with pytest.raises(TypeError, match="pass fragments=1"):
        evaluate(2)
    np.testing.assert_allclose(evaluate(1)[0], 2 * TARGETS.mean(0), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("is_masked", [False, True])
@pytest.mark.parametrize(
    "outer",
    [
        optax.contrib.schedule_free_sgd(0.5, b1=0.5),
        optax.chain(optax.sgd(1.0), dj.iterate_averaging(0.5)),
    ],
    ids=["schedule_free", "iterate_averaging"],
)
def test_an_exchange_keeps_the_outer_model(outer, is_masked, standard_promotion):
    """The exchange is a plain mean here, with a hidden model that must not count."""

    def evaluate(exchange):
        tx = dj.diloco(0.1, period=2, outer=outer, exchange=exchange)
        tx = optax.masked(tx, {"backbone": False, "head": True}) if is_masked else tx
        return train(tx, {"backbone": jnp.ones(2), "head": jnp.zeros(4)}, "vmap")

    expected, params = evaluate(None)
    hiding = optax.GradientTransformation(OwnState, optax.identity().update)
    found, _ = evaluate(optax.chain(dj.average_gradients(), hiding))
    assert np.abs(expected["head"] - params["head"].mean(0)).max() > 1e-3
    for name, x in expected.items():
        np.testing.assert_allclose(found[name], x, atol=1e-5)


class OwnState(NamedTuple):
    """A user's state that evaluates twice the parameters that it receives."""

    inner: Any

    def evaluation_params(self, params):
        return jax.tree.map(lambda x: 2 * x, params)


class StoredState(OwnState):
    """A user's state that stores the model to evaluate."""

    def evaluation_params(self, params):
        return self.inner["model"]


def evaluate_own(init, mask=None):
    """Returns the evaluated values of two parameters, which are 1 and 3."""
    tx = optax.GradientTransformation(init, optax.identity().update)
    tx = tx if mask is None else optax.masked(tx, mask)
    params = {"a": jnp.ones(1), "b": jnp.full(1, 3.0)}
    evaluate = jax.vmap(
        lambda: dj.eval_params(tx.init(params), params),
        axis_name="workers",
        in_axes=None,
        axis_size=1,
    )
    return [x.item() for x in jax.tree.leaves(evaluate())]


ONLY_A, ONLY_B = {"a": True, "b": False}, {"a": False, "b": True}
NESTED = {
    "adam": lambda p: OwnState(optax.adam(0.1).init(p)),
    "dictionary": lambda p: OwnState({"count": 0, "copies": [p]}),
    "stored": lambda p: StoredState({"model": jax.tree.map(lambda x: 2 * x, p)}),
    "after a mask of its own": lambda p: OwnState(
        (optax.masked(optax.trace(0.9), lambda _: False).init(p), [p])
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", NESTED)
def test_masks_are_found_at_any_depth_of_a_state(name, caplog):
    assert evaluate_own(NESTED[name]) == [2, 6]
    assert evaluate_own(NESTED[name], ONLY_A) == [2, 3]
    assert evaluate_own(NESTED[name], ONLY_B) == [1, 6]
    assert not caplog.text


def test_a_mask_inside_an_algorithm_excludes_nothing_from_it(caplog):
    inner = optax.masked(optax.adam(0.1), ONLY_B)
    assert evaluate_own(lambda p: OwnState(inner.init(p))) == [2, 6]
    assert not caplog.text


def test_a_state_that_does_not_show_its_mask_gets_all_parameters():
    """It is no error, because the result is right if the mask excludes nothing."""
    assert evaluate_own(lambda _: OwnState(0), {"a": True, "b": True}) == [2, 6]


def test_a_model_with_fewer_leaves_is_matched_by_its_paths():
    def storing(model):
        return lambda _: StoredState({"model": model})

    assert evaluate_own(storing({"a": None, "b": jnp.full(1, 6.0)})) == [1, 6]
    with pytest.raises(ValueError, match="unlike that in its StoredState"):
        evaluate_own(storing({"c": jnp.ones(1)}))


def plain(tx, target):
    params = jnp.zeros(4)
    state = tx.init(params)
    for _ in range(UNROLLED_STEPS):
        updates, state = tx.update(params - target, state, params)
        params = params + updates
    return params, dj.eval_params(state, params)


@pytest.mark.slow
def test_orders_are_found_in_an_nnx_optimizer():
    tx = optax.chain(dj.pair_balance(6), optax.sgd(0.1))
    optimizer = nnx.Optimizer(linear_layer(2, 3), tx, wrt=nnx.Param)
    np.testing.assert_array_equal(dj.next_examples(optimizer.opt_state, 2), [0, 1])


@pytest.mark.parametrize("swapped", ["algorithm", "chain"])
def test_swapped_arguments_are_refused(swapped):
    """Checkpoints take params first, so it is easy to swap them."""
    tx = dj.d_psgd(optax.adam(0.1), dj.topology.ring(N))
    tx = {"algorithm": tx, "chain": optax.chain(optax.clip(1.0), tx)}[swapped]
    params = jnp.zeros(3)
    with pytest.raises(TypeError, match=r"eval_params\(opt_state, params\)"):
        jax.vmap(lambda x: dj.eval_params(x, tx.init(x)), axis_name="workers")(
            jnp.stack([params] * N)
        )


@pytest.mark.parametrize("given", ["whole model", "state of nnx"])
def test_other_trees_than_the_optimizers_are_refused(given):
    """The state of DEF-SGD holds the model, and nothing else tells where."""
    tx = dj.detached_sgd(
        0.1, dj.compression.random_block(4), detach=0.5, variant="DEF-A"
    )
    model = nnx.BatchNorm(2, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    workers = dj.Workers(2)
    both = workers.replicate((model, optimizer))
    if given == "whole model":
        with pytest.raises(ValueError, match=r"nnx\.state\(model, optimizer\.wrt\)"):
            workers.spmd(lambda m, o: dj.eval_params(o.opt_state, m))(*both)
    else:
        model, optimizer = nnx.state(both)[0], nnx.state(both)[1]
        with pytest.raises(TypeError, match=r"nnx\.merge"):
            workers.spmd(lambda m, o: dj.eval_params(o["opt_state"], m))(
                model, optimizer
            )


@pytest.mark.slow
def test_parameters_of_lookahead_are_no_state():
    tx = optax.lookahead(optax.sgd(0.1), sync_period=2, slow_step_size=0.5)
    params = optax.LookaheadParams.init_synced(jnp.arange(2.0))
    workers = dj.Workers(2)
    one = workers.model(workers.spmd(tx.init)(params), params)
    assert (one.fast, one.slow) == (0.5, 0.5)


@pytest.mark.parametrize(
    "tx",
    [
        dj.detached_sgd(0.1, dj.compression.random_block(2), variant="DEF-A"),
        dj.all_reduce_sgd(optax.contrib.schedule_free_sgd(0.1)),
    ],
    ids=["def_a", "schedule_free"],
)
@pytest.mark.slow
def test_an_optimizer_may_get_only_the_collection_params(tx):
    """As in a `TrainState` with fp8 layers, whose scales are beside it."""

    def step(x):
        params = {"kernel": x}
        opt_state = tx.init(params)
        for _ in range(2):
            updates, opt_state = tx.update(params, opt_state, params)
            params = optax.apply_updates(params, updates)
        variables = {"_overwrite_with_gradient": x, "params": params, "scales": x}
        return dj.eval_params(opt_state, variables), dj.eval_params(opt_state, params)

    values = np.arange(8, dtype="float32").reshape(2, 4)
    found, model = dj.Workers(2, jax.devices()[:1]).spmd(step)(values)
    np.testing.assert_array_equal(found["params"]["kernel"], model["kernel"])
    np.testing.assert_array_equal(found["scales"][0], values.mean(0))
