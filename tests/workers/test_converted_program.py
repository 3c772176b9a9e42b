"""A Flax program that is converted as the quickstart says does what it did before.

It has dropout, batch normalization, a layer that two modules share, and Muon. Run this
file with `-s` to see the largest differences.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from tests.support.pages import marked

pytestmark = pytest.mark.usefixtures("standard_promotion", "no_warnings")

BATCHES = np.random.default_rng(0).standard_normal((20, 64, 16), np.float32)
MUON = optax.contrib.muon(0.02)


def create(norm, dropout):
    """Returns an autoencoder, and a probe that shares its first layer."""
    rngs = nnx.Rngs(0)
    encoder = nnx.Linear(16, 32, use_bias=False, rngs=rngs)
    hidden = nnx.Linear(32, 32, rngs=rngs)
    model = nnx.Sequential(
        *(encoder, norm, jnp.tanh, nnx.Dropout(dropout, rngs=rngs)),
        *(hidden, jnp.tanh, hidden, nnx.Linear(32, 16, rngs=rngs)),
    )
    return model, nnx.Sequential(encoder, jnp.abs)


def batch_norm():
    return nnx.BatchNorm(32, momentum=0.9, rngs=nnx.Rngs(0))


def batch_norm_of_all_workers():
    names = {"dj": dj, "jax": jax, "jnp": jnp, "nnx": nnx}
    exec(marked("sync-batch-norm"), names)
    return names["SyncBatchNorm"](32)


def train_step(model, probe, optimizer, batch):
    loss_fn = lambda model: jnp.mean((model(batch) - batch) ** 2)  # noqa: E731
    loss, grads = nnx.value_and_grad(loss_fn)(model)
    optimizer.update(model, grads)
    return loss, probe(batch).mean()


def variables(model):
    state = nnx.to_flat_state(nnx.state(model, (nnx.Param, nnx.BatchStat)))
    return {path: np.asarray(x[...]) for path, x in state}


@functools.cache
def original():
    model, probe = create(batch_norm(), dropout=0.0)
    optimizer = nnx.Optimizer(model, MUON, wrt=nnx.Param)
    step = nnx.jit(train_step)
    logs = [step(model, probe, optimizer, batch) for batch in BATCHES]
    return np.array(logs), variables(model)


def converted(workers, norm, dropout=0.0, specs=None):
    model, probe = create(norm, dropout)
    optimizer = nnx.Optimizer(model, dj.all_reduce_sgd(MUON), wrt=nnx.Param)
    return workers.replicate((model, probe, optimizer), specs=specs)


def rows(x):
    return jax.P("fsdp") if x.ndim == 2 else jax.P()


def with_sharded_optimizer(workers, norm):
    tx = dj.sharded(dj.all_reduce_sgd(MUON), rows)
    model, probe = workers.replicate(create(norm, dropout=0.0), specs=rows)
    new_optimizer = workers.spmd(lambda model: nnx.Optimizer(model, tx, wrt=nnx.Param))
    return model, probe, new_optimizer(model)


FSDP = {"shape": 4, "inner": {"fsdp": 2}}
CONVERSIONS = {
    "one device each": ({"shape": 8}, converted),
    "folded": ({"shape": 8, "devices": jax.devices()[:2]}, converted),
    "fsdp": (FSDP, functools.partial(converted, specs=rows)),
    "fsdp in dj.sharded": (FSDP, with_sharded_optimizer),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CONVERSIONS)
def test_it_equals_its_original(name):
    layout, convert = CONVERSIONS[name]
    workers = dj.Workers(**layout)
    model, probe, optimizer = convert(workers, batch_norm_of_all_workers())
    step = workers.spmd(train_step, batch_argnames="batch")
    logs = [workers.gather(step(model, probe, optimizer, x)) for x in BATCHES]
    kernel = model.layers[0].kernel[...]
    assert kernel.addressable_shards[0].data.shape[1] == (8 if workers.inner else 16)

    found = variables(workers.model(optimizer, model))
    expected_logs, expected = original()
    assert found.keys() == expected.keys()
    of_logs = np.abs(np.mean(logs, -1) - expected_logs).max()
    of_variables = max(np.abs(found[path] - x).max() for path, x in expected.items())
    print(f"{name}: logs differ by {of_logs:.1e}, variables by {of_variables:.1e}")
    assert expected_logs[-1, 0] < 0.5 * expected_logs[0, 0]
    assert of_logs < 1e-5
    assert of_variables < 1e-5


@pytest.mark.slow
def test_each_example_of_each_step_has_its_own_mask():
    def step(model, probe, optimizer, batch):
        # A copy of the layer draws the mask that the step is about to use.
        mask = nnx.clone(model.layers[3])(jnp.ones((len(batch), 32))) > 0
        train_step(model, probe, optimizer, batch)
        return mask

    workers = dj.Workers(8)
    model, probe, optimizer = converted(workers, batch_norm(), dropout=0.5)
    step = workers.spmd(step, batch_argnames="batch")
    masks = [workers.gather(step(model, probe, optimizer, x)) for x in BATCHES[:3]]
    assert len(np.unique(np.reshape(masks, (-1, 32)), axis=0)) == 3 * 64
    assert not np.ptp(workers.gather(probe.layers[0].kernel[...]), axis=0).any()
