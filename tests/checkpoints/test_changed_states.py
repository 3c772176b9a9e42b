"""Restoring into states of other types, shapes, and versions of a class."""

import collections
import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from decentral_jax.checkpoints._new_fields import NEW_FIELDS
from tests.support.checkpoint_states import (
    ONES,
    as_numbers,
    assert_equal,
    make_ef,
    save,
    varied,
)
from tests.support.layers import linear_layer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tx", "shape", "message"),
    [
        (optax.sgd(0.1), (3,), r"only one of them has state\[1\]\[0\]\.trace"),
        (optax.adam(0.1), (3,), r"only one of them has state\[1\]\[0\]\.trace"),
        (
            optax.sgd(0.1, momentum=0.9),
            (5,),
            r"at state\[0\]\['w'\] it has shape \(3,\)",
        ),
    ],
)
@pytest.mark.usefixtures("standard_promotion")
def test_another_model_or_optimizer(tmp_path, tx, shape, message):
    workers = dj.Workers(2)
    save(tmp_path, workers, [1])
    params = workers.replicate({"w": jnp.zeros(shape), "b": jnp.zeros((), "bfloat16")})
    with (
        Checkpoints(tmp_path, workers) as checkpoints,
        pytest.raises(ValueError, match=message),
    ):
        checkpoints.restore(params, workers.spmd(tx.init)(params))


class OneState(NamedTuple):
    value: jax.Array


class OtherState(NamedTuple):
    value: jax.Array


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class WithStatic:
    value: jax.Array
    static: Any = dataclasses.field(metadata={"static": True})


DIFFERENT = {
    "EF and DEF": [make_ef(d).init(ONES) for d in (0.0, 0.3)],
    "static number": [make_ef(d).init(ONES) for d in (0.3, 0.4)],
    "static word": [make_ef(0.3, e).init(ONES) for e in ("shared", "averaged")],
    "type": [OneState(ONES), OtherState(ONES)],
    "type inside": [{"a": (OneState(ONES), ())}, {"a": (OtherState(ONES), ())}],
    "type without leaves": [(ONES, optax.EmptyState()), (ONES, optax.MaskedNode())],
    "none": [(ONES, None), (ONES, ())],
    "dtype": [ONES, ONES.astype(np.int32)],
    "more": [(ONES,), (ONES, ONES)],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DIFFERENT)
def test_states_of_other_types_are_refused(tmp_path, name):
    workers = dj.Workers(2)

    def each(x):
        many = jnp.shape(x)[:1] == (2,)
        return jnp.asarray(x) if many else jnp.broadcast_to(x, (2, *jnp.shape(x)))

    for number, (saved, like) in enumerate([DIFFERENT[name], DIFFERENT[name][::-1]]):
        saved, like = jax.tree.map(each, (saved, like))
        with Checkpoints(tmp_path / str(number), workers) as checkpoints:
            checkpoints.save(1, saved)
            with pytest.raises(ValueError, match="has a different model or optimizer"):
                checkpoints.restore(like)
            assert checkpoints.restore(saved) is not None


@pytest.mark.slow
def test_a_wider_layer_is_refused_by_its_shape(tmp_path):
    """An nnx layer also has its sizes among its static fields."""
    workers = dj.Workers(2)
    saved, like = (workers.replicate(linear_layer(size, 1)) for size in (24, 32))
    expected = r"kernel\S* it has shape \(24, 1\) .* expected shape \(32, 1\)"
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, saved)
        with pytest.raises(ValueError, match=expected):
            checkpoints.restore(like)


class Layers(nnx.Module):
    """A model, whose fields that are not arrays may change between runs."""

    def __init__(self, rate=0.5, activation=nnx.relu, dtype=None):
        self.linear = linear_layer(3, 4, dtype=dtype)
        self.dropout = nnx.Dropout(rate, rngs=nnx.Rngs(1))
        self.activation = activation


class Renamed(Layers):
    """The same model under another name."""


def from_another_flax():
    """Flax gives variables other metadata in each of its versions."""
    model = Layers()
    for variable in jax.tree.leaves(model, is_leaf=lambda x: isinstance(x, nnx.Param)):
        if isinstance(variable, nnx.Param):
            variable.set_metadata(mutable=True)
    return model


CHANGED_MODELS = {
    "dropout": (lambda: Layers(rate=0.25), '"rate": 0.25'),
    "dtype": (lambda: Layers(dtype=jnp.bfloat16), '"bfloat16"'),
    "activation": (lambda: Layers(activation=nnx.gelu), '"function"'),
    "name": (Renamed, "has Renamed"),
    "metadata": (from_another_flax, '"mutable", true'),
}


@pytest.mark.slow
@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize("name", CHANGED_MODELS)
def test_a_changed_program_continues(tmp_path, caplog, name, split):
    """Every array is as it was, so only the log names what differs."""
    caplog.set_level("INFO", "decentral_jax")
    workers, (make, change) = dj.Workers(2), CHANGED_MODELS[name]

    def example_state(model):
        tx = dj.d_psgd(optax.adam(0.1), dj.topology.ring(2))
        state = model, nnx.Optimizer(model, tx, wrt=nnx.Param)
        return workers.replicate(nnx.split(state) if split else state)

    saved = workers.shard(varied(example_state(Layers()), 2))
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, *saved)
        checkpoints.restore(*example_state(Layers()))
        assert "has changed" not in caplog.text
        found = checkpoints.restore(*example_state(make()))
    assert change in caplog.text or (split and "has changed" in caplog.text)
    for x, y in zip(jax.tree.leaves(found.state), jax.tree.leaves(saved), strict=True):
        np.testing.assert_array_equal(as_numbers(x), as_numbers(y))


@pytest.mark.medium
def test_the_mode_of_a_model_is_not_saved(tmp_path, caplog):
    """A checkpoint of a model in evaluation continues training."""
    caplog.set_level("INFO", "decentral_jax")
    workers = dj.Workers(2)
    saved, like = (workers.replicate(Layers()) for _ in range(2))
    saved.eval()
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, saved)
        assert not checkpoints.restore(like)[1].dropout.deterministic
    assert "has changed" not in caplog.text


class Old(NamedTuple):
    count: jax.Array
    mean: Any


def later(name, *fields):
    """A state class of a later version, which has replaced `Old`."""
    made = collections.namedtuple(name, fields)
    return lambda **values: made(*(values.get(field, ONES * 7) for field in fields))


LATER = {
    "another name": (later("Renamed", "count", "mean"), []),
    "a new field": (later("Old", "count", "scale", "mean"), ["scale is new"]),
    "a field less": (later("Old", "mean"), ["count is not used"]),
    "name and field": (later("Other", "count", "extra", "mean"), ["extra is new"]),
}


@pytest.mark.each_commit
@pytest.mark.parametrize("inside", [lambda x: x, lambda x: {"opt_state": ((), x)}])
@pytest.mark.parametrize("name", LATER)
def test_a_later_version_of_a_state_class(tmp_path, monkeypatch, caplog, name, inside):
    """Values are found by the names of fields, and new fields are as after `init`."""
    caplog.set_level("INFO", "decentral_jax")
    workers, (make, warned) = dj.Workers(2), LATER[name]
    values = {"count": ONES, "mean": {"w": ONES * 2, "b": ONES * 3}}
    zeros = jax.tree.map(np.zeros_like, values)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, inside(Old(**values)))
        # The class of that name is the new one.
        monkeypatch.delitem(globals(), "Old")
        found = checkpoints.restore(inside(make(**zeros)))
    assert_equal(found.state, inside(make(**values)))
    assert all(text in caplog.text for text in [*warned, "has changed"])


@pytest.mark.each_commit
@pytest.mark.parametrize("name", NEW_FIELDS)
def test_a_new_field_of_this_library_is_no_change(tmp_path, caplog, name):
    """It does not look like a rename, either, if the user removes a field."""
    kind, (others, new) = getattr(dj.transforms, name), NEW_FIELDS[name]
    fields = others.split()
    assert kind._fields == (*fields, *new.split())
    old = later(name, *fields)(**dict.fromkeys(fields, ONES))
    old = old._replace(**{fields[0]: 2 * ONES})
    like = kind(**dict.fromkeys(kind._fields, ONES))
    with Checkpoints(tmp_path, dj.Workers(2)) as checkpoints:
        checkpoints.save(1, old, later("Run", "x", "ema")())
        state, _ = checkpoints.restore(like, later("Run", "x")()).state
    assert_equal(state, like._replace(**old._asdict()))
    assert_equal(dj.checkpoints.migrate(old._asdict(), like), state)
    assert "ema is not used" in caplog.text
    assert "is new" not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("difference", [0.0, 1.0])
def test_copies_of_a_layer_are_shared_only_if_they_are_equal(tmp_path, difference):
    workers, layer, other = dj.Workers(2), linear_layer(2, 2), linear_layer(2, 2)
    other.bias[...] += difference
    saved = workers.replicate((nnx.Sequential(layer), nnx.Sequential(other)))
    like = workers.replicate((nnx.Sequential(layer), nnx.Sequential(layer)))
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, saved)
        restored = checkpoints.restore(like).state
    for first, second in restored, dj.checkpoints.migrate(saved, like):
        assert (first.layers[0] is second.layers[0]) == (difference == 0)
        np.testing.assert_array_equal(second.layers[0].bias[...], difference)


class Hidden(NamedTuple):
    """A state whose evaluated model depends on a field that it did not always have."""

    model: Any
    shift: Any

    def evaluation_params(self, params):
        return self.model + self.shift


@pytest.mark.medium
def test_a_new_field_with_another_number_of_workers(tmp_path):
    """The old workers' model is evaluated with the initial value."""
    before, after, params = dj.Workers(4), dj.Workers(2), jnp.ones(3)
    earlier = collections.namedtuple("Hidden", ["model"])
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, *before.replicate((params, earlier(params * 2))))

    def init(params):
        return Hidden(params, jnp.full(3, 5.0))

    like = after.replicate((params, init(params)))
    with Checkpoints(tmp_path, after) as checkpoints:
        found = checkpoints.restore(*like, init=init)
    np.testing.assert_array_equal(found.params, np.full((2, 3), 7.0))


def test_functions_in_static_fields_may_be_recreated(tmp_path, caplog):
    """Their addresses differ between processes."""
    caplog.set_level("INFO", "decentral_jax")
    workers = dj.Workers(2)
    saved, like = (WithStatic(jnp.asarray(ONES), (lambda x: x, {})) for _ in range(2))
    other = WithStatic(jnp.asarray(ONES), (3, {}))
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, saved)
        found = checkpoints.restore(like)
        assert "has changed" not in caplog.text
        assert checkpoints.restore(other).state.static == (3, {})
    assert found is not None
    assert_equal(found.state.value, ONES)
    assert "has WithStatic[[3, {}]]" in caplog.text
