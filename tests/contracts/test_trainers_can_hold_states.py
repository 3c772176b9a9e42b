"""Trainers read the dtype of each variable, and pair states with partition specs."""

import jax
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from tests.support.registry import ALGORITHMS


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_leaf_and_every_variable_of_a_state_is_an_array(name):
    tx = ALGORITHMS[name].make(0.1)

    def create():
        model = nnx.Linear(4, 4, rngs=nnx.Rngs(0))
        leaves = jax.tree.leaves(tx.init(nnx.state(model)))
        assert all(isinstance(leaf, jax.Array) for leaf in leaves)
        return nnx.Optimizer(model, tx, wrt=nnx.Param)

    state = nnx.state(nnx.eval_shape(create))
    for _, variable in nnx.to_flat_state(state):
        assert isinstance(variable.get_value(), jax.ShapeDtypeStruct)
    jax.tree.map(lambda *_: None, state, nnx.get_partition_spec(state))


def test_messages_name_a_way_for_trainers():
    class KerasOptimizer:
        apply_gradients = None

    with pytest.raises(TypeError, match=r"dj\.sites\.trainers\.keras"):
        dj.diloco(KerasOptimizer(), period=4)
    tx, params = dj.all_reduce_sgd(optax.sgd(0.1)), jax.numpy.ones(2)
    with pytest.raises(ValueError, match=r"not bound here.*dj\.sites\.trainers"):
        tx.update(params, tx.init(params), params)
