"""DeTAG: its default call, the rounds of each form, its weights, and Algorithm 2."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from sklearn.datasets import load_digits

import decentral_jax as dj
from decentral_jax.topology import _modes
from decentral_jax.transforms._gossip._detag_rounds import refresh_of, stable_mixing
from tests.reference import default_detag, integers
from tests.support.small_runs import GRADIENTS, run_on_gradients
from tests.support.tiers import slow_except
from tests.support.trajectories import LAYER_SIZES, assert_follows, schedule

RING = dj.topology.ring


def test_the_default_call_follows_the_reference(x64):
    def reference(gradient, start, rate, steps):
        settings = LAYER_SIZES, 8, 4, 0.9  # eight bits, the period, and the momentum
        return integers.detag(gradient, start, RING(8).matrix, rate, steps, *settings)

    assert_follows(dj.detag(optax.sgd(schedule, momentum=0.9), RING(8)), reference)


@pytest.mark.each_commit
def test_the_default_form_with_exact_messages_follows_the_reference(x64):
    def reference(gradient, start, rate, steps):
        matrix = RING(8).matrix
        return default_detag.detag(gradient, start, matrix, rate, steps, momentum=0.9)

    sgd = optax.sgd(schedule, momentum=0.9)
    assert_follows(dj.detag(sgd, RING(8), wire_dtype="float64"), reference)


def path_of(tx, n, steps):
    """Returns each worker's models on its way to the mean of their targets, 0."""

    def run(target):
        def step(carry, _):
            x, state = carry
            update, state = tx.update(x - target, state, x)
            return (x + update, state), x + update

        return jax.lax.scan(step, (target, tx.init(target)), length=steps)[1]

    targets = np.random.default_rng(0).standard_normal(n, "float32")
    return jax.jit(jax.vmap(run, axis_name="workers"))(targets - targets.mean())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "rounds"),
    [
        (RING(8), 2),
        (RING(128), 29),
        # With an eigenvalue near -1, the formula's 2 rounds would diverge.
        (dj.topology.from_matrix([[0.01, 0.99], [0.99, 0.01]]), 18),
    ],
    ids=str,
)
@pytest.mark.parametrize("form", [{"as_published": True}, {"local_steps": 4}], ids=str)
def test_the_default_rounds_of_a_phase_converge(topology, rounds, form):
    n, steps = topology.num_workers, 400 * rounds
    path = path_of(dj.detag(0.01, topology, **form), n, steps)
    assert abs(path[:, -1]).max() < 1e-3
    explicit = dj.detag(0.01, topology, rounds=rounds, **form)
    np.testing.assert_array_equal(path, path_of(explicit, n, steps))


GRAPHS = [
    RING(1),
    RING(8),
    RING(32),
    RING(8).lazy(0.05),
    dj.topology.complete(4),
    dj.topology.star(8),
    dj.topology.grid(4, 4),
    dj.topology.from_matrix([[0.01, 0.99], [0.99, 0.01]]),
]


@pytest.mark.parametrize("given", [(None, None), (2, None), (None, 0.3)], ids=str)
@pytest.mark.parametrize("topology", GRAPHS, ids=str)
def test_the_default_form_chooses_what_the_reference_does(topology, given):
    rounds, eta = default_detag.settings(topology.matrix, *given)
    noise = default_detag.tracker_variance(topology.matrix, rounds, eta)
    phase = default_detag.phase_matrix(topology.matrix, rounds, eta)
    kappa = default_detag.kappa(topology.matrix, phase)
    expected = rounds, eta, min(noise, topology.num_workers), kappa, 1
    assert stable_mixing(topology, *given) == pytest.approx(expected)


LARGE_GRAPHS = {
    "torus": lambda: dj.topology.torus(24, 24),
    "path": lambda: dj.topology.path(520),
    "star": lambda: dj.topology.star(520),
    "dense": lambda: dj.topology.erdos_renyi(520, 0.1, seed=0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LARGE_GRAPHS)
def test_a_large_graph_gets_nearly_the_same_rounds_without_eigenvalues(
    name, monkeypatch
):
    topology = LARGE_GRAPHS[name]()
    dj.detag(0.1, topology)
    assert "eigenvalues" not in vars(topology)
    found, estimate = stable_mixing(topology, None, None), _modes.modes_of(topology)
    assert 1 - estimate.second_eigenvalue == pytest.approx(topology.spectral_gap, 1e-4)
    monkeypatch.setattr(_modes, "LARGEST_EXACT", topology.num_workers)
    exact = stable_mixing(topology, None, None)
    assert found.rounds == pytest.approx(exact.rounds, rel=0.3)
    checked = stable_mixing(topology, found.rounds, found.momentum)
    assert checked == pytest.approx(found, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "topology",
    [pytest.param(x, marks=[pytest.mark.long] * (x.num_workers > 16)) for x in GRAPHS],
    ids=str,
)
def test_the_default_form_converges_at_nearly_the_limit_of_one_worker(topology):
    n = topology.num_workers
    path = path_of(dj.detag(1.9, topology, wire_dtype="float32"), n, 3000)
    assert abs(path[:, -1]).max() < 1e-3
    # With four bits, the models take as many rounds in four times the steps.
    path = path_of(dj.detag(1.9, topology), n, 4 * 3000)
    assert abs(path[:, -1]).max() < 1e-3


@pytest.mark.medium
@pytest.mark.usefixtures("standard_promotion")
def test_an_injected_gossip_momentum_acts_like_the_number():
    options = {"topology": RING(8), "rounds": 2, "gossip_momentum": 0.25}
    injected = optax.inject_hyperparams(dj.detag, static_args="rounds")
    expected = path_of(dj.detag(0.1, **options), 8, 10)
    found = path_of(injected(0.1, **options), 8, 10)
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("rate", [0.03, 0.3])
def test_the_call_without_options_keeps_the_gain_of_an_all_reduce(rate):
    """With a schedule and momentum, Algorithm 2 can end behind one worker."""
    images, labels = load_digits(return_X_y=True)
    data = np.float32(images / 16), np.int32(labels)
    rng = np.random.default_rng(0)
    start = [rng.standard_normal(s, np.float32) / 8 for s in ((64, 64), (64, 10))]
    batches = rng.integers(len(labels), size=(8, 300, 4))

    def loss(params, images, labels):
        logits = jax.nn.relu(images @ params[0]) @ params[1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    def last_loss(tx, n=8):
        def step(carry, batch):
            params, state = carry
            updates, state = tx.update(jax.grad(loss)(params, *batch), state, params)
            return (optax.apply_updates(params, updates), state), None

        def train(*batches):
            params, _ = dj.scan(step, (start, tx.init(start)), batches)[0]
            return loss(dj.average(params), *data)

        run = jax.jit(jax.vmap(train, axis_name="workers"))
        return float(run(*(x[batches[:n]] for x in data))[0])

    sgd = optax.sgd(optax.warmup_cosine_decay_schedule(0, rate, 15, 300), 0.9)
    one, all_reduce = last_loss(sgd, 1), last_loss(dj.all_reduce_sgd(sgd))
    assert one - last_loss(dj.detag(sgd, RING(8))) > 0.85 * (one - all_reduce) > 0


def test_the_default_checks_the_topology():
    with pytest.raises(ValueError, match="symmetric"):
        dj.detag(0.1, dj.topology.exponential(8))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "curvature", "is_stable"),
    [(4, -0.09, True), (4, -0.11, False), (8, -0.21, True), (8, -0.24, False)],
)
def test_the_negative_curvature_that_four_local_steps_bear(
    rounds, curvature, is_stable
):
    """These are the limits on DeTAG's page, for the learning rate 1."""
    topology = RING(8).lazy(0.75)
    tx = dj.detag(optax.sgd(1.0, 0.9), topology, rounds=rounds, local_steps=4)

    def run(start):
        def step(carry, _):
            x, state = carry
            update, state = tx.update(curvature * (x - dj.average(x)), state, x)
            return (x + update, state), None

        return jax.lax.scan(step, (start, tx.init(start)), length=4000)[0][0]

    starts = np.random.default_rng(0).standard_normal(8, "float32")
    ends = np.asarray(jax.jit(jax.vmap(run, axis_name="workers"))(starts))
    assert (abs(ends - ends.mean()) < 1e-2).all() == is_stable


FORMS = {
    "default": {},
    "every_step": {"rounds": 2, "as_published": True},
    "phase_end": {"as_published": True, "rounds": 2, "when": "phase_end"},
    "local_steps": {"local_steps": 2},
}


def weighted_run(tx, steps):
    """Returns the last model and state, and the mean of all tokens' targets.

    The counts change in every step. One batch is padding, with a gradient of 0 / 0.
    """
    targets = np.float32([0, 1, 0, 4])
    rng = np.random.default_rng(0)
    tokens = rng.multinomial(200, [0.1, 0.1, 0.2, 0.6], steps).T.astype("float32")
    tokens[3, 5] = 0

    def run(target, counts):
        def step(carry, count):
            x, state = carry
            gradient = count * (x - target) / count
            update, state = tx.update(gradient, state, x, worker_weight=count)
            return (x + update, state), None

        return jax.lax.scan(step, (0 * target, tx.init(target)), counts)[0]

    x, state = jax.jit(jax.vmap(run, axis_name="workers"))(targets, tokens)
    return x, state, tokens.sum(1) @ targets / tokens.sum()


@pytest.mark.each_commit
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize(
    ("form", "optimizer"),
    slow_except(
        [
            ("default", optax.sgd),
            ("default", optax.adam),
            ("every_step", optax.sgd),
            ("phase_end", optax.adam),
            ("local_steps", optax.adam),
        ],
        ("default", optax.adam),
    ),
)
def test_it_finds_the_optimum_of_all_tokens(form, optimizer):
    rate = optax.linear_schedule(0.05, 0.002, 600)
    x, _, optimum = weighted_run(
        dj.detag(optimizer(rate), RING(4), **FORMS[form]), 2000
    )
    np.testing.assert_allclose(x, optimum, atol=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_batch_of_padding_is_no_failure_for_a_guard(form):
    optimizer = optax.apply_if_finite(optax.sgd(0.05), 3)
    _, state, _ = weighted_run(dj.detag(optimizer, RING(4), **FORMS[form]), 10)
    assert not optax.tree.get(state, "total_notfinite").any()


def published_detag(optimizer, **options):
    return dj.detag(optimizer, RING(8), as_published=True, rounds=4, **options)


@pytest.mark.slow
def test_detag_tracker_mean_is_phase_gradient_mean():
    _, state = run_on_gradients(published_detag(0.1))
    phases = GRADIENTS.reshape(8, 3, 4, 3).mean(2).mean(0)
    tracked = np.asarray(state.tracker).mean(0)[3::4]
    np.testing.assert_allclose(tracked, phases, atol=1e-6)


@pytest.mark.slow
def test_detag_at_phase_end_is_the_same():
    spread, _ = run_on_gradients(published_detag(optax.sgd(0.1, momentum=0.9)))
    at_end, state = run_on_gradients(
        published_detag(optax.sgd(0.1, momentum=0.9), when="phase_end")
    )
    assert state.now is None
    np.testing.assert_allclose(spread, at_end, atol=1e-6)


@pytest.mark.slow
def test_schedules_of_detags_optimizer_count_phases(standard_promotion):
    def schedule(count):
        return 0.1 / (1.0 + count.astype(jnp.float32))

    by_base, _ = run_on_gradients(published_detag(optax.sgd(schedule)))
    by_rate, _ = run_on_gradients(
        published_detag(lambda iteration: schedule(iteration // 4))
    )
    np.testing.assert_array_equal(by_base, by_rate)
    _, state = run_on_gradients(published_detag(optax.adam(0.1)))
    counts = optax.tree.get(state.inner, "count")
    np.testing.assert_array_equal(counts[0], np.repeat([0, 1, 2, 3], 4)[1:13])


@pytest.mark.parametrize("topology", GRAPHS[1:], ids=str)
def test_a_refresh_leaves_little_of_any_disagreement(topology):
    """The reference looks at all eigenvectors, and the library at two."""
    assert refresh_of(topology, 1) == default_detag.refresh(topology.matrix, 1)
