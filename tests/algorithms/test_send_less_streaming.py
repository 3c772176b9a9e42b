"""`send_less` with `streaming=True`: its rule, its bytes, and resumed runs."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from decentral_jax.algorithms._send_less._flat import flat_turns
from decentral_jax.checkpoints import Checkpoints
from tests.reference import flat_streaming, for_workers, send_less
from tests.support.compressors import normal
from tests.support.progress import with_progress
from tests.support.streaming_runs import RATE, problem, run

streaming = functools.partial(dj.send_less, streaming=True)


def abstract(shapes, dtype="float32"):
    return [jax.ShapeDtypeStruct(shape, dtype) for shape in shapes]


def costs(tx, params, n):
    return dj.communication_costs(tx, params, axis_sizes={"workers": n})


@pytest.mark.slow
def test_sgd_equals_the_reference(x64):
    n, ratio, different_data = 4, 8, True
    shapes, turns = [(24, 8), (3, 8, 8)], (5, 5)
    assert flat_turns(abstract(shapes), 16) == turns
    start, targets = problem(shapes, n, 14)
    optimizer = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(RATE, 0.5))
    tx = streaming(optimizer, ratio=ratio, num_steps=100, different_data=different_data)
    wanted = send_less.with_flat_rule(
        *(flat_streaming, lambda t, i, x: x - targets[i, t], start, n),
        *(for_workers.sgd(RATE, 0.5, 0.1), 14, shapes, turns, 100, different_data),
    )
    found = run(tx, shapes, start, targets, layout="pmap")
    np.testing.assert_allclose(found.params, wanted[1:], rtol=0, atol=1e-9)


WIDTH = 768
LAYER = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
LAYER += [(3 * WIDTH,), (4 * WIDTH,), *[(WIDTH,)] * 6]
GPT_2 = [(50257, WIDTH), (1024, WIDTH), *LAYER * 12, (WIDTH,), (WIDTH,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shapes", "ratio", "n", "dtype"),
    [
        (GPT_2[:14], 720, 8, "float32"),
        (GPT_2, 200, 64, "bfloat16"),
        ([(4096, 16)] * 2, 200, 8, "float32"),
    ],
)
def test_all_messages_have_the_same_bytes_and_meet_the_ratio(shapes, ratio, n, dtype):
    params = abstract(shapes, dtype)
    sent = costs(streaming(RATE, ratio=ratio, num_steps=10_000), params, n).bytes_sent
    whole = costs(dj.all_reduce_sgd(RATE), params, n).bytes_sent.mean()
    assert set(sent) <= {0, sent.max()}
    assert 0.95 * ratio <= whole / sent.mean() < 1.5 * ratio


@pytest.mark.slow
def test_the_correction_for_different_data_counts_toward_the_ratio():
    params = abstract([(16384, 256)])
    tx = streaming(RATE, ratio=200, num_steps=10_000, different_data=True)
    sent = costs(tx, params, 8).bytes_sent
    whole = costs(dj.all_reduce_sgd(RATE), params, 8).bytes_sent.mean()
    assert 200 / 1.02 <= whole / sent.mean() < 250
    assert (sent > sent.min()).sum() == 1


@pytest.mark.parametrize("different_data", [False, True])
@pytest.mark.parametrize(("ratio", "num_steps"), [(200, 14), (60, 3), (1e12, 50)])
def test_a_run_too_short_to_exchange_all_fragments_is_refused(
    ratio, num_steps, different_data
):
    def first_state(ratio):
        options = {"num_steps": num_steps, "different_data": different_data}
        tx = streaming(RATE, ratio=ratio, **options)
        return jax.eval_shape(tx.init, abstract([(1024, 32)]))

    named = re.escape(f"with ratio={ratio:g}, a run of num_steps={num_steps}")
    with pytest.raises(ValueError, match=named) as error:
        first_state(ratio)
    (remedy,) = re.findall(r"pass ratio=(\d+)", str(error.value))
    first_state(int(remedy))
    with pytest.raises(ValueError, match="train longer"):
        first_state(1.2 * int(remedy) + 1)


@pytest.mark.slow
def test_a_module_of_nnx_takes_the_same_steps_as_its_arrays(standard_promotion):
    tx = streaming(optax.adamw(0.01), ratio=20)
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
BEFORE = streaming(RATE, ratio=100, num_steps=600)


def fresh(tx, n=4, params=START):
    workers = dj.Workers(n, jax.devices()[:1])
    return workers, workers.replicate((params, tx.init(START)))


def train(tx, state, steps):
    """Follows a noisy slope, and returns the state and each step's mean progress."""
    n = len(state[0])
    slopes = 1 + 5 * normal((n, steps, *SHAPE), seed=steps)
    # The workers' gradients also differ lastingly, by as much in both directions.
    slopes += 3 * np.float32([1, -1] * (n // 2))[:, None, None, None]
    state, progress = with_progress(tx)(state, slopes)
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
@pytest.mark.parametrize(("ratio", "num_steps", "n"), [(30, 400, 4), (100, 300, 2)])
def test_a_resumed_run_goes_on_as_if_it_had_always_had_its_settings(
    ratio, num_steps, n, tmp_path
):
    """On other workers, the momentum starts anew, but fades at the right step.

    With another ratio, it still holds the gain of the earlier period at first.
    """
    after = streaming(RATE, ratio=ratio, num_steps=num_steps)
    workers, state = fresh(BEFORE)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(150, *train(BEFORE, state, 150)[0])
    workers, like = fresh(after, n)
    with Checkpoints(tmp_path, workers) as checkpoints:
        state = checkpoints.restore(*like, init=after.init, parts=lambda x: x).state
    state, found = train(after, state, 250)
    always, wanted = train(after, train(after, like, 150)[0], 250)
    np.testing.assert_array_equal(state[1][-1].count, always[1][-1].count)
    for steps in (slice(0, 140), slice(140, 250))[n != 4 :]:
        assert found[steps].sum() == pytest.approx(wanted[steps].sum(), rel=0.15)
