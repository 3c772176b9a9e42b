"""`dj.in_turns` changes the time and the memory of a step, and not its numbers."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax import lax

import decentral_jax as dj
from tests.support.contexts import mesh_of
from tests.support.launched import output_of_two_processes
from tests.support.layouts import LAYOUTS, equations
from tests.support.tiers import slow_except
from tests.support.turns import HUBS, IMAGES, PAPERS, Network, loss_fn, training

pytestmark = pytest.mark.usefixtures("standard_promotion")
VALUES = np.arange(8, dtype="float32")
BATCHES = IMAGES[:, 0]


def assert_close(found, wanted):
    chex.assert_trees_all_close(*jax.device_get((found, wanted)), rtol=1e-4, atol=1e-5)


@functools.cache
def trained(paper, way, layout):
    return LAYOUTS[layout](training(paper, way), PAPERS[paper][1])(IMAGES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("paper", "layout"),
    [
        ("detag", "one_device"),
        ("def_a", "folded_2"),
        ("d_grab", "folded_2"),
        ("apam", "one_device"),
        ("mll_sgd", "vmap"),
    ],
)
def test_the_papers_keep_their_trajectories_statistics_and_dropout(paper, layout):
    assert_close(trained(paper, "in turns", layout), trained(paper, "together", "vmap"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("paper", "layout"), [("apam", "folded_2"), ("mll_sgd", "pmap")]
)
def test_idle_workers_change_nothing_but_their_statistics(paper, layout):
    found = trained(paper, "only the used", layout)
    wanted = trained(paper, "together", "vmap")
    for kind in "params", "draws":
        assert_close(found[kind], wanted[kind])
    has_computed = np.diff(np.asarray(found["statistics"][0])[..., 0], prepend=0) != 0
    if paper == "apam":
        assert has_computed.sum(0).tolist() == [1] * 6
    else:
        assert 0.4 < has_computed.mean() < 0.8


@pytest.mark.slow
def test_in_two_processes(capfd, repository_on_path):
    program = """
jax.config.update("jax_numpy_dtype_promotion", "standard")
dj.initialize()
import chex
from tests.support.turns import HUBS, IMAGES, training
workers = dj.Workers(HUBS)
results = [
    workers.gather(workers.spmd(training("mll_sgd", way))(IMAGES[workers.local]))
    for way in ("together", "only the used")
]
chex.assert_trees_all_close(*(x["params"] for x in results), atol=1e-5)
print("equal")
"""
    assert output_of_two_processes(capfd, program).count("equal") == 2


@pytest.mark.slow
def test_linen_with_statistics_dropout_and_remat():
    @linen.remat
    class Layers(linen.Module):
        @linen.compact
        def __call__(self, x):
            x = linen.BatchNorm(use_running_average=False)(linen.Conv(3, (3, 3))(x))
            return linen.Dropout(0.5, deterministic=False)(x)

    variables = jax.jit(Layers().init)(jax.random.key(0), BATCHES[0])

    def step(wrap, x):
        key = jax.random.fold_in(jax.random.key(1), dj.worker_index())

        def loss(variables, *, mutable):
            y, new = Layers().apply(variables, x, rngs=key, mutable=mutable)
            return jnp.tanh(y).mean(), new

        return wrap(jax.grad(loss, has_aux=True))(variables, mutable="batch_stats")

    steps = (functools.partial(step, wrap) for wrap in (dj.in_turns, lambda fn: fn))
    assert_close(*(LAYOUTS["folded_2"](x)(BATCHES) for x in steps))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "layout",
    slow_except(["one_device", "folded_2", "shard_map"], "one_device", "shard_map"),
)
def test_only_active_workers_compute(layout):
    seen = []

    def double(x):
        jax.debug.callback(lambda x: seen.append(float(x)), x)
        return 2 * x, x > 0

    def step(x):
        return dj.in_turns(double, active=x % 3 == 1, otherwise=None)(x)

    run = LAYOUTS[layout](step, HUBS)
    doubled, flags = jax.device_get(run(VALUES))
    jax.effects_barrier()
    assert doubled.tolist() == [0, 2, 0, 0, 8, 0, 0, 14]
    np.testing.assert_array_equal(flags, doubled > 0)
    assert sorted(seen) == [1, 4, 7]


@pytest.mark.slow
@pytest.mark.parametrize("devices", [1, 2])
def test_without_an_active_worker_nothing_is_computed(devices):
    """XLA would compute before the loop what does not depend on the turn."""

    def step(weights, is_active):
        return dj.in_turns(lambda x: (x @ x).sum(), active=is_active)(weights)

    workers = dj.Workers(2, jax.devices()[:devices])
    lowered = workers.spmd(step, shared_argnames="weights").lower(
        np.ones((64, 64), "float32"), np.zeros(2, bool)
    )
    entry = lowered.compile().as_text().partition("ENTRY")[2]
    assert " conditional(" in entry
    assert "dot" not in entry


@pytest.mark.medium
def test_each_vmap_may_map_other_arguments():
    def product(x, y, active):
        return dj.in_turns(jnp.multiply, active=active, otherwise=None)(x, y)

    table = jax.vmap(jax.vmap(product, (None, 1, 0)), (0, None, None))
    found = table(VALUES[:3], VALUES[None], VALUES > 2)
    assert_close(found[..., 0], np.outer(VALUES[:3], VALUES * (VALUES > 2)))
    assert product(2.0, 3.0, False) == 0


@pytest.mark.medium
def test_keys_and_tied_variables():
    def bump(first, second, key):
        first.count[...] += 1
        second[...] *= 2
        return jax.random.split(key)

    def step(x):
        module = nnx.Dict(count=nnx.Variable(x))
        keys = dj.in_turns(bump)(module, module.count, jax.random.key(0))
        return module.count[...], keys

    counts, keys = jax.vmap(step)(VALUES)
    assert_close(counts, 2 * (VALUES + 1))
    assert (keys == jax.random.split(jax.random.key(0))).all()


def test_integer_parameters():
    gradient = jax.grad(lambda p: p[0] * p[1], allow_int=True)
    found, _ = jax.vmap(dj.in_turns(gradient))((VALUES, np.arange(8)))
    assert_close(found, VALUES)


def compiled_gradient(wrap, workers):
    step = workers.spmd(lambda model, x: (wrap(nnx.grad(loss_fn))(model, x), model))
    images = jax.ShapeDtypeStruct((*workers.shape, 32, 32, 32, 2), "float32")
    return step.lower(workers.replicate(Network(nnx.Rngs(0))), images).compile()


@pytest.mark.slow
def test_ten_times_the_workers_need_no_more_memory():
    def memory(hubs):
        workers = dj.Workers({"hub": hubs, "worker": 2}, jax.devices()[:1])
        compiled = compiled_gradient(dj.in_turns, workers)
        return compiled.memory_analysis().temp_size_in_bytes

    assert memory(20) < 1.01 * memory(2)


@pytest.mark.slow
def test_with_one_worker_per_device_it_costs_nothing():
    both = (compiled_gradient(x, dj.Workers(2)) for x in (dj.in_turns, lambda fn: fn))
    found, wanted = (x.cost_analysis() for x in both)
    assert found == wanted


@pytest.mark.medium
def test_a_shared_model_is_not_copied_for_each_worker():
    layer = nnx.Linear(2, 5, rngs=nnx.Rngs(0))
    step = jax.vmap(lambda x: dj.in_turns(nnx.remat(loss_fn))(layer, x))
    program = jax.make_jaxpr(step)(BATCHES)
    shapes = {x.aval.shape for eqn in equations(program) for x in eqn.outvars}
    assert (8, 2, 5) not in shapes


@pytest.mark.medium
@pytest.mark.parametrize("explicit", [False, True])
def test_workers_of_several_devices(explicit):
    workers = dj.Workers(8, inner={"fsdp": 2}, explicit=explicit)
    gradient = jax.grad(lambda x: jnp.sum(x**2))
    step = workers.spmd(lambda x: dj.in_turns(gradient, active=x.sum() < 1e9)(x))
    assert_close(step(workers.shard(BATCHES, specs=jax.P("fsdp"))), 2 * BATCHES)


@pytest.mark.medium
def test_a_named_model_axis_may_communicate():
    @dj.mesh_axes(model="model")
    def total(x):
        return dj.in_turns(lambda x: lax.psum(x.sum(), "model"))(x)

    specs = {"in_specs": jax.P(None, "model"), "out_specs": jax.P()}
    mapped = jax.shard_map(jax.vmap(total), mesh=mesh_of({"model": 2}), **specs)
    assert_close(jax.jit(mapped)(VALUES.reshape(2, 4)), np.float32([6, 22]))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    "fn", [jax.jit(dj.average), lambda x: dj.worker_index()], ids=["average", "index"]
)
def test_the_worker_axis_is_refused_in_all_layouts(fn, layout):
    with pytest.raises(ValueError, match=r"must not use the axes \['workers'\]"):
        LAYOUTS[layout](dj.in_turns(fn))(VALUES)


# test_remedies.py has the other errors.
APAM = PAPERS["apam"][0]
MISTAKES = {
    "wrap the gradient": lambda: jax.grad(dj.in_turns(jnp.sin))(1.0),
    "pass only that part": lambda: dj.uses_gradient(optax.chain(APAM), ()),
    "one AsynchronousState": lambda: dj.uses_gradient(APAM, ()),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_what_it_cannot_do(message):
    with pytest.raises((TypeError, ValueError), match=message):
        MISTAKES[message]()


def test_the_remedy_for_chains():
    tx = optax.chain(optax.clip(1.0), APAM)
    arrives = LAYOUTS["vmap"](lambda x: dj.uses_gradient(APAM, tx.init(x)))(VALUES)
    assert np.flatnonzero(arrives).tolist() == [7]


@pytest.mark.medium
@pytest.mark.parametrize("layout", ["vmap", "shard_map"])
def test_an_idle_worker_returns_what_the_program_says(layout):
    def step(x):
        def new(x):
            return 2 * x, {"mean": x + 1, "count": jnp.int32(5)}

        old = None, {"mean": -x, "count": 4}
        return dj.in_turns(new, active=x >= 6, otherwise=old)(x)

    doubled, state = LAYOUTS[layout](step, 8)(VALUES)
    assert doubled.tolist() == [0] * 6 + [12, 14]
    assert state["mean"].tolist() == [0, -1, -2, -3, -4, -5, 7, 8]
    assert state["count"].tolist() == [4] * 6 + [5, 5]


def loss_and(aux):
    return lambda params: (sum(x.sum() for x in params), aux)


PAIR = jnp.ones(3), jnp.ones((3, 2))


@pytest.mark.parametrize(
    "fn",
    [
        jax.grad(loss_and({"mean": jnp.ones(3)}), has_aux=True),
        jax.grad(loss_and(1), has_aux=True),
        jax.value_and_grad(loss_and({"mean": jnp.ones(3)}), has_aux=True),
        loss_and({"mean": jnp.ones(3)}),
    ],
    ids=["gradient", "counter", "value and gradient", "forward"],
)
def test_results_that_may_be_a_state_need_otherwise(fn):
    with pytest.raises(ValueError, match=r"^otherwise is required"):
        dj.in_turns(fn, active=False)(PAIR)


@pytest.mark.parametrize("transform", [jax.grad, jax.value_and_grad, lambda fn: fn])
def test_an_idle_workers_loss_and_gradient_are_zeros(transform):
    fn = transform(lambda params: loss_and(None)(params)[0])
    assert not any(map(np.any, jax.tree.leaves(dj.in_turns(fn, active=False)(PAIR))))


@pytest.mark.parametrize("otherwise", [1.0, (None, None, None), {"a": 1.0}])
def test_otherwise_must_fit_the_results(otherwise):
    with pytest.raises(
        ValueError, match=r"otherwise must be a tree like .* write None"
    ):
        dj.in_turns(lambda x: (x, x), active=True, otherwise=otherwise)(1.0)


def test_a_change_of_mode_reaches_the_callers_model():
    def evaluate(model, x):
        model.eval()
        return model(x)

    model = nnx.Sequential(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    dj.in_turns(evaluate)(model, VALUES)
    assert model.layers[0].deterministic


@pytest.mark.medium
def test_tied_weights_stay_tied_in_tree_mode():
    layer = nnx.Linear(8, 8, rngs=nnx.Rngs(0))
    arguments = nnx.Sequential(layer, nnx.tanh, layer), VALUES
    with nnx.set_graph_mode(False), nnx.set_graph_updates(False):
        gradient = nnx.grad(lambda m, x: m(x).sum(), graph=True, graph_updates=True)
        assert_close(dj.in_turns(gradient)(*arguments), gradient(*arguments))


@pytest.mark.parametrize(
    ("before", "remembers"),
    [
        (optax.trace(0.9), True),
        (optax.chain(optax.identity(), optax.scale_by_adam()), True),
        (optax.clip(1.0), False),
        (optax.inject_hyperparams(optax.scale)(2.0), False),
    ],
)
@pytest.mark.parametrize(
    "chain", [optax.chain, lambda *x: optax.named_chain(*zip("ba", x, strict=True))]
)
def test_what_remembers_gradients_before_a_simulation_gets_all(
    before, remembers, chain
):
    master = optax.sgd(0.1, momentum=0.9)  # Its own momentum does not count.
    algorithm = dj.asynchronous(master, dj.traces.round_robin(8, 16))
    tx = chain(before, algorithm)
    used = LAYOUTS["vmap"](lambda x: dj.uses_gradient(algorithm, tx.init(x)), 8)(VALUES)
    assert used.tolist() == [True] + [remembers] * 7
