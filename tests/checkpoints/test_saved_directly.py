"""States that each release saved with Flax, Orbax, or pickle train on."""

import collections
import pickle
import tarfile
from pathlib import Path

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization

import decentral_jax as dj
from tests.support import saved_directly
from tests.support.layers import linear_layer

RELEASES = "ce9a44b", "d31333f", "55e4256"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    with tarfile.open(Path(saved_directly.__file__).with_suffix(".tar.xz")) as archive:
        archive.extractall(folder, filter="data")
    return folder


def read_flax(folder):
    return serialization.msgpack_restore((folder / "flax").read_bytes())


def read_pickle(folder):
    return pickle.loads((folder / "pickle").read_bytes())


def assert_restores_numbered_arrays(state):
    optimizer = saved_directly.nnx_optimizer()
    # The stored states have no `batch_weights`, which keep their initial zeros.
    new, old = nnx.state(optimizer, nnx.PathContains("batch_weights"), ...)
    expected = jax.tree.leaves(nnx.merge_state(new, saved_directly.numbered(old)))
    if isinstance(state, dict):
        dictionary, state = state, nnx.state(optimizer)
        nnx.replace_by_pure_dict(state, dictionary)
    nnx.update(optimizer, state)
    found = jax.tree.leaves(nnx.state(optimizer))
    np.testing.assert_equal(*jax.device_get((found, expected)))


@pytest.mark.filterwarnings("ignore:Sharding info not provided")
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("form", saved_directly.NNX_FORMS)
def test_nnx_optimizers_migrate(saved, form, release):
    folder = saved / release / f"nnx_{form}"
    like = saved_directly.NNX_FORMS[form](saved_directly.nnx_optimizer())
    with ocp.StandardCheckpointer() as checkpointer:
        contents = read_pickle(folder), checkpointer.restore(folder / "orbax")
    for content in contents:
        assert_restores_numbered_arrays(dj.checkpoints.migrate(content, like))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sharding info not provided")
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", saved_directly.ALGORITHMS)
def test_training_continues(saved, name, release, standard_promotion):
    folder, like = saved / release / name, saved_directly.start(name)
    with ocp.StandardCheckpointer() as checkpointer:
        contents = read_flax(folder), checkpointer.restore(folder / "orbax")
    for content in (*contents, read_pickle(folder)):
        state = saved_directly.six_steps(dj.checkpoints.migrate(content, like))
        expected = np.load(folder / "six_steps_later.npy")
        np.testing.assert_allclose(state.params["w"], expected, rtol=1e-5)


@pytest.mark.parametrize("name", sorted({*saved_directly.ALGORITHMS} - {"diloco"}))
@pytest.mark.parametrize("release", RELEASES[1:])
def test_states_without_new_fields_need_no_migration(saved, name, release):
    data = (saved / release / name / "flax").read_bytes()
    assert serialization.from_bytes(saved_directly.start(name), data).step[0] == 6


def test_another_state_is_refused(saved):
    content = read_flax(saved / "ce9a44b" / "diloco")
    like = saved_directly.start("diloco")
    for other, message in (
        (saved_directly.start("d_psgd"), "opt_state/1/start/w has no place"),
        (like.replace(params=like.params | {"b": 0.0}), "params/b was not saved"),
        (jax.tree.map(lambda x: x[:2], like), r"shape \(4,\), not \(2,\)"),
    ):
        with pytest.raises(ValueError, match=f"{message}.* create it with the model"):
            dj.checkpoints.migrate(content, other)
    assert dj.checkpoints.migrate(content, like).step[0] == 6


@pytest.mark.parametrize("fields", ["excess", "micro_step total excess"])
def test_a_field_of_the_user_is_never_taken_for_a_new_one(fields):
    kind = collections.namedtuple("Own", fields)
    saved = {name: 1.0 for name in kind._fields if name != "excess"}
    with pytest.raises(ValueError, match="excess was not saved"):
        dj.checkpoints.migrate(saved, kind(**saved, excess=0.0))


def test_parameters_in_the_state_of_accumulate_are_not_new():
    params = collections.namedtuple("Own", "excess")(np.ones(1, "f4"))
    like = dj.accumulate(optax.sgd(0.1), 2).init(params)
    with pytest.raises(ValueError, match="but total/excess was not saved:"):
        dj.checkpoints.migrate({"micro_step": 1}, like)


@pytest.mark.parametrize("form", ["optimizer", "state", "dictionary"])
def test_new_fields_are_known_in_an_nnx_optimizer(form):
    tx = dj.accumulate(dj.accumulate(optax.sgd(0.1), 2), 2)
    like = nnx.Optimizer(linear_layer(1, 1), tx, wrt=nnx.Param)
    like = like if form == "optimizer" else nnx.state(like)
    like = nnx.to_pure_dict(like) if form == "dictionary" else like

    def by_name(tree):
        pairs = jax.tree.leaves_with_path(tree)
        return {
            jax.tree_util.keystr(k, simple=True, separator="/"): x for k, x in pairs
        }

    saved = {name: x + 1 for name, x in by_name(like).items() if "excess" not in name}
    found = by_name(dj.checkpoints.migrate(saved, like))
    np.testing.assert_equal(
        jax.device_get(found), jax.device_get(by_name(like) | saved)
    )
