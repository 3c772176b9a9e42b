"""The arrays of a peer: dtypes, devices, donation, and memory."""

import functools
import resource
import threading
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax.peers._models import Packing
from decentral_jax.peers._rule import Rule
from tests.support.peers.together import new_addresses, together


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [None, dj.compression.identity()], ids=str)
def test_dtypes_and_shapes_stay(compressor):
    params = {"a": jnp.ones((2, 3), jnp.bfloat16), "b": jnp.ones([], jnp.float32)}
    both = together(
        lambda peer, i: peer.start(jax.tree.map(lambda x: x * i, params)).mixed(),
        topology=dj.topology.complete(2),
        params=params,
        compressor=compressor,
    )
    for found in both:
        for x, given in zip(*map(jax.tree.leaves, (found, params)), strict=True):
            assert (x.dtype, x.shape) == (given.dtype, given.shape)
            assert (x == 0.5).all()


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [None, dj.compression.sign()], ids=str)
def test_peers_with_several_devices(compressor):
    """Two peers split their models over two and four devices."""
    rng = np.random.default_rng(0)
    start = {"large": rng.normal(size=(8, 40_000)), "small": rng.normal(size=(4, 3))}
    start = jax.tree.map(np.float32, start)
    devices = np.array(jax.devices())
    meshes = Mesh(devices[:2], "fsdp"), Mesh(devices[2:6].reshape(2, 2), ("fsdp", "x"))

    def program(peer, i, split):
        def place(x, spec):
            return jax.device_put(x, NamedSharding(meshes[i], spec)) if split else x

        specs = {"large": P("fsdp"), "small": P(None)}
        params = jax.tree.map(place, jax.tree.map(lambda x: x * (i + 1), start), specs)
        shardings = jax.tree.map(lambda x: getattr(x, "sharding", None), params)
        for _ in range(3):
            params = peer.start(params).mixed()
            if split:
                assert jax.tree.map(lambda x: x.sharding, params) == shardings
        return jax.tree.map(np.asarray, params)

    options = {"topology": dj.topology.complete(2).lazy(0.5), "compressor": compressor}
    found, expected = (
        together(functools.partial(program, split=split), params=start, **options)
        for split in (True, False)
    )
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-6)


def test_a_large_array_is_never_whole_on_a_device():
    mesh = Mesh(np.array(jax.devices()), "fsdp")
    x = jax.ShapeDtypeStruct(
        (8, 40_000), jnp.float32, sharding=NamedSharding(mesh, P("fsdp"))
    )
    packing = Packing([x], Rule())
    weights = jax.ShapeDtypeStruct([2], jnp.float32)
    for program, arguments in (
        (packing.pack, [[x]]),
        (packing.mix, [[x], [x], [[x], [x]], weights, 0]),
    ):
        text = program.lower(*arguments).compile().as_text()
        assert "f32[1,40000]" in text
        assert "f32[8,40000]" not in text


@pytest.mark.slow
def test_donated_parameters_have_been_copied():
    """The caller's next step may reuse their memory while they are sent."""
    double = jax.jit(lambda x: 2 * x, donate_argnums=0)

    def program(peer, i):
        x = jnp.full(100_000, float(i))
        pending = peer.start({"x": x})
        jax.block_until_ready(double(x))
        return float(pending.mixed()["x"].mean())

    params = {"x": jnp.zeros(100_000)}
    found = together(program, topology=dj.topology.complete(2), params=params)
    assert found == [0.5, 0.5]


@pytest.mark.slow
def test_steps_leave_nothing_behind():
    """Neither memory nor threads grow with the number of steps."""

    def program(peer, i):
        params, used = peer.params, []
        while peer.step < 300:
            params = peer.start(params).mixed()
            if peer.step in (50, 290):
                megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**10
                used.append((megabytes, threading.active_count()))
        return used

    # If each step kept one of the 1 MB models, 240 MB would remain.
    params = {"x": np.zeros(250_000, np.float32)}
    found = together(program, topology=dj.topology.complete(2), params=params)
    (before, threads), (after, threads_after) = found[0]
    assert after < before + 50
    assert threads_after == threads


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 5000])
def test_updates_may_widen_the_model(size):
    """Neighbors receive it in the dtype of the initial parameters."""

    def program(peer, i):
        # A step from a checkpoint may be an integer of NumPy.
        x, peer.step = peer.params + i, np.int64(3)
        for _ in range(3):
            x = peer.start(x).mixed().astype(jnp.float32)
        assert x.dtype == jnp.float32
        assert [heard.steps for heard in peer.trace] == [{1 - i: k} for k in (3, 4, 5)]
        return np.asarray(x)

    zeros = jnp.zeros(size, jnp.bfloat16)
    found = together(program, topology=dj.topology.complete(2), params=zeros)
    np.testing.assert_array_equal(found, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"compressor": dj.compression.sign()}, {"outer": optax.sgd(1.0, 0.5)}],
    ids=["plain", "compressor", "outer"],
)
def test_a_model_stays_on_its_device(options):
    """Also one that is adopted, and the last one."""
    addresses, trained, ended = new_addresses(2), threading.Event(), threading.Event()

    def run(i):
        device = jax.devices()[1 + i]
        given = {"index": i, "addresses": addresses, "meet": 30.0 * i, **options}
        assert i == 0 or trained.wait(60)
        x = jax.device_put(np.ones(4, np.float32), device)
        with dj.peers.Peer(x, dj.topology.complete(2).lazy(0.5), **given) as peer:
            assert (peer.step > 0) == (i == 1)
            models = [peer.params]
            while not ended.is_set():
                models.append(peer.start(models[-1]).mixed())
                if len(models) > 3:
                    (ended if i else trained).set()
            models.append(peer.finish(models[-1]))
        assert {x for model in models for x in model.devices()} == {device}

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(run, range(2)))
