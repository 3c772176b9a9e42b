"""`send_less` with `streaming=True`: its rule, its bytes, and resumed runs."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from tests.support.compressors import normal
from tests.support.streaming_runs import (
    RATE,
    assert_equal_runs,
    expected,
    fragments_of,
    problem,
    run,
)

streaming = functools.partial(dj.send_less, streaming=True)
quick = pytest.mark.quick


def abstract(shapes, dtype="float32"):
    return [jax.ShapeDtypeStruct(shape, dtype) for shape in shapes]


def costs(tx, params, n):
    return dj.communication_costs(tx, params, axis_sizes={"workers": n})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "ratio", "different_data", "layout"),
    [
        (8, 35, False, "folded_2"),
        (2, 35, False, "shard_map"),
        (4, 18, True, "pmap"),
    ],
)
def test_sgd_equals_the_reference(n, ratio, different_data, layout, x64):
    """Each of these ratios gives three fragments, one per step."""
    shapes = [(20, 128), (4, 128)]
    start, targets = problem(shapes, n, 14)
    optimizer = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(RATE, 0.5))
    tx = streaming(optimizer, ratio=ratio, num_steps=100, different_data=different_data)
    wanted = expected(
        *(start, targets, fragments_of(shapes, 3), 3),
        num_steps=100,
        momentum=0.5,
        decay=0.1,
        is_shortened=True,
        corrected_leaves=list(map(math.prod, shapes)) if different_data else None,
    )
    assert_equal_runs(run(tx, shapes, start, targets, layout=layout), wanted)


@pytest.mark.slow
def test_each_leaf_follows_the_rule_of_its_optimizer(x64):
    """Steps that do not grow with the gradient get the rule of `stream_changes`."""
    shapes = [(6, 128), (6, 128)]
    start, targets = problem(shapes, 4, 10)
    signs = optax.sign_sgd(0.01)
    mixed = optax.partition({"a": signs, "b": optax.sgd(RATE)}, ["a", "b"])
    exchange = dj.stream_changes(period=3, fragments=3)
    found = run(streaming(mixed, ratio=35, num_steps=None), shapes, start, targets)
    plain = run(optax.chain(mixed, exchange), shapes, start, targets)
    first, second = np.split(np.abs(found.params - plain.params), 2, axis=2)
    assert first.max() < 1e-12
    assert second.max() > 0.1


WIDTH = 768
LAYER = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
LAYER += [(3 * WIDTH,), (4 * WIDTH,), *[(WIDTH,)] * 6]
GPT_2 = [(50257, WIDTH), (1024, WIDTH), *LAYER * 12, (WIDTH,), (WIDTH,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shapes", "ratio", "n", "dtype"),
    [
        pytest.param(GPT_2[:14], 720, 8, "float32", marks=quick),
        pytest.param(GPT_2, 30, 8, "float32", marks=pytest.mark.slow),
        pytest.param(GPT_2, 200, 64, "bfloat16", marks=pytest.mark.slow),
        pytest.param(GPT_2, 720, 8, "float32", marks=pytest.mark.slow),
        # The levels of such short rows take more bytes than their entries.
        pytest.param([(4096, 16)] * 2, 200, 8, "float32", marks=quick),
    ],
)
def test_all_steps_send_the_same_bytes_and_meet_the_ratio(shapes, ratio, n, dtype):
    params = abstract(shapes, dtype)
    sent = costs(streaming(RATE, ratio=ratio, num_steps=10_000), params, n).bytes_sent
    whole = costs(dj.all_reduce_sgd(RATE), params, n).bytes_sent.mean()
    assert sent.min() == sent.max()
    assert ratio <= whole / sent[0] < 1.5 * ratio


@pytest.mark.slow
def test_the_correction_for_different_data_counts_toward_the_ratio():
    params = abstract([(16384, 256)])
    tx = streaming(RATE, ratio=200, num_steps=10_000, different_data=True)
    sent = costs(tx, params, 8).bytes_sent
    whole = costs(dj.all_reduce_sgd(RATE), params, 8).bytes_sent.mean()
    assert 200 <= whole / sent.mean() < 250
    assert (sent > sent.min()).sum() == 1


@pytest.mark.parametrize(
    ("ratio", "num_steps"),
    [(200, 14), pytest.param(200, 20, marks=quick), (30, 3), (1e12, 50)],
)
def test_a_run_too_short_to_exchange_all_fragments_is_refused(ratio, num_steps):
    """Short rows make the period longer than without streaming."""
    params = abstract([(1024, 32)])
    with pytest.raises(ValueError, match=f"num_steps={num_steps}") as error:
        costs(streaming(RATE, ratio=ratio, num_steps=num_steps), params, 4)
    (remedy,) = re.findall(r"pass ratio=(\d+)", str(error.value))
    costs(streaming(RATE, ratio=int(remedy), num_steps=num_steps), params, 4)
    with pytest.raises(ValueError, match="train longer"):
        costs(streaming(RATE, ratio=1.2 * int(remedy), num_steps=num_steps), params, 4)


@pytest.mark.slow
def test_split_arrays_give_the_results_of_whole_ones(standard_promotion):
    """With one fragment, the rows of each device are blocks of the whole array.

    The diagnostics count the bias once per device, so the whole model has it twice.
    """
    params = {"kernel": normal((8, 32)), "bias": normal((32,), seed=1)}
    grads = jax.tree.map(lambda x: normal((2, *x.shape), seed=2), params)
    specs = {"kernel": P("fsdp"), "bias": P()}
    tx = streaming(optax.sign_sgd(0.01), ratio=2, num_steps=None)

    def trained(tx, workers, params, grads, **options):
        def train(params, grads):
            def step(carry, _):
                updates, state = tx.update(grads, carry[1], carry[0])
                return (optax.apply_updates(carry[0], updates), state), None

            return jax.lax.scan(step, (params, tx.init(params)), length=4)[0]

        start = workers.replicate(params, **options)
        return workers.gather(workers.spmd(train)(start, workers.shard(grads)))

    devices = jax.devices()[:4]
    split = dj.Workers(2, devices, inner={"fsdp": 2})
    found, state = trained(dj.sharded(tx, specs), split, params, grads, specs=specs)
    twice = [tree | {"copy": tree["bias"]} for tree in (params, grads)]
    wanted, whole = trained(tx, dj.Workers(2, devices[:2]), *twice)
    for name in params:
        np.testing.assert_allclose(found[name], wanted[name], atol=1e-5)
    for name, number in dj.diagnostics(whole).items():
        np.testing.assert_allclose(dj.diagnostics(state)[name], number, rtol=1e-3)


@pytest.mark.slow
def test_a_module_of_nnx_takes_the_same_steps_as_its_arrays(standard_promotion):
    tx = streaming(optax.adamw(0.01), ratio=20, num_steps=100)
    model = nnx.Linear(32, 16, use_bias=False, rngs=nnx.Rngs(0))
    kernel, grads = model.kernel[...], normal((2, 32, 16))
    workers = dj.Workers(2, jax.devices()[:1])

    @workers.spmd
    def of_module(model, optimizer, grad):
        loss = nnx.grad(lambda model: jnp.vdot(model.kernel[...], grad))
        optimizer.update(model, loss(model))
        return dj.diagnostics(optimizer.opt_state)

    @workers.spmd
    def of_array(kernel, state, grad):
        updates, state = tx.update(grad, state, kernel)
        return kernel + updates, state

    objects = workers.replicate((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))
    arrays = workers.replicate((kernel, tx.init(kernel)))
    for _ in range(8):
        measured = of_module(*objects, grads)
        arrays = of_array(*arrays, grads)
    np.testing.assert_allclose(objects[0].kernel[...], arrays[0], atol=1e-6)
    assert (measured["agreement"] > 0).all()


SHAPE = (64, 128)
START = jnp.asarray(normal(SHAPE))


def fresh(tx, n=4, params=START):
    workers = dj.Workers(n, jax.devices()[:1])
    return workers, workers.replicate((params, tx.init(START)))


def train(tx, state, steps):
    """Follows a noisy slope, and returns the state and each step's mean progress."""
    n = len(state[0])
    slopes = 1 + 5 * normal((n, steps, *SHAPE), seed=steps)
    # The workers' gradients also differ lastingly, by as much in both directions.
    slopes += 3 * np.float32([1, -1] * (n // 2))[:, None, None, None]

    def step(carry, grads):
        params, state = carry
        updates, state = tx.update(0.01 * grads, state, params)
        return (params + updates, state), -updates.mean()

    run = jax.vmap(lambda *x: jax.lax.scan(step, *x), axis_name="workers")
    state, progress = jax.jit(run)(state, slopes)
    return state, np.asarray(progress).mean(0)


@pytest.mark.slow
def test_weights_loaded_after_init_are_the_common_model():
    tx = streaming(RATE, ratio=60, num_steps=100)
    loaded = -2 * START
    workers, state = fresh(tx, params=loaded)
    (found, _), _ = train(tx, state, 12)
    (wanted, _), _ = train(tx, workers.replicate((loaded, tx.init(loaded))), 12)
    np.testing.assert_array_equal(found, wanted)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("ratio", "num_steps", "n"), [(30, 400, 4), (200, 400, 4), (100, 300, 2)]
)
def test_a_resumed_run_goes_on_as_if_it_had_always_had_its_settings(
    ratio, num_steps, n, tmp_path
):
    """On other workers, the momentum starts anew, but fades at the right step."""
    before = streaming(RATE, ratio=100, num_steps=600)
    after = streaming(RATE, ratio=ratio, num_steps=num_steps)
    workers, state = fresh(before)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(150, *train(before, state, 150)[0])
    workers, like = fresh(after, n)
    with Checkpoints(tmp_path, workers) as checkpoints:
        state = checkpoints.restore(*like, init=after.init, parts=lambda x: x).state
    state, found = train(after, state, 250)
    always, wanted = train(after, train(after, like, 150)[0], 250)
    np.testing.assert_array_equal(state[1][-1].count, always[1][-1].count)
    for steps in (slice(0, 140), slice(140, 250))[n != 4 :]:
        assert found[steps].sum() == pytest.approx(wanted[steps].sum(), rel=0.1)


@pytest.mark.slow
def test_a_lower_ratio_does_not_inflate_the_correction_of_drift():
    """Its sum of 24 gradients must not count as one of 4."""
    before, after = (
        streaming(RATE, ratio=x, num_steps=None, different_data=True) for x in (200, 24)
    )
    state, _ = train(before, fresh(before)[1], 20)
    state, _ = train(after, state, 4)
    correction = np.asarray(state[1][0].inner.correction).mean((1, 2)) * [1, -1, 1, -1]
    assert ((correction > 0.02) & (correction < 0.04)).all()  # the drift is 0.03
