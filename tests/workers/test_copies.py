"""`Workers.replicate`: how copies are placed, and what they must not hold."""

import contextlib
import functools
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from tests.support.layers import linear_layer
from tests.support.layouts import named, nested_vmap
from tests.support.registry import ALGORITHMS, CENTRAL

# Algorithms whose states keep a sum over the workers, each in its own way
WITH_SUMS = "d2", "dsgt", "beer", "ef21", "scaffold", "mtgc", "send_less_different_data"


@pytest.mark.slow
def test_states_that_belong_together_are_refused():
    """As in `save(unreplicate(state))` and `replicate(restored)`."""
    workers = dj.Workers(4)
    tx, params = dj.dsgt(0.1, dj.topology.ring(4)), jnp.ones(3)
    state = workers.replicate(tx.init(params))
    step = workers.spmd(lambda s, p: tx.update(p, s, p)[1])
    state = step(state, workers.replicate(params))
    with pytest.raises(ValueError, match=r"TrackGradientsState.*dj.checkpoints.Check"):
        workers.replicate(jax.tree.map(lambda x: x[0], state))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*CENTRAL, *WITH_SUMS])
def test_training_from_copies_ends_elsewhere_only_if_refused(name):
    algorithm = ALGORITHMS[name]
    tx, sizes = algorithm.make(0.02), tuple(named(algorithm.shape).values())
    targets = np.random.default_rng(0).normal(size=(*sizes, 32)).astype("f4")
    # Copies mislead the default DeTAG only until its first refresh, in step 128.
    steps = 60 if name == "detag_default" else 800

    def train(carry, target):
        def step(carry, _):
            params, state = carry
            updates, state = tx.update(params - target, state, params)
            return (optax.apply_updates(params, updates), state), None

        return lax.scan(step, carry, length=steps)[0]

    run = jax.jit(nested_vmap(train, algorithm.shape))
    start = jnp.zeros((*sizes, 32))
    begun = run((start, nested_vmap(tx.init, algorithm.shape)(start)), targets)
    one = jax.tree.map(lambda x: x[(0,) * len(sizes)], begun)
    copies = jax.tree.map(lambda x: jnp.broadcast_to(x, sizes + x.shape), one)
    mean, moved = (
        np.mean(run(x, targets)[0], tuple(range(len(sizes)))) for x in (begun, copies)
    )
    refusal = pytest.raises(ValueError, match="belong together")
    with refusal if np.mean((mean - moved) ** 2) > 0.1 else contextlib.nullcontext():
        dj.Workers(algorithm.shape).replicate(one)


def test_arrays_stay_split():
    """As those of a model whose layers name the axes of the caller's mesh."""
    mesh = Mesh(np.array(jax.devices()).reshape(4, 2), ("batch", "model"))
    workers = dj.Workers(mesh, axis_name="batch")
    split = functools.partial(NamedSharding, mesh)
    tree = {
        "columns": jax.device_put(np.ones((8, 16)), split(P(None, "model"))),
        "whole": np.ones(3),
    }
    found = workers.replicate(tree)
    expected = {"columns": P("batch", None, "model")}
    expected["whole"] = P("batch")
    assert {k: x.sharding.spec for k, x in found.items()} == expected
    again = workers.shard(found)
    assert {k: x.sharding.spec for k, x in again.items()} == expected
    whole = workers.replicate(tree, specs=P())
    assert whole["columns"].sharding.spec == P("batch")


def split_over(sizes, *spec):
    mesh = Mesh(np.reshape(jax.devices(), [*sizes.values()]), tuple(sizes))
    return jax.device_put(np.ones((8, 8, 8), "f4"), NamedSharding(mesh, P(*spec)))


@pytest.mark.parametrize(
    ("sizes", "spec", "inner", "after"),
    [
        ({"data": 8}, ["data"], None, 2048),
        ({"data": 8}, ["data"], {"fsdp": 4}, 2048),
        ({"fsdp": 8}, ["fsdp"], {"fsdp": 4}, 2048),
        ({"data": 2, "fsdp": 4}, ["data", "fsdp"], {"fsdp": 4}, 512),
    ],
)
def test_a_split_that_would_be_lost_is_refused(sizes, spec, inner, after):
    workers, x = dj.Workers(2, inner=inner), split_over(sizes, *spec)
    words = rf"\['kernel'\] .* hold {after} bytes of it instead of 256: pass specs"
    with pytest.raises(ValueError, match=words):
        workers.replicate({"bias": jnp.ones(8), "kernel": x})


def test_shard_refuses_to_lose_a_split_that_inner_axes_could_keep():
    dj.Workers(8).shard(split_over({"data": 8}, None, "data"))
    workers = dj.Workers(8, inner={"fsdp": 4})
    workers.shard(split_over({"data": 8}, "data"))
    with pytest.raises(ValueError, match="256 bytes of it instead of 32: pass specs"):
        workers.shard(split_over({"data": 8}, None, "data"))


def test_a_split_that_is_kept_or_chosen_is_accepted():
    workers, x = dj.Workers(2, inner={"fsdp": 4}), split_over({"data": 8}, "data")
    copies = (
        workers.replicate(split_over({"data": 2, "fsdp": 4}, "fsdp")),
        workers.replicate(x, specs=P("fsdp")),
        workers.replicate(x, specs=P()),
        dj.Workers(2).replicate(x, specs=P()),
    )
    sizes = [x.addressable_shards[0].data.nbytes for x in copies]
    assert sizes == [512, 512, 2048, 2048]


def test_specs_may_have_the_form_of_a_module():
    """Modules can be called, but a function of arrays is something else."""
    workers = dj.Workers(4, inner={"fsdp": 2})
    model = linear_layer(8, 16)
    rows = jax.tree.map(lambda x: P("fsdp") if x.ndim == 2 else P(), model)
    for specs in (rows, lambda x: P("fsdp") if x.ndim == 2 else P()):
        found = workers.replicate(model, specs=specs)
        assert found.kernel[...].sharding.spec == P("workers", "fsdp")
        assert found.bias[...].sharding.spec == P("workers")


MEMORY = """
import resource
import jax, numpy as np
import decentral_jax as dj

def highest():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3

workers, model = dj.Workers(8), np.ones(25_000_000, np.float32)
workers.replicate(np.ones(3, np.float32))
before = highest()
state = workers.replicate(model).block_until_ready()
print(highest() - before)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other units")
def test_copies_take_the_memory_of_the_state():
    """And that of one more copy, but not that of two states."""
    done = subprocess.run(
        [sys.executable, "-c", MEMORY], capture_output=True, text=True, check=True
    )
    assert float(done.stdout) < 1000  # of 800
