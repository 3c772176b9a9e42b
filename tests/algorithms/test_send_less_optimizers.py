"""`send_less` and `for_workers` give an optimizer the steps of an all-reduce, or raise.

In these tests, the gradient is a constant slope plus much noise. A run then ends near
`(1 - decay) * START + progress * SLOPE`, and both numbers must be the all-reduce's.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from sklearn.datasets import load_digits

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from decentral_jax.transforms._base._checked import states_in
from tests.support.compressors import normal
from tests.support.tiers import slow_except

pytestmark = pytest.mark.usefixtures("standard_promotion")

N, STEPS, SHAPE = 8, 420, (32, 32)
START = {"kernel": normal(SHAPE), "bias": normal((32,), seed=1)}
SLOPE = jax.tree.map(lambda x: np.sign(normal(x.shape, seed=2)), START)
RING = dj.topology.ring(N)
ALGORITHMS = {
    "send_less": functools.partial(dj.send_less, ratio=30),
    "for_workers": lambda optimizer: dj.d_psgd(dj.for_workers(optimizer), RING),
}


@functools.cache
def gradients():
    return jax.tree.map(lambda x: 8 * normal((N, STEPS, *x.shape), seed=3) - x, SLOPE)


def trained(tx, dtype="float32", grads=None, shape=N):
    """Returns the model to evaluate, in float32."""
    workers = dj.Workers(shape, jax.devices()[:1])

    def step(carry, grads):
        params, state = carry
        updates, state = tx.update(optax.tree.cast(grads, dtype), state, params)
        return (optax.apply_updates(params, updates), state), None

    start = optax.tree.cast(jax.tree.map(jnp.asarray, START), dtype)
    grads = gradients() if grads is None else grads
    grads = jax.tree.map(lambda x: x.reshape(*workers.shape, *x.shape[1:]), grads)
    train = workers.spmd(lambda carry, grads: dj.scan(step, carry, grads)[0])
    params, state = train(workers.replicate((start, tx.init(start))), grads)
    return jax.tree.map(np.float32, workers.model(state, params))


def decay_and_progress(model):
    directions = np.stack([-START["kernel"].ravel(), SLOPE["kernel"].ravel()], 1)
    return np.linalg.lstsq(directions, (model["kernel"] - START["kernel"]).ravel())[0]


def assert_like(model, expected, is_flattened=False):
    """The gains start at 1, and flattening turns the mean away from the slope."""
    found, expected = map(decay_and_progress, (model, expected))
    assert expected[1] > 0.05
    np.testing.assert_allclose(found, expected, 0.22 if is_flattened else 0.12, 0.005)


ADAMW = optax.adamw(2e-3, weight_decay=0.5)
DECAY, SGD = optax.add_decayed_weights(2.0), optax.sgd(2e-4, momentum=0.5)
ADAFACTOR = functools.partial(optax.adafactor, 2e-3, min_dim_size_to_factor=32)
# The mean gradient has a norm of about 100, and a worker's own one of 260.
CLIP = optax.clip_by_global_norm
RIGHT = {
    "decay in AdamW": ADAMW,
    "decay in SGD": optax.chain(DECAY, SGD),
    "decay before Adam": optax.chain(optax.add_decayed_weights(0.5), optax.adam(2e-3)),
    "clipping that acts": optax.chain(CLIP(30), optax.sgd(2e-3)),
    "clipping that does not act": optax.chain(CLIP(130), SGD),
    "LARS with a decay": optax.lars(0.1, weight_decay=0.5),
    "Adafactor with a decay": ADAFACTOR(weight_decay_rate=1e-3),
    "schedule-free AdamW": optax.contrib.schedule_free_adamw(2e-3, weight_decay=0.5),
    "schedule-free SGD": optax.contrib.schedule_free_sgd(1e-3, weight_decay=0.5),
    "master weights in bfloat16": with_master_weights(ADAMW),
    "follow_exchanges": dj.follow_exchanges(with_master_weights(ADAMW)),
    "follow_exchanges in bfloat16": dj.follow_exchanges(with_master_weights(ADAMW)),
}


def dtype_of(name):
    return "bfloat16" if name.endswith("bfloat16") else "float32"


@functools.cache
def of_all_reduce(name):
    return trained(dj.all_reduce_sgd(RIGHT[name]), dtype_of(name))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "algorithm"),
    [
        ("decay in AdamW", "send_less"),
        ("master weights in bfloat16", "send_less"),
        ("decay in SGD", "for_workers"),
        ("decay before Adam", "for_workers"),
        ("clipping that acts", "for_workers"),
        ("clipping that does not act", "for_workers"),
        ("LARS with a decay", "for_workers"),
        ("Adafactor with a decay", "for_workers"),
        ("schedule-free SGD", "for_workers"),
        ("follow_exchanges in bfloat16", "for_workers"),
    ],
)
def test_it_decays_and_advances_as_after_an_all_reduce(name, algorithm):
    model = trained(ALGORITHMS[algorithm](RIGHT[name]), dtype_of(name))
    # In half precision, the period of `send_less` is 4.
    is_flattened = (algorithm, dtype_of(name)) == ("send_less", "bfloat16")
    assert_like(model, of_all_reduce(name), is_flattened)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weight_decay", "algorithm"), [(0.0, "for_workers"), (0.1, "send_less")]
)
def test_lamb_keeps_its_pace_in_much_noise_and_is_faster_in_less(
    weight_decay, algorithm
):
    """It normalizes a momentum, which has less noise than the gradients."""
    lamb = optax.lamb(1e-3, weight_decay=weight_decay)
    noisier = jax.tree.map(lambda g, slope: 4 * (g + slope) - slope, gradients(), SLOPE)
    for grads, (least, most) in (noisier, (0.8, 1.2)), (gradients(), (1.3, 1.6)):
        found, expected = (
            decay_and_progress(trained(make(lamb), grads=grads))
            for make in (ALGORITHMS[algorithm], dj.all_reduce_sgd)
        )
        factors = found / expected if weight_decay else found[1:] / expected[1:]
        assert ((least < factors) & (factors < most)).all(), factors


@pytest.mark.slow
def test_without_the_wrapper_adam_advances_less_than_half_as_far():
    found = decay_and_progress(trained(dj.d_psgd(ADAMW, RING)))
    assert found[1] < decay_and_progress(of_all_reduce("decay in AdamW"))[1] / 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["schedule-free AdamW", "follow_exchanges"])
def test_the_outer_step_makes_up_for_shortened_local_steps(name):
    """Also if the optimizer holds a model, whose steps are not shortened."""
    model = trained(dj.send_less(RIGHT[name], ratio=200))
    assert_like(model, of_all_reduce(name), is_flattened=True)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_projection_is_refused_and_the_remedy_works(algorithm):
    def project(update, x, start):
        return jnp.clip(x + update, start - 0.2, start + 0.2) - x

    projection = optax.stateless(lambda *trees: jax.tree.map(project, *trees, START))
    with pytest.raises(ValueError, match="wrap only the part that takes the step"):
        trained(ALGORITHMS[algorithm](optax.chain(ADAMW, projection)))
    remedies = {
        "send_less": optax.chain(ALGORITHMS["send_less"](ADAMW), projection),
        "for_workers": gossip(optax.chain(dj.for_workers(ADAMW), projection)),
    }
    model = trained(remedies[algorithm])
    assert np.abs(model["kernel"] - START["kernel"]).max() < 0.21
    assert_like(model, trained(dj.all_reduce_sgd(optax.chain(ADAMW, projection))))


def trace(tx):
    def step(params):
        return tx.update(params, tx.init(params), params)

    jax.eval_shape(jax.vmap(step, None, axis_size=N, axis_name="workers"), START)


def nonnegative(params):
    return optax.projections.projection_non_negative(params)


CORRECTED = dj.for_workers(ADAMW)
WORKER_ADAMW = dj.worker_adamw(2e-3, weight_decay=0.5)
PROJECTING = {
    "nonnegative": optax.chain(CORRECTED, optax.keep_params_nonnegative()),
    "worker_adamw": optax.chain(WORKER_ADAMW, dj.project(nonnegative)),
    "ball": optax.chain(CORRECTED, dj.project(optax.projections.projection_l2_ball)),
    "one leaf": optax.chain(
        CORRECTED,
        optax.masked(dj.project(nonnegative), {"kernel": False, "bias": True}),
    ),
    "SGD": optax.chain(SGD, optax.keep_params_nonnegative()),
}


@pytest.mark.parametrize("streaming", slow_except([False, True], False))
@pytest.mark.parametrize("name", slow_except(PROJECTING, "nonnegative"))
def test_send_less_refuses_a_projection_in_any_place(name, streaming):
    with pytest.raises(ValueError, match=r"dj\.project"):
        trace(dj.send_less(PROJECTING[name], ratio=30, streaming=streaming))


@pytest.mark.slow
@pytest.mark.parametrize("streaming", [False, True])
def test_a_projection_after_send_less_holds_in_every_step(streaming):
    algorithm = dj.send_less(optax.adam(1e-2), ratio=30, streaming=streaming)
    tx = optax.chain(algorithm, dj.project(nonnegative))

    def train(noise):
        def step(carry, noise):
            params, state = carry
            updates, state = tx.update(params - START["kernel"] + noise, state, params)
            return (params + updates, state), (params + updates).min()

        start = jnp.full(SHAPE, 0.5)
        (params, _), least = jax.lax.scan(step, (start, tx.init(start)), noise)
        return params, least

    noise = 0.3 * normal((N, STEPS, *SHAPE), seed=3)
    params, least = jax.jit(jax.vmap(train, axis_name="workers"))(noise)
    assert least.min() >= 0
    assert np.abs(params - np.maximum(START["kernel"], 0)).mean() < 0.05


def in_two_parts(for_kernel, for_bias):
    parts = {"kernel": for_kernel, "bias": for_bias}
    return optax.partition(parts, {name: name for name in parts})


NORMALIZING = {
    "Adam": ADAMW,
    "Lion": optax.lion(1e-3),
    "Muon": optax.contrib.muon(1e-2),
    "Adafactor": ADAFACTOR(),
}


@pytest.mark.each_commit
@pytest.mark.parametrize("name", slow_except(NORMALIZING, "Adam"))
def test_a_part_without_the_correction_of_another_is_refused(name):
    def algorithm(for_kernel):
        optimizer = optax.chain(CLIP(30), in_two_parts(for_kernel, WORKER_ADAMW))
        return ALGORITHMS["send_less"](optimizer)

    with pytest.raises(ValueError, match=r"params\['kernel'\].*put dj\.for_workers"):
        trace(algorithm(NORMALIZING[name]))
    trace(algorithm(dj.for_workers(NORMALIZING[name])))


def with_mean_of_models():
    def update(updates, mean, params):
        new = optax.apply_updates(params, updates)
        return updates, jax.tree.map(
            lambda x, y: 0.9 * x + 0.1 * jnp.tanh(y), mean, new
        )

    return optax.GradientTransformation(optax.tree.zeros_like, update)


HARMLESS = {
    "a frozen part": in_two_parts(WORKER_ADAMW, optax.set_to_zero()),
    "a part with SGD": optax.chain(CLIP(30), in_two_parts(CORRECTED, SGD)),
    "a flattened model": optax.flatten(WORKER_ADAMW),
    "noise": optax.chain(CORRECTED, optax.add_noise(0.1, 0.5, 0)),
    "a record of the new parameters": optax.chain(CORRECTED, with_mean_of_models()),
    "master weights": with_master_weights(WORKER_ADAMW),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", HARMLESS)
def test_send_less_takes_other_optimizers_that_bring_their_correction(name):
    trace(ALGORITHMS["send_less"](HARMLESS[name]))


def gossip(optimizer):
    return dj.d_psgd(optimizer, RING, order="adapt_then_combine")


IN_HUBS = {
    "all_reduce_sgd": functools.partial(dj.all_reduce_sgd, axis_name="worker"),
    "error_feedback": lambda optimizer: optax.chain(
        dj.error_feedback(dj.compression.identity(), axis_name="worker"), optimizer
    ),
}
HUBS = {"hub": 4, "worker": 2}
between_hubs = functools.partial(dj.send_less, ratio=30, axis_name="hub")


@pytest.mark.each_commit
@pytest.mark.parametrize("name", IN_HUBS)
def test_an_average_of_gradients_inside_is_refused(name):
    with pytest.raises(ValueError, match=r"average first.*or wrap only the part"):
        trained(between_hubs(IN_HUBS[name](ADAMW)), shape=HUBS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tx",
    [
        optax.chain(dj.average_gradients(axis_name="worker"), between_hubs(ADAMW)),
        between_hubs(IN_HUBS["all_reduce_sgd"](dj.for_workers(ADAMW))),
    ],
    ids=["average first", "wrap only the step"],
)
def test_the_remedies_for_an_average_inside_work(tx):
    assert_like(trained(tx, shape=HUBS), of_all_reduce("decay in AdamW"))


@pytest.mark.slow
def test_a_frozen_leaf_keeps_its_bits():
    kinds = {"kernel": optax.set_to_zero(), "bias": ADAMW}
    optimizer = optax.partition(kinds, {name: name for name in kinds})
    model = trained(dj.send_less(optimizer, ratio=200))
    # The mean of equal models, which this is, may be rounded.
    np.testing.assert_allclose(model["kernel"], START["kernel"], rtol=3e-7)
    assert np.abs(model["bias"] - START["bias"]).mean() > 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "name"),
    [
        (ALGORITHMS["send_less"], "decay in SGD"),
        (ALGORITHMS["for_workers"], "decay in AdamW"),
        (functools.partial(dj.send_less, ratio=200), "decay in AdamW"),
    ],
    ids=["send_less", "for_workers", "ratio 200"],
)
def test_unused_rows_decay_as_on_one_machine(make, name):
    is_used = (np.arange(32) % 2 == 0)[:, None]
    grads = gradients() | {"kernel": is_used * gradients()["kernel"]}
    found = trained(make(RIGHT[name]), grads=grads)["kernel"][1::2]
    alone = jax.tree.map(lambda x: x[:1], grads)
    expected = trained(RIGHT[name], grads=alone, shape=1)["kernel"][1::2]
    assert np.abs(expected).mean() < 0.8 * np.abs(START["kernel"]).mean()
    np.testing.assert_allclose(found, expected, rtol=1e-3)


ALLOWING_FOR_NOISE = {
    "for_workers": (dj.for_workers(ADAMW), 1),
    "in a chain": (optax.chain(CLIP(1e9), dj.for_workers(ADAMW)), 1),
    "worker_adamw": (dj.worker_adamw(2e-3, weight_decay=0.5), 0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ALLOWING_FOR_NOISE)
def test_nothing_is_wrapped_twice(name):
    optimizer, wrappers = ALLOWING_FOR_NOISE[name]
    tx = dj.send_less(optimizer, ratio=30)
    found = states_in(jax.eval_shape(tx.init, START), dj.ForWorkersState)
    assert len(found) == wrappers
    assert not states_in([x.inner_state for x in found], dj.ForWorkersState)
    assert_like(trained(tx), of_all_reduce("decay in AdamW"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [dj.all_reduce_sgd, functools.partial(dj.send_less, ratio=30, streaming=True)],
    ids=["all-reduce", "flat rule"],
)
def test_the_wrapper_does_nothing_where_the_algorithm_makes_up_for_the_noise(make):
    found, expected = (trained(make(x)) for x in (dj.for_workers(ADAMW), ADAMW))
    np.testing.assert_allclose(found["kernel"], expected["kernel"], atol=1e-5)


@functools.cache
def loss_on_digits(make, num_workers):
    """Returns the held-out loss of a small network after 300 steps of SGD."""
    images, labels = load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(labels))
    images, labels = np.float32(images / 16)[order], np.int32(labels)[order]
    tx = make(optax.sgd(optax.warmup_cosine_decay_schedule(0, 0.03, 15, 300), 0.9))
    workers = dj.Workers(num_workers, jax.devices()[:1])

    def loss(params, images, labels):
        logits = jax.nn.relu(images @ params[0]) @ params[1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    @workers.spmd
    def step(params, state, batch):
        updates, state = tx.update(jax.grad(loss)(params, *batch), state, params)
        return optax.apply_updates(params, updates), state

    rng = np.random.default_rng(0)
    params = [rng.standard_normal(x, np.float32) / 8 for x in ((64, 64), (64, 10))]
    params, state = workers.replicate((params, tx.init(params)))
    batches = dj.data.Loader((images[400:], labels[400:]), workers, 4)
    for _ in range(300):
        params, state = step(params, state, next(batches))
    return float(loss(workers.model(state, params), images[:400], labels[:400]))


@pytest.mark.long
@pytest.mark.parametrize("streaming", [False, True])
def test_a_short_run_of_sgd_keeps_most_of_the_gain_of_an_all_reduce(streaming):
    one, all_reduce = (loss_on_digits(dj.all_reduce_sgd, n) for n in (1, N))
    make = functools.partial(dj.send_less, ratio=30, num_steps=300, streaming=streaming)
    assert one - loss_on_digits(make, N) > 0.7 * (one - all_reduce) > 0
