"""`send_less` with `outer="flat"` and `streaming=True`."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from benchmarks.speed.papers import Method, compiled_update, copies_in
from benchmarks.support.model_shapes import MODELS
from decentral_jax._rules import batches
from decentral_jax._rules.even_tiles import Matrices
from decentral_jax._rules.flat_rule import Move, Rule, outer_step
from decentral_jax._rules.tile_fragments import Panels
from decentral_jax.algorithms._send_less._flat import flat_turns
from decentral_jax.transforms._outer_steps._flat_streaming import stream_flat_changes
from experiments.support.training import apply_gradients
from tests.reference import flat_streaming as reference
from tests.support.streaming_runs import RATE, problem, run, split

SHAPES = [(8,), (3, 8, 8), (16, 8), (4, 8)]
# Six panels, the last of which has tiles of two heights.
EVEN = [(8, 8), (3, 8, 8), (4, 8), (8,), (8, 8)]
# A scalar, an empty leaf, padding, kernels in both layouts, adapters, and a column.
ODD = [(), (0, 3), (7, 37), (2, 2, 3, 5), (5, 3, 2, 2), (2, 32, 2), (5, 1)]
send_less = functools.partial(dj.send_less, outer="flat", streaming=True)
slow = pytest.mark.slow


def flat(period, fragments, num_steps=None, optimizer=None):
    exchange = stream_flat_changes(
        period=period, fragments=fragments, num_steps=num_steps, axis_name="workers"
    )
    return optax.chain(optimizer or optax.sgd(RATE), exchange)


def expected(start, targets, *settings):
    n, steps, _ = targets.shape
    return reference.with_local_steps(
        start, n, steps, lambda t, x: RATE * (x - targets[:, t]), *settings
    )


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("shapes", "n", "turns", "layout", "weights", "is_early"),
    [
        pytest.param(EVEN, 2, (3, 3), "vmap", [1, 3], True, id="large"),
        pytest.param(
            [(8, 8)] * 17, 2, (1, 1), "pmap", None, True, id="empty panel", marks=slow
        ),
        pytest.param(
            ODD, 4, (4, 2), "folded_2", None, True, id="odd shapes", marks=slow
        ),
        pytest.param(
            SHAPES,
            4,
            (2, 2),
            "shard_map",
            [1, 0, 5, 2],
            False,
            id="weights",
            marks=slow,
        ),
    ],
)
def test_equals_the_reference(shapes, n, turns, layout, weights, is_early, x64):
    """The run goes on after `num_steps`, and a worker without weight may be NaN."""
    period, fragments = turns
    assert reference.fragments_of(shapes, fragments, n)[1] == is_early
    start, targets = problem(shapes, n, 4 * period)
    sound = np.array(weights or [1] * n) > 0
    targets[~sound] = np.nan
    found = run(
        flat(*turns, 3 * period), shapes, start, targets, weights, layout=layout
    )
    models, agreement = expected(start, targets, shapes, *turns, 3 * period, weights)
    np.testing.assert_allclose(found.params[:, sound], models[:, sound], atol=1e-9)
    np.testing.assert_allclose(found.agreement, agreement, atol=1e-9)


@pytest.mark.parametrize(
    ("shape", "matrices"),
    [
        pytest.param((3, 3, 64, 128), (9, 64, 128, False), id="channels last"),
        pytest.param((128, 64, 3, 3), (1, 128, 576, False), id="channels first"),
        pytest.param((96, 1, 3, 3), (1, 9, 96, True), id="depthwise"),
        pytest.param((768, 12, 64), (1, 768, 768, False), id="to heads"),
        pytest.param((12, 64, 768), (12, 64, 768, False), id="from heads"),
        pytest.param((2048, 8), (1, 8, 2048, True), id="adapter"),
        pytest.param((16, 2048, 8), (16, 8, 2048, True), id="stacked adapters"),
        pytest.param((16, 512, 2048), (16, 512, 2048, False), id="layers first"),
        pytest.param((512, 16, 2048), (1, 512, 32_768, False), id="layers second"),
        pytest.param((50_257, 64), (1, 50_257, 64, False), id="table"),
        pytest.param((300, 1, 1), (1, 1, 300, False), id="vector"),
    ],
)
def test_a_leaf_is_cut_along_its_inputs_and_outputs(shape, matrices):
    assert Matrices.of(shape) == matrices


@pytest.mark.parametrize("seed", range(4))
def test_fragments_hold_the_tiles_of_the_reference(seed):
    rng = np.random.default_rng(seed)
    shapes = [(*rng.choice([1, 3, 9, 40, 70], k).tolist(),) for k in (3, 1, 2, 3)]
    leaves = split(1 + np.arange(sum(map(math.prod, shapes)), dtype="int32"), shapes)

    @jax.jit
    def cut_and_joined(leaves):
        fragments, joined = [], [*map(jnp.zeros_like, leaves)]
        for boxes in filter(None, Panels(shapes).divided(5)):
            rows = [box.to_rows(box.take(leaves[box.leaf])) for box in boxes]
            fragments.append(jnp.concatenate(rows))
            for box, own in zip(boxes, rows, strict=True):
                joined[box.leaf] = box.put(joined[box.leaf], box.from_rows(own))
        return fragments, joined

    fragments = filter(None, reference.fragments_of(shapes, 5, 1)[0])
    rows = [1 + np.concatenate([tile for tile, _ in x]) for x in fragments]
    np.testing.assert_equal(jax.device_get(cut_and_joined(leaves)), (rows, leaves))


def abstract(shapes):
    return [jax.ShapeDtypeStruct(shape, "float32") for shape in shapes]


def test_all_layouts_have_about_one_period():
    periods = {flat_turns(abstract(shapes), 100)[0] for shapes in MODELS.values()}
    assert periods <= {7, 8, 9, 10}


@pytest.mark.slow
@pytest.mark.parametrize("model", ["resnet-channels-first", "adapters"])
def test_it_meets_its_ratio(model, no_warnings):
    tx, params = send_less(0.1, ratio=100, num_steps=99), abstract(MODELS[model])
    costs = dj.communication_costs(tx, params, axis_sizes={"workers": 8})
    all_reduce = 1.75 * sum(4 * x.size for x in params)
    assert all_reduce / costs.bytes_per_step == pytest.approx(100, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(("streaming", "most"), [(True, 3), (False, 5)])
def test_a_step_needs_few_temporary_copies(streaming, most):
    tx = send_less(optax.adamw(1e-3), ratio=100, num_steps=99, streaming=streaming)
    shapes = [(4, 2048, 8192), (50_257, 2048), (2048,)]
    with jax.numpy_dtype_promotion("standard"):  # for AdamW
        program = compiled_update(shapes, Method(tx, dj.Workers(8)))
    assert copies_in(program, shapes)[1] <= most


@pytest.mark.medium
def test_an_accelerator_takes_batches_of_tiles(monkeypatch):
    monkeypatch.setattr(batches.devices, "on_cpu", lambda: False)
    tiles = np.arange(2 * batches.ACCELERATOR_TILES + 5, dtype="float32")
    for loop in batches.map_tiles, batches.overwrite_tiles:
        found = jax.jit(loop, static_argnums=0)(jnp.add, tiles, 2 * tiles)
        np.testing.assert_array_equal(found, 3 * tiles)


@pytest.mark.slow
def test_an_unused_row_of_a_table_only_decays():
    is_used = (np.arange(64) % 2 == 0)[:, None]
    unused = optax.stateless_with_tree_map(lambda x, _: jnp.where(is_used, x, 0))
    optimizer = optax.chain(unused, optax.add_decayed_weights(0.1), optax.sgd(RATE))
    start, targets = problem([(64, 32)], 4, 30)
    final = run(flat(8, 2, None, optimizer), [(64, 32)], start, targets).params[-1, 0]
    factors = (final / start).reshape(64, 32)[1::2]
    np.testing.assert_allclose(factors, 0.99**30, rtol=0.02)
    assert np.ptp(factors, axis=1).max() < 1e-5


@pytest.mark.medium
def test_the_last_entries_of_a_momentum_do_not_bend_an_unused_row():
    row, momentum = np.ones((1, 4), "float32"), np.float32([[1e-36, 0, 0, 0]])
    move = Move(0 * row, np.float32([[-0.2]]), np.float32(1))
    step, _ = jax.jit(lambda *x: outer_step(*x, Rule(), steps=14))(row, momentum, move)
    np.testing.assert_allclose(step, 0.1, rtol=1e-5)


@pytest.mark.slow
def test_entries_that_no_worker_changes_keep_their_values():
    shapes = [(4, 32), (32, 4)]
    start, targets = problem(shapes, 4, 12)
    is_frozen = np.arange(128) % 3 == 0
    freeze = optax.stateless_with_tree_map(
        lambda x, _: jnp.where(is_frozen.reshape(x.shape), 0, x)
    )
    tx = flat(2, 2, None, optax.chain(optax.sgd(RATE), freeze))
    path = run(tx, shapes, start, targets, dtypes=["bfloat16", "float32"]).params
    np.testing.assert_array_equal((path == start).all((0, 1)), np.tile(is_frozen, 2))


def test_a_short_run_is_refused_with_a_ratio_that_works():
    params = jnp.ones((256, 64))
    with pytest.raises(ValueError, match="ends before the workers") as error:
        send_less(0.1, ratio=1000, num_steps=20).init(params)
    ratio = int(re.search(r"pass ratio=(\d+)", str(error.value))[1])
    send_less(0.1, ratio=ratio, num_steps=20).init(params)
    assert 10 < flat_turns(params, ratio)[0] < 20


@pytest.mark.slow
def test_a_run_resumes_within_a_period(tmp_path):
    tx, workers = send_less(RATE, ratio=20, num_steps=20), dj.Workers(4)
    params = jnp.ones((96, 32))
    assert flat_turns(params, 20) == (3, 3)
    grads = np.random.default_rng(0).standard_normal((9, 4, 96, 32), "float32")
    step = workers.spmd(functools.partial(apply_gradients, tx))
    first = workers.replicate((params, tx.init(params)))
    with dj.checkpoints.Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(5, *functools.reduce(step, grads[:5], first))
    with dj.checkpoints.Checkpoints(tmp_path, workers) as checkpoints:
        resumed = functools.reduce(step, grads[5:], checkpoints.restore(*first).state)
    jax.tree.map(
        np.testing.assert_array_equal, resumed, functools.reduce(step, grads, first)
    )


@pytest.mark.slow
@pytest.mark.parametrize("inside", [False, True], ids=["split by XLA", "dj.sharded"])
def test_workers_of_several_devices_follow_the_reference(inside, x64):
    """In `dj.sharded`, each shard has fragments of its own."""
    shape, shards = (4, 8, 8), 1 + inside
    start, targets = problem([shape], 4, 6)
    workers = dj.Workers(4, inner={"model": 2})
    tx = dj.sharded(flat(2, 2), jax.P("model")) if inside else flat(2, 2)
    step = workers.spmd(lambda state, x: apply_gradients(tx, state, state[0] - x))
    params = workers.replicate(start.reshape(shape), specs=jax.P("model"))
    state = params, workers.spmd(tx.init)(params)
    for target in targets.swapaxes(0, 1):
        state = step(state, workers.shard(target.reshape(4, *shape)))
    problems = zip(np.split(start, shards), np.split(targets, shards, 2), strict=True)
    models = [expected(*x, [(4 // shards, 8, 8)], 2, 2)[0][-1] for x in problems]
    np.testing.assert_allclose(
        np.reshape(state[0], (4, -1)), np.hstack(models), atol=1e-9
    )
