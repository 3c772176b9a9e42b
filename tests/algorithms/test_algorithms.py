"""Properties of single algorithms beyond their trajectories."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from tests.support.layouts import LAYOUTS, batched, named, nested_vmap, shard_map
from tests.support.registry import ALGORITHMS, CENTRAL, RING
from tests.support.small_runs import GRADIENTS, run_on_gradients


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "layout"),
    [(name, "shard_map") for name, x in ALGORITHMS.items() if not x.variant]
    + [(name, "vmap") for name in CENTRAL],
)
def test_no_algorithm_broadcasts_implicitly(name, layout):
    """Programs may forbid it, with jax_numpy_rank_promotion="raise"."""
    algorithm = ALGORITHMS[name]
    tx, sizes = algorithm.make(0.1), tuple(named(algorithm.shape).values())
    shapes = {"rows": (8, 128), "matrix": (12, 8), "vector": (5,), "number": ()}
    params = {
        name: jax.ShapeDtypeStruct((*sizes, *shape), "f4")
        for name, shape in shapes.items()
    }
    apply = nested_vmap if layout == "vmap" else shard_map
    step = apply(lambda x: tx.update(x, tx.init(x), x)[0], algorithm.shape)
    with jax.numpy_rank_promotion("raise"):
        assert jax.eval_shape(step, params) == params


@pytest.mark.slow
@pytest.mark.parametrize("order", ["combine_then_adapt", "adapt_then_combine"])
def test_tracker_mean_is_gradient_mean(order):
    _, state = run_on_gradients(dj.track_gradients(RING, order=order))
    tracked = np.asarray(state.tracker).mean(0)
    np.testing.assert_allclose(tracked, GRADIENTS.mean(0), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["d_psgd_atc", "d2", "dsgt_atc", "detag", "detag_default", "defacto"]
)
def test_complete_graph_follows_the_mean_gradient(name):
    """On a complete graph, one round averages, so workers agree up to rounding."""
    arguments = {**ALGORITHMS[name].arguments, "topology": dj.topology.complete(8)}
    params, _ = run_on_gradients(ALGORITHMS[name].build(0.1, **arguments))
    np.testing.assert_allclose(
        params, np.broadcast_to(params[:1], params.shape), atol=1e-6
    )


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["vmap", "shard_map", "folded_4"])
def test_all_reduce_is_bitwise_equal_on_all_workers(layout, standard_promotion):
    tx = dj.all_reduce_sgd(optax.adam(0.1))
    for dtype in (jnp.float32, jnp.bfloat16):
        params, _ = run_on_gradients(tx, GRADIENTS.astype(dtype), layout)
        params = np.asarray(params)
        np.testing.assert_array_equal(params, np.broadcast_to(params[:1], params.shape))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "bound", "curvature"), [("float32", 1e-5, 0.0), ("bfloat16", 2**-6, 1.0)]
)
def test_defacto_stays_together_for_many_phases(dtype, bound, curvature):
    """Workers' averages differ by rounding only, which must not accumulate."""
    tx = dj.defacto(0.05, dj.topology.ring(8))
    start = jnp.full(30, 3, dtype)

    def worker(noise):
        def step(carry, noise):
            params, state = carry
            gradient = noise + curvature * (params.astype(jnp.float32) - 3)
            updates, state = tx.update(gradient.astype(dtype), state, params)
            return (optax.apply_updates(params, updates), state), None

        (params, _), _ = lax.scan(step, batched((start, tx.init(start)), noise), noise)
        return params

    noise = np.random.default_rng(0).standard_normal((8, 20_000, 30), np.float32)
    params = jax.jit(jax.vmap(worker, axis_name="workers"))(noise)
    params = np.asarray(params, np.float64)
    assert np.abs(params - params.mean(0)).max() < bound


@pytest.mark.slow
def test_gossip_keeps_consensus_in_bfloat16():
    """Workers in bfloat16 agree despite the rounding of `x + (Wx - x)`."""
    x = np.random.default_rng(4).normal(size=(8, 50)).astype(jnp.bfloat16)
    tx = dj.gossip(RING)

    def worker(x):
        def body(carry, _):
            x, state = carry
            updates, state = tx.update(jnp.zeros_like(x), state, x)
            return (optax.apply_updates(x, updates), state), None

        (x, _), _ = jax.lax.scan(body, (x, tx.init(x)), length=100)
        return x, dj.consensus_distance(x)

    mixed, distance = jax.device_get(LAYOUTS["vmap"](worker)(x))
    before = np.asarray(x, np.float32)
    # Two units in the last place of bfloat16 around values of order one half.
    assert np.abs(np.asarray(mixed, np.float32) - before.mean(0)).max() < 2**-6
    assert distance[0] < 50**0.5 * 2**-7


@pytest.mark.slow
def test_eval_params_averages_and_finds_a_hidden_model_through_chains():
    class Hidden(tuple):
        def evaluation_params(self, params):
            return params + self[0]

    jax.tree_util.register_pytree_node(
        Hidden, lambda h: (h, None), lambda _, c: Hidden(c)
    )
    params = jnp.arange(8.0)
    states = (optax.EmptyState(), (Hidden((10 * jnp.arange(8.0),)),))
    evaluate = jax.vmap(dj.eval_params, axis_name="workers")
    np.testing.assert_allclose(evaluate(states[:1], params), 3.5)
    np.testing.assert_allclose(evaluate(states, params), 38.5)
    with pytest.raises(
        ValueError, match=r"at most one hidden model of each leaf, got 2"
    ):
        evaluate((states, states), params)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tx",
    [
        dj.d2(0.1, dj.topology.complete(6)),
        dj.d2(0.1, dj.topology.complete(6), order="combine_then_adapt"),
        dj.scaffold(0.1, period=2),
        dj.scaffold(0.1, period=2, wire_dtype="bfloat16"),
        dj.k_gt(0.1, dj.topology.complete(6), period=2),
        dj.dsgt(0.1, dj.topology.complete(6)),
    ],
    ids=["d2", "extra", "scaffold", "scaffold, bfloat16", "k_gt", "dsgt"],
)
def test_rounding_does_not_move_the_mean(tx):
    """Without gradients, corrections of the mean would grow from step to step.

    Six workers, because a sum of six equal numbers is rounded.
    """

    def worker(x):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update(jnp.zeros_like(x), state, x)
            return (x + updates, state), None

        return lax.scan(step, (x, tx.init(x)), length=3000)[0][0]

    start = np.broadcast_to(np.linspace(1, 2, 64, dtype=np.float32), (6, 64))
    after = jax.vmap(worker, axis_name="workers")(start)
    np.testing.assert_allclose(after, start, rtol=1e-6)


@pytest.mark.slow
def test_consensus_distance():
    x = np.random.default_rng(5).normal(size=(8, 6)).astype(np.float32)
    measure = jax.vmap(dj.consensus_distance, axis_name="workers")
    expected = np.sqrt(((x - x.mean(0)) ** 2).sum(1).mean())
    np.testing.assert_allclose(
        jax.jit(measure)({"a": x[:, :2], "b": x[:, 2:]}), expected, rtol=1e-5
    )
    np.testing.assert_array_equal(measure(np.ones((8, 2), np.float32)), 0)
    # The mean is not rounded to half precision.
    close = jnp.array([1, 1.0078125], jnp.bfloat16)
    np.testing.assert_allclose(measure(close), 0.0078125 / 2)
    np.testing.assert_array_equal(jax.jit(measure)(np.complex64([1j, 3j])), 1)


def test_two_worker_axes():
    """Gossip between hubs, all-reduce within each hub."""
    workers = dj.Workers({"hub": 4, "worker": 2})
    tx = optax.chain(
        dj.average_gradients(axis_name="worker"),
        optax.sgd(1.0),
        dj.gossip(dj.topology.ring(4), order="adapt_then_combine", axis_name="hub"),
    )

    def step(gradient):
        params = jnp.zeros_like(gradient)
        return tx.update(gradient, tx.init(params), params)[0]

    gradients = np.random.default_rng(6).normal(size=(4, 2, 3)).astype(np.float32)
    got = workers.gather(workers.spmd(step)(workers.shard(gradients)))
    means = gradients.mean(1)
    expected = -np.einsum("ij,jk->ik", dj.topology.ring(4).matrix, means)
    for worker in range(2):
        np.testing.assert_allclose(got[:, worker], expected, atol=1e-6)


COMPRESSED = {
    "CHOCO-SGD with signs": lambda rate: dj.choco_sgd(
        rate, RING, dj.compression.sign(), consensus_rate=0.2
    ),
    "compressed gossip": lambda rate: optax.chain(
        optax.sgd(rate),
        dj.compressed_gossip(RING, dj.compression.top_k(20), consensus_rate=0.1),
    ),
    "BEER": lambda rate: dj.beer(
        rate, RING, dj.compression.top_k(20), consensus_rate=0.1
    ),
}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "rate"),
    [("CHOCO-SGD with signs", 0.1), ("compressed gossip", 0.0), ("BEER", 0.1)],
)
def test_recommended_consensus_rates_are_stable(name, rate):
    """Models that have come together may drift apart after thousands of steps."""
    tx = COMPRESSED[name](rate)
    targets = jax.random.normal(jax.random.key(0), (8, 500))

    def step(_, carry):
        params, state = carry
        updates, state = jax.vmap(tx.update, axis_name="workers")(
            params - targets, state, params
        )
        return optax.apply_updates(params, updates), state

    @jax.jit
    def run(carry, steps):
        return jax.lax.fori_loop(0, steps, step, carry)

    early = run((targets, jax.vmap(tx.init)(targets)), 500)
    late = run(early, 5000)
    spread = [float(params.std(0).mean()) for params, _ in (early, late)]
    assert spread[1] < 1.5 * spread[0] + 1e-3


@pytest.mark.parametrize("optimizer", [optax.adam(0.1), optax.sgd(0.1, momentum=0.9)])
def test_a_state_that_was_replicated_twice_is_refused(optimizer, standard_promotion):
    """Its moments would broadcast the parameters to one more axis."""
    workers, tx = dj.Workers(8), dj.all_reduce_sgd(optimizer)
    params = workers.replicate(jnp.ones(6))

    def step(params, state):
        updates, state = tx.update(params, state, params)
        return optax.apply_updates(params, updates), state

    # On the host, the state no longer shows that it is split over the workers.
    for state in tx.init(params), jax.device_get(tx.init(params)):
        with pytest.raises(ValueError, match=r"workers\.spmd\(tx\.init\)"):
            workers.spmd(step)(params, workers.replicate(state))


@pytest.mark.parametrize("lowest", [-0.334, -0.9, -1.0])
def test_d2_names_weights_that_it_accepts(lowest):
    own = (1 + lowest) / 2
    topology = dj.topology.Topology(np.array([[own, 1 - own], [1 - own, own]]))
    with pytest.raises(ValueError, match="lazy") as error:
        dj.d2(0.1, topology)
    kappa = str(error.value).rpartition("lazy(")[2].removesuffix(").")
    dj.d2(0.1, topology.lazy(float(kappa)))


@pytest.mark.slow
@pytest.mark.parametrize("n", [8, 12, 24])
def test_d2_converges_on_an_even_ring(n, standard_promotion):
    ring = dj.topology.ring(n)
    tx = dj.d2(0.2, ring)
    targets = np.random.default_rng(0).standard_normal((n, 3), np.float32)

    def train(target):
        def step(carry, _):
            updates, state = tx.update(carry[0] - target, carry[1], carry[0])
            return (carry[0] + updates, state), None

        return dj.scan(step, (0 * target, tx.init(0 * target)), None, length=600)[0][0]

    models = jax.vmap(train, axis_name="workers")(targets)
    np.testing.assert_allclose(models, [targets.mean(0)] * n, atol=1e-4)
    with pytest.raises(ValueError, match="lazy"):  # This order would diverge.
        dj.exact_diffusion(ring, order="combine_then_adapt")
