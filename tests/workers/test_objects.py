"""Steps remember the nnx objects of their last call, and see every change of them."""

import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import errors, nnx, struct

import decentral_jax as dj

N = 2


def param(value):
    return nnx.Param(jnp.full(N, value, jnp.float32))


@jax.tree_util.register_pytree_node_class
class Box:
    """A node of a type that the library does not know."""

    def __init__(self, *items):
        self.items = list(items)

    def tree_flatten(self):
        return self.items, None

    @classmethod
    def tree_unflatten(cls, _, items):
        return cls(*items)


class Pair(struct.PyTreeNode):
    array: jax.Array
    name: str = struct.field(pytree_node=False)


class Inner(nnx.Module):
    def __init__(self, value):
        self.weight, self.mode = param(value), "train"


class Model(nnx.Module):
    def __init__(self):
        self.weight, self.inner = param(1), Inner(2)
        self.layers = nnx.List([Inner(3), Inner(4)])
        self.array, self.empty = nnx.data(jnp.full(N, 5.0)), nnx.Param(None)
        self.plain = nnx.data(({"a": param(6)}, [param(7)], [param(8)]))
        self.state = nnx.data(nnx.State({"a": {"b": param(9)}}))
        self.pair = nnx.data(Pair(jnp.full(N, 10.0), "first"))
        self.box = nnx.data(Box(jnp.full(N, 11.0)))


CHANGES = {
    "value": lambda m: m.inner.weight.set_value(jnp.zeros(N)),
    "variable": lambda m: setattr(m, "weight", param(0)),
    "type of variable": lambda m: setattr(m, "weight", nnx.BatchStat(m.weight[...])),
    "metadata": lambda m: m.weight.set_metadata(tag="new"),
    "structure of value": lambda m: m.empty.set_value((jnp.zeros(N),)),
    "module": lambda m: setattr(m, "inner", Inner(0)),
    "mode": lambda m: setattr(m.layers[1], "mode", "eval"),
    "new attribute": lambda m: setattr(m.inner, "more", param(0)),
    "removed attribute": lambda m: delattr(m, "inner"),
    "order": lambda m: m.layers.insert(0, m.layers.pop()),
    "array": lambda m: setattr(m, "array", jnp.zeros(N)),
    "key": lambda m: m.plain[0].update(b=m.plain[0].pop("a")),
    "entry of a list": lambda m: m.plain[1].__setitem__(0, param(0)),
    "move to the next list": lambda m: m.plain[2].insert(0, m.plain[1].pop()),
    "entry of a state": lambda m: m.state["a"].__setitem__("b", param(0)),
    "frozen node": lambda m: setattr(m, "pair", m.pair.replace(name="second")),
    "unknown node": lambda m: m.box.items.append(jnp.zeros(N)),
}


@pytest.fixture(scope="module")
def workers():
    return dj.Workers(N, jax.devices()[:1])


def assert_same(found, expected):
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    np.testing.assert_array_equal(jax.tree.leaves(found), jax.tree.leaves(expected))


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_each_change_between_calls_is_seen(workers, change):
    step, model = workers.spmd(lambda model: model, in_place=False), Model()
    for _ in range(3):
        before = step(model)
    CHANGES[change](model)
    for _ in range(2):
        assert_same(step(model), model)
    with pytest.raises(AssertionError):
        assert_same(before, model)


class Count(nnx.metrics.MetricState):
    pass


def test_results_reach_a_variable_that_an_unknown_node_has_replaced(workers):
    def count(model):
        model.box.items[0][...] += 1

    step, model = workers.spmd(count), Model()
    for _ in range(4):
        model.box.items[0] = Count(jnp.zeros(N))
        step(model)
        np.testing.assert_array_equal(model.box.items[0][...], 1)


def train(model, optimizer):
    optimizer.update(model, nnx.grad(lambda m: m.weight[...] ** 2)(model))


def objects(workers):
    model = Inner(1)
    optimizer = nnx.Optimizer(model, optax.sgd(0.25, 0.0), wrt=nnx.Param)
    optimizer.step.set_value(jnp.zeros(N, jnp.uint32))
    return workers.shard((model, optimizer))


@pytest.mark.parametrize("specialize", [False, True])
def test_a_loop_neither_flattens_nor_compiles_again(workers, specialize, monkeypatch):
    step = workers.spmd(train, specialize=specialize)
    model, optimizer = objects(workers)
    for _ in range(2):
        step(model, optimizer=optimizer)
    # Flax reads this attribute whenever it flattens a module.
    reads = []
    monkeypatch.setattr(Inner, "_pytree__has_int_keys", property(reads.append))
    jax.tree.leaves(model)
    for _ in range(2):
        step(model, optimizer=optimizer)
    assert len(reads) == 1
    np.testing.assert_array_equal(model.weight[...], 0.5**4)
    assert step._cache_size() == 1


def test_a_step_keeps_no_object_alive(workers):
    step, (model, optimizer) = workers.spmd(train), objects(workers)
    for _ in range(3):
        step(model, optimizer)
    array = weakref.ref(model.weight.get_raw_value())
    gc.disable()
    try:
        del model
        assert array() is None
    finally:
        gc.enable()


def test_no_tracer_escapes_through_a_variable(workers):
    """Under `jax.jvp`, only the results that depend on the input are tracers."""

    def count(counts, x):
        counts[0][...] += 1
        counts[1][...] += x

    step, x = workers.spmd(count), jnp.ones(N)
    counts = nnx.List([Count(x), Count(x)])
    with pytest.raises(errors.TraceContextError):
        jax.jvp(lambda x: step(counts, x), (x,), (x,))


def test_static_and_shared_objects(workers):
    def scaled(x, static, shared):
        assert static is one
        return x * shared.weight[...].sum()

    one, other = Inner(1), Inner(2)
    step = workers.spmd(scaled, static_argnames="static", shared_argnames="shared")
    for value in range(3):
        other.weight.set_value(jnp.full(N, value, jnp.float32))
        np.testing.assert_array_equal(step(jnp.ones(N), one, other), N * value)
        found = step(jnp.ones(N), static=one, shared=other)
        np.testing.assert_array_equal(found, N * value)
