"""`flat_exchange`, and `send_less` with `outer="flat"`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.transforms._outer_steps._flat_exchange import exchanged_bytes
from tests.reference.flat import flat_rule
from tests.support.streaming_runs import RATE, problem, run

# A scalar, an empty leaf, tiles with padding, a kernel, an adapter, and a column.
ODD = [(), (0, 3), (2, 257), (129, 3), (2, 2, 3, 5), (2, 9), (5, 1)]
slow = pytest.mark.slow


def flat(optimizer=None, *, period, num_steps=None):
    exchange = dj.flat_exchange(period=period, num_steps=num_steps)
    averaging = dj.average_parameters(period=period, exchange=exchange)
    return optax.chain(optimizer or optax.sgd(RATE), averaging)


@pytest.mark.parametrize(
    ("shapes", "n", "period", "layout", "weights"),
    [
        pytest.param([(4, 8)], 2, 40, "vmap", None, id="long period", marks=slow),
        pytest.param(ODD, 4, 2, "vmap", None, id="odd shapes", marks=slow),
        pytest.param([(6, 8)], 4, 2, "vmap", [1, 0, 5, 2], id="weights"),
    ],
)
def test_equals_the_reference(shapes, n, period, layout, weights, x64):
    """The run goes on after `num_steps`, and a worker without weight may be NaN.

    All shares are binary fractions, so that no rounding decides a tie in bfloat16. XLA
    rounds to it through float32, and NumPy directly: about one problem in ten has a
    number for which that differs.
    """
    start, targets = problem(shapes, n, 5 * period)
    start[-8:-4] = 0
    if weights:
        targets[1] = np.nan
    tx = flat(period=period, num_steps=4 * period)
    found = run(tx, shapes, start, targets, weights, layout=layout)
    models, agreement = flat_rule(
        start, targets, RATE, shapes, period, 4 * period, weights
    )
    sound = np.isfinite(targets).all((1, 2))
    np.testing.assert_allclose(found.params[:, sound], models[:, sound], atol=1e-9)
    # Tiles count with their padding.
    np.testing.assert_allclose(found.agreement, agreement, rtol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("width", [1, 300])
def test_an_unused_row_decays_as_on_one_machine(width):
    is_used = (np.arange(6) % 2 == 0)[:, None]
    unused = optax.stateless_with_tree_map(lambda x, _: jnp.where(is_used, x, 0))
    tx = flat(
        optax.chain(unused, optax.add_decayed_weights(0.1), optax.sgd(RATE)), period=3
    )
    start, targets = problem([(6, width)], 4, 30)
    final = run(tx, [(6, width)], start, targets).params[-1, 0].reshape(6, width)
    np.testing.assert_allclose(final[1::2], 0.99**30 * start.reshape(6, -1)[1::2], 2e-3)


@pytest.mark.slow
def test_entries_that_no_worker_changes_keep_their_values():
    """Among them are pruned weights, a frozen row, and all but one entry of a row."""
    start, targets = problem([(4, 32)], 4, 12)
    is_frozen = (np.arange(128) % 3 == 0) | (np.arange(128) > 64)
    start[::6] = 0
    mask = jnp.asarray(is_frozen.reshape(4, 32))
    freeze = optax.stateless_with_tree_map(lambda x, _: jnp.where(mask, 0, x))
    tx = flat(optax.chain(optax.sgd(RATE), freeze), period=2)
    path = run(tx, [(4, 32)], start, targets, dtypes=["bfloat16"]).params
    np.testing.assert_array_equal((path == start).all((0, 1)), is_frozen)


def transformer(width, layers, vocabulary):
    shapes = [
        (width, 3 * width),
        (width, width),
        (width, 4 * width),
        (4 * width, width),
    ]
    shapes = [(vocabulary, width), *(shapes + [(width,)] * 4) * layers]
    return [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "padding"),
    [(transformer(768, 2, 50_257), 0.01), (transformer(32, 2, 256), 0.7)],
    ids=["real", "tiny"],
)
def test_send_less_meets_its_ratio_but_for_padding(params, padding):
    def costs(tx):
        return dj.communication_costs(tx, params, axis_sizes={"workers": 8})

    sent = costs(dj.send_less(0.1, ratio=200, num_steps=1000, outer="flat"))
    unpadded = 7 / 8 * exchanged_bytes(params) / sent.period
    assert 200 <= costs(dj.all_reduce_sgd(0.1)).bytes_per_step / unpadded < 220
    assert unpadded <= sent.bytes_per_step <= (1 + padding) * unpadded


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tiles", "workers", "factor"), [(1, 8, "8.0"), (9, 32, "3.6"), (4, 8, None)]
)
@pytest.mark.parametrize(
    "tx",
    [
        dj.send_less(0.1, ratio=30, num_steps=1000, outer="flat"),
        dj.average_parameters(period=2, exchange=dj.flat_exchange(period=2)),
    ],
    ids=["send_less", "flat_exchange"],
)
def test_the_rule_warns_if_it_mostly_sends_padding(
    tx, tiles, workers, factor, warnings
):
    params = jax.ShapeDtypeStruct((tiles, 32, 32), "float32")
    costs = dj.communication_costs(tx, params, axis_sizes={"workers": workers})
    sent = costs.bytes_per_step * costs.period * workers / (workers - 1)
    assert sent == pytest.approx(exchanged_bytes(params, workers))
    assert len(warnings.messages) == bool(factor)
    assert all(f"up to {factor} times as many" in x for x in warnings.messages)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(3, 3, 256, 256), (256, 256, 3, 3)])
def test_the_rule_warns_of_kernels_with_the_channels_first(shape, warnings):
    params = jax.ShapeDtypeStruct(shape, "float32")
    dj.communication_costs(flat(period=2), params, axis_sizes={"workers": 2})
    assert ("pass streaming=True" in warnings.text) == (shape[-1] == 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "remedy", [{"outer": "flat", "streaming": True}, {}], ids=["streaming", "default"]
)
@pytest.mark.parametrize(
    ("shape", "workers"), [((1, 32, 32), 8), ((9, 32, 32), 32), ((64, 64, 3, 3), 2)]
)
def test_the_remedies_for_padding_meet_the_ratio(shape, workers, remedy, no_warnings):
    params = jax.ShapeDtypeStruct(shape, "float32")
    whole, less = (
        dj.communication_costs(tx, params, axis_sizes={"workers": workers})
        for tx in (dj.all_reduce_sgd(0.1), dj.send_less(0.1, ratio=30, **remedy))
    )
    assert whole.bytes_per_step / less.bytes_per_step > 0.7 * 30


@pytest.mark.slow
def test_send_less_runs_the_optimizer_as_it_is():
    shape = 2, 256
    start, targets = problem([shape], 4, 12)
    tx = dj.send_less(RATE, ratio=40, num_steps=None, outer="flat")
    found = run(tx, [shape], start, targets)
    np.testing.assert_array_equal(
        found.params, run(flat(period=3), [shape], start, targets).params
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"outer": "flatter"}, "outer"),
        ({"outer": "adaptive"}, "outer"),
        ({"outer": "mean", "streaming": True}, "leave out one of these"),
        ({"outer": "flat", "num_steps": 3}, "pass a ratio of at most"),
    ],
)
def test_bad_arguments(options, message):
    with pytest.raises(ValueError, match=message):
        dj.send_less(0.1, **{"ratio": 200, "num_steps": 100} | options).init(
            jnp.ones(256)
        )


@pytest.mark.slow
def test_a_run_continues_from_a_checkpoint_with_other_workers(tmp_path):
    tx = dj.send_less(RATE, ratio=20, num_steps=80, outer="flat")

    def trained(workers, tx, state):
        def step(params, opt_state, target):
            updates, opt_state = tx.update(params - target, opt_state, params)
            return optax.apply_updates(params, updates), opt_state

        compiled, rng = workers.spmd(step), np.random.default_rng(0)
        for _ in range(40):
            targets = rng.normal(1, 0.3, (*workers.shape, 16, 32)).astype("float32")
            state = compiled(*state, workers.shard(targets))
        return state

    def first_state(workers):
        return workers.replicate((jnp.zeros((16, 32)), tx.init(jnp.zeros((16, 32)))))

    four, two = dj.Workers(4), dj.Workers(2)
    with dj.checkpoints.Checkpoints(tmp_path, four) as checkpoints:
        checkpoints.save(40, *trained(four, tx, first_state(four)))
    with dj.checkpoints.Checkpoints(tmp_path, two) as checkpoints:
        state = checkpoints.restore(*first_state(two), init=tx.init).state
    params, opt_state = trained(two, tx, state)
    assert (optax.tree.get(opt_state, "steps") == 2 * 39).all()  # the period is 3
    assert abs(params.mean() - 1) < 0.05


@pytest.mark.slow
@pytest.mark.parametrize("inside", [False, True], ids=["split by XLA", "dj.sharded"])
def test_workers_of_several_devices_follow_the_reference(inside, x64):
    """The shards are whole matrices of a stack, and so whole tiles."""
    shape, period = (2, 32, 8), 2
    start, targets = problem([shape], 4, 3 * period)
    workers = dj.Workers(4, inner={"model": 2})
    tx = flat(period=period)
    tx = dj.sharded(tx, jax.P("model")) if inside else tx

    @workers.spmd
    def step(params, state, target):
        updates, state = tx.update(params - target, state, params)
        return params + updates, state

    params = workers.replicate(start.reshape(shape), specs=jax.P("model"))
    state = workers.spmd(tx.init)(params)
    for target in targets.swapaxes(0, 1):
        params, state = step(params, state, workers.shard(target.reshape(4, *shape)))
    models, _ = flat_rule(start, targets, RATE, [shape], period)
    np.testing.assert_allclose(np.reshape(params, (4, -1)), models[-1], atol=1e-9)
