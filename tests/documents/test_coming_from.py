"""Programs of the styles that docs/coming_from.md names, changed as it says.

With an all-reduce, each of them trains the model that it would train without workers.
"""

import functools
import re
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from tests.support.pages import DOCS, marked

N = 4
X = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)
Y = X @ np.array([[1.0], [-2.0], [0.5]], np.float32)
SGD = optax.sgd(0.1, momentum=0.9)


def loss_of(prediction, y):
    return jnp.mean((prediction - y) ** 2)


def train(step, state, steps=5):
    """The loop of each program, with its losses."""
    losses = []
    for _ in range(steps):
        state, loss = step(state, X, Y)
        losses.append(loss.mean())
    return state, losses


class State(NamedTuple):
    params: Any
    opt_state: Any


def apply(params, x):
    return x @ params["w"] + params["b"]


def new_state(tx, params=None):
    params = params or {"w": jnp.ones((3, 1)), "b": jnp.zeros(1)}
    return State(params, tx.init(params))


def step_of(tx, apply=apply):
    def step(state, x, y):
        def loss_fn(params):
            return loss_of(apply(params, x), y)

        loss, grads = jax.value_and_grad(loss_fn)(state.params)
        updates, opt_state = tx.update(grads, state.opt_state, state.params)
        return State(optax.apply_updates(state.params, updates), opt_state), loss

    return step


def check(found, expected):
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-5)


@pytest.mark.slow
def test_pmap_and_pmean():
    tx = dj.all_reduce_sgd(SGD, axis_name="batch")
    step = jax.pmap(step_of(tx), axis_name="batch", devices=jax.devices()[:N])

    def on_devices(state, x, y):
        return step(state, x.reshape(N, -1, 3), y.reshape(N, -1, 1))

    workers = dj.Workers(devices=jax.devices()[:N], axis_name="batch")
    state, losses = train(on_devices, workers.replicate(new_state(tx)))
    expected, plain = train(jax.jit(step_of(SGD)), new_state(SGD))
    check(losses, plain)
    check(workers.model(state).params, expected.params)


@pytest.mark.medium
def test_jit_and_named_sharding():
    mesh = jax.make_mesh((N, 2), ("data", "model"), devices=jax.devices()[: 2 * N])
    workers = dj.Workers(mesh, axis_name="data")
    tx = dj.all_reduce_sgd(SGD, axis_name="data")
    step = workers.spmd(step_of(tx), batch_argnames=("x", "y"))
    sharding = jax.NamedSharding(mesh, jax.P("data"))

    def on_devices(state, x, y):
        return step(state, *jax.device_put((x, y), sharding))

    state, losses = train(on_devices, workers.replicate(new_state(tx)))
    expected, plain = train(jax.jit(step_of(SGD)), new_state(SGD))
    check(losses, plain)
    check(workers.model(state).params, expected.params)


@pytest.mark.slow
@pytest.mark.parametrize("is_on_old_mesh", [False, True])
def test_fsdp(is_on_old_mesh, caplog):
    """The parameters and the momentum stay split through training."""
    specs = {"w": jax.P(None, "data"), "b": jax.P()}
    whole = {"w": jnp.ones((3, 8)), "b": jnp.zeros(8)}
    workers = dj.Workers(2, inner={"data": 4})
    mesh = jax.sharding.Mesh(jax.devices(), "data") if is_on_old_mesh else workers.mesh
    shardings = jax.tree.map(lambda spec: jax.NamedSharding(mesh, spec), specs)
    params = jax.device_put(whole, shardings)
    params = workers.replicate(params, specs=specs if is_on_old_mesh else None)
    tx = dj.sharded(dj.all_reduce_sgd(SGD), specs)
    step = workers.spmd(step_of(tx), batch_argnames=("x", "y"))
    state, losses = train(step, State(params, workers.spmd(tx.init)(params)))
    for tree in state.params, optax.tree.get(state.opt_state, "trace"):
        assert tree["w"].addressable_shards[0].data.shape == (1, 3, 2)
    assert not caplog.messages
    check(losses, train(jax.jit(step_of(SGD)), new_state(SGD, whole))[1])


@pytest.mark.medium
def test_haiku():
    hk = pytest.importorskip("haiku")
    net = hk.without_apply_rng(hk.transform(lambda x: hk.Linear(1)(x)))
    params = net.init(jax.random.key(0), X)
    workers = dj.Workers(N)
    tx = dj.all_reduce_sgd(SGD)
    step = workers.spmd(step_of(tx, net.apply), batch_argnames=("x", "y"))
    state, losses = train(step, workers.replicate(new_state(tx, params)))
    plain_step = jax.jit(step_of(SGD, net.apply))
    expected, plain = train(plain_step, new_state(SGD, params))
    check(losses, plain)
    check(workers.model(state).params, expected.params)


@pytest.mark.medium
def test_equinox(caplog):
    eqx = pytest.importorskip("equinox")

    class Scaled(eqx.Module):
        mlp: Any
        size: int  # no array

        def __call__(self, x):
            return self.mlp(x) + jnp.zeros(self.size)

    model = Scaled(eqx.nn.MLP(3, 1, 4, 1, key=jax.random.key(0)), 1)
    workers = dj.Workers(N)
    with pytest.raises(TypeError, match=r"eqx\.partition"):
        workers.replicate(model)

    def program(tx, wrap, model, static=None):
        @wrap
        def step(state, x, y):
            model, opt_state = state

            @eqx.filter_value_and_grad
            def loss_fn(model):
                model = model if static is None else eqx.combine(model, static)
                return loss_of(jax.vmap(model)(x), y)

            loss, grads = loss_fn(model)
            arrays = eqx.filter(model, eqx.is_array)
            updates, opt_state = tx.update(grads, opt_state, arrays)
            return (eqx.apply_updates(model, updates), opt_state), loss

        return step, tx.init(eqx.filter(model, eqx.is_array))

    step, opt_state = program(SGD, eqx.filter_jit, model)
    (expected, _), plain = train(step, (model, opt_state))
    caplog.clear()
    model, static = eqx.partition(model, eqx.is_inexact_array)
    wrap = functools.partial(workers.spmd, batch_argnames=("x", "y"))
    step, opt_state = program(dj.all_reduce_sgd(SGD), wrap, model, static)
    state, losses = train(step, workers.replicate((model, opt_state)))
    assert not caplog.messages
    check(losses, plain)
    one = eqx.combine(workers.model(state[1], state[0]), static)
    check(jax.vmap(one)(X), jax.vmap(expected)(X))


@pytest.mark.slow
def test_model_and_optimizer():
    def step(state, x, y, updated=True):
        model, optimizer = state
        loss, grads = nnx.value_and_grad(lambda model: loss_of(model(x), y))(model)
        optimizer.update(*[model] * updated, grads)
        return state, loss

    expected = nnx.Linear(3, 1, rngs=nnx.Rngs(0))
    pair = expected, nnx.ModelAndOptimizer(expected, SGD)
    _, plain = train(nnx.jit(functools.partial(step, updated=False)), pair)

    workers = dj.Workers(N)
    model = nnx.Linear(3, 1, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, dj.all_reduce_sgd(SGD), wrt=nnx.Param)
    on_workers = workers.spmd(step, batch_argnames=("x", "y"))
    state = workers.replicate((model, optimizer))
    (model, optimizer), losses = train(on_workers, state)
    check(losses, plain)
    check(workers.model(optimizer, model)(X), expected(X))


def before_conversion(program):
    """Undoes the changes that the comments `# new` and `# was:` mark."""
    program = re.sub(r"^( *)# was: (.*\n).*\n", r"\1\2", program, flags=re.M)
    return re.sub(r"^.*  # new\n", "", program, flags=re.M)


def run(program, capsys):
    """Returns the variables of a program, and the test loss that it prints."""
    names = {}
    exec(program, names)
    return names, float(capsys.readouterr().out.removeprefix("test loss "))


@pytest.mark.long
def test_the_fsdp_recipe_learns_on_shards(capsys, caplog, standard_promotion):
    """The best constant prediction has a loss of 0.36."""
    program = (DOCS / "recipes" / "fsdp.py").read_text("utf-8")
    plain, plain_loss = run(before_conversion(program), capsys)
    converted, loss = run(program, capsys)
    assert "dj" not in plain
    assert plain_loss < 0.02
    assert loss < 0.02
    assert not caplog.messages

    def shares(tree):
        """Returns the shares of the model's arrays that one device holds."""
        arrays = [x for x in jax.tree.leaves(tree) if x.size >= 16 * 256]
        return [x.addressable_shards[0].data.size / (16 * 256) for x in arrays]

    # Two arrays each: the parameters, Adam's moments, and five copies of `send_less`.
    assert shares((plain["params"], plain["opt_state"])) == [1 / 8] * 6
    assert shares((converted["params"], converted["opt_state"])) == [1 / 4] * 16
    assert shares(converted["model"]) == [1 / 4] * 2
    assert converted["params"]["hidden"].sharding.spec == jax.P("workers", "data")
    assert converted["batch"].addressable_shards[0].data.shape == (1, 16, 16)


# Rows of the translations that name a compression, and their share of the bytes.
COMPRESSIONS = {
    "torchft-quantize": 1 / 4,
    "fp16-hook": 1 / 2,
    "powersgd-hook": 1 / 128,
    "one-bit-adam": 1 / 32,
}


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [8, 64])
@pytest.mark.parametrize("row", COMPRESSIONS)
def test_compression_saves_what_it_does_there(row, num_workers, standard_promotion):
    call = marked(row).split(" | ")[1].split("`")[1]
    if call.startswith("exchange="):
        call = f"dj.diloco(optimizer, period=1, {call})"
    tx = eval(call, {"dj": dj, "optax": optax, "optimizer": SGD, "lr": 0.1})
    params = jax.ShapeDtypeStruct((1024, 1024), jnp.float32)
    compressed, whole = (
        dj.communication_costs(x, params, axis_sizes={"workers": num_workers})
        for x in (tx, dj.all_reduce_sgd(SGD))
    )
    share = compressed.bytes_per_step / whole.bytes_per_step
    assert share == pytest.approx(COMPRESSIONS[row], rel=0.01)
