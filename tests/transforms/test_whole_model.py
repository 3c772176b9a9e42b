"""In `dj.sharded`, an optimizer takes the steps of the unsplit model, or is refused."""

import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from tests.support.registry import ALGORITHMS as REGISTRY

pytestmark = pytest.mark.usefixtures("standard_promotion")

# The parts of "rows" are wider than high, unlike the whole.
SHAPES = {"rows": (12, 8), "both": (4, 6), "stack": (2, 8, 4), "bias": (99,)}
SPECS = {"rows": P(("a", "b")), "both": P("b", "a"), "stack": P(None, "a"), "bias": P()}
INNER = {"a": 2, "b": 2}
RING = dj.topology.ring(2)
SGD = optax.sgd(0.1)


def random_tree(seed, *leading):
    rng = np.random.default_rng(seed)
    return {k: rng.standard_normal(leading + x, np.float32) for k, x in SHAPES.items()}


def before_sgd(transformation):
    return optax.chain(transformation, SGD)


def per_leaf(fn):
    return before_sgd(optax.stateless_with_tree_map(lambda g, _: fn(g)))


CLIPPED = before_sgd(optax.clip_by_global_norm(1.0))
ADAFACTOR = optax.adafactor(0.1, min_dim_size_to_factor=4)
MUON = optax.contrib.muon(0.1)
OPTIMIZERS = {
    "sm3": optax.sm3(0.1),
    "unitwise clipping": before_sgd(optax.adaptive_grad_clip(0.1)),
    "noise": before_sgd(optax.add_noise(0.1, 0.5, 0)),
    "guard": optax.apply_if_finite(optax.lamb(0.1), 3),
    "masked": optax.masked(ADAFACTOR, {k: k != "both" for k in SHAPES}),
    "following": dj.follow_exchanges(with_master_weights(ADAFACTOR)),
    "fan-in": per_leaf(lambda g: g / len(g)),
    "frozen row": per_leaf(lambda g: g.at[0].set(0)),
    "reshaped": per_leaf(lambda g: g / jnp.abs(g.T.reshape(-1, 1)).max()),
}
ALGORITHMS = {
    "detag": lambda x: dj.detag(x, RING, wire_dtype="float32"),
    "asynchronous": lambda x: dj.asynchronous(x, dj.traces.round_robin(2, 8)),
    "outer": lambda x: dj.diloco(0.1, period=2, outer=x),
    "nested": lambda x: dj.local_sgd(dj.all_reduce_sgd(x), period=2),
}


def trained(tx, workers, specs=None):
    """Returns the parameters and the state after three steps."""

    def step(params, state, grads):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    params = workers.replicate(random_tree(0), specs=specs)
    state, step = workers.spmd(tx.init)(params), workers.spmd(step)
    for seed in range(1, 4):
        grads = workers.shard(random_tree(seed, 2), specs=specs)
        params, state = jax.block_until_ready(step(params, state, grads))
    return workers.gather(params), jax.tree.map(jnp.shape, state)


def assert_steps_of_whole_model(tx, wrapped=None, **options):
    split = dj.Workers(2, inner=INNER, **options)
    found, shapes = trained(wrapped or dj.sharded(tx, SPECS), split, SPECS)
    expected, whole_shapes = trained(tx, dj.Workers(2, jax.devices()[:1]))
    chex.assert_trees_all_close(found, expected, atol=2e-5)
    # So a checkpoint opens on any devices.
    assert shapes == whole_shapes


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_optimizer_takes_the_steps_of_the_whole_model(name):
    assert_steps_of_whole_model(dj.d_psgd(OPTIMIZERS[name], RING))


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_it_does_so_wherever_an_algorithm_calls_it(name):
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), ADAFACTOR)
    assert_steps_of_whole_model(ALGORITHMS[name](optimizer))


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [
        {"explicit": True},
        {"devices": jax.devices()[:4]},
    ],
    ids=["explicit", "folded"],
)
def test_muon_does_so_in_other_layouts(options):
    assert_steps_of_whole_model(dj.all_reduce_sgd(MUON), **options)


@pytest.mark.medium
def test_clipped_gossip_limits_the_whole_difference():
    tx = optax.chain(SGD, dj.clipped_gossip(RING, radius=0.1))
    kinds = {k: k in ("rows", "both") for k in SHAPES}  # It needs arrays split alike.
    assert_steps_of_whole_model(
        optax.masked(tx, kinds),
        optax.masked(
            dj.sharded(
                tx, {k: SPECS[k] if x else optax.MaskedNode() for k, x in kinds.items()}
            ),
            kinds,
        ),
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["send_less", "detached_sgd"])
def test_muon_does_so_between_compressed_exchanges(name):
    """No exchange falls into these steps, so the parts' compression does not show."""
    make = {
        "send_less": lambda x: dj.send_less(x, ratio=300, num_steps=1000),
        "detached_sgd": lambda x: dj.detached_sgd(
            x, dj.compression.sign(), variant="DEF", period=9
        ),
    }[name]
    assert_steps_of_whole_model(make(MUON))


@pytest.mark.medium
def test_our_clipping_may_stand_beside_the_algorithm():
    clip = dj.clip_by_global_norm(1.0)
    assert_steps_of_whole_model(optax.chain(clip, dj.all_reduce_sgd(0.1)))


WHOLE_ROWS = re.compile(r"\[(1,)?(12,8|8,12|96)\]\S* = (all_gather|mul|add|select_n)")


def traced(tx):
    """Returns the text of the program for a first step."""
    workers, tx = dj.Workers(2, inner=INNER), dj.sharded(tx, SPECS)
    step = workers.spmd(lambda x: tx.update(x, tx.init(x), x))
    return str(step.trace(workers.replicate(random_tree(0), specs=SPECS)).jaxpr)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "optimizer",
    [
        optax.adamw(optax.cosine_decay_schedule(0.1, 9), mu_dtype="bfloat16"),
        with_master_weights(dj.worker_adamw(0.1)),
        pytest.param(
            optax.chain(optax.zero_nans(), optax.clip(1.0), optax.lion(0.1)),
            marks=pytest.mark.slow,
        ),
        pytest.param(optax.flatten(optax.adam(0.1)), marks=pytest.mark.slow),
        pytest.param(
            optax.apply_if_finite(optax.radam(0.1), 3), marks=pytest.mark.slow
        ),
        pytest.param(optax.contrib.schedule_free_adamw(0.1), marks=pytest.mark.slow),
        pytest.param(optax.lamb(0.1), marks=pytest.mark.slow),
        pytest.param(ADAFACTOR, marks=pytest.mark.slow),
        CLIPPED,
    ],
)
def test_without_matrix_products_no_device_holds_a_whole_array(optimizer):
    assert not WHOLE_ROWS.search(traced(dj.d_psgd(optimizer, RING)))


@pytest.mark.medium
def test_muon_gathers_its_matrices():
    assert WHOLE_ROWS.search(traced(dj.d_psgd(MUON, RING)))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "tx",
    [
        optax.chain(dj.average_gradients(), MUON),
        optax.chain(dj.average_gradients(), optax.lamb(0.1)),
        optax.chain(optax.clip_by_global_norm(1.0), dj.d_psgd(0.1, RING)),
        optax.apply_if_finite(dj.d_psgd(0.1, RING), 3),
        optax.flatten(dj.all_reduce_sgd(CLIPPED)),
        dj.detag(optax.flatten(optax.lamb(0.1)), RING, wire_dtype="float32"),
        dj.local_sgd(optax.chain(dj.average_gradients(), CLIPPED), period=2),
    ],
)
def test_what_would_see_only_a_part_is_refused(tx):
    with pytest.raises(ValueError, match="from one device's part"):
        traced(tx)


@pytest.mark.slow
def test_the_remedy_of_moving_it_out_works():
    average, lamb = dj.average_gradients(), optax.lamb(0.1)
    wrapped = optax.chain(dj.sharded(average, SPECS), lamb)
    assert_steps_of_whole_model(optax.chain(average, lamb), wrapped)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [n for n, a in REGISTRY.items() if a.shape == 8 and not a.variant]
)
def test_no_algorithm_is_refused_or_hides_what_follows_it(name):
    def trace(last):
        tx = dj.sharded(optax.chain(REGISTRY[name].make(0.1), last), P("fsdp"))
        dj.communication_cost(
            lambda x: tx.update(x, tx.init(x), x),
            [jax.ShapeDtypeStruct((24, 8), "f4")] * 2,
            axis_sizes={"workers": 8},
            inner={"fsdp": 2},
        )

    trace(optax.identity())
    with pytest.raises(ValueError, match="from one device's part"):
        trace(optax.scale_by_trust_ratio())
