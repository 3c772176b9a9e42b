"""Orders of devices that suit a topology."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from benchmarks.tpu.placement import copies
from decentral_jax._workers._layout import chosen
from decentral_jax._workers._placement import Network, arrange
from tests.support.chips import Chip, chips


# Copies over the busiest link, by hand: in the given order, diagonal steps between the
# processes of a ring share links with other steps. In a torus of 4 x 4 chips, a row has
# the chips of one process, and rows communicate over two links.
@pytest.mark.parametrize(
    ("size", "topology", "given", "arranged"),
    [
        ((2, 4), dj.topology.ring(8), 2, 1),
        ((4, 4), dj.topology.ring(16), 2, 1),
        ((16, 16), dj.topology.ring(256), 2, 1),
        ((4, 4, 4), dj.topology.ring(64), 2, 1),
        ((4, 4), dj.topology.torus(4, 4), 4, 2),
        ((8, 8), dj.topology.torus(8, 8), 8, 4),
        # Not better, but asynchronous.
        ((4, 8), dj.topology.grid(4, 8), 3, 4),
        ((4, 4), dj.topology.one_peer_ring(16), 1, 1),
        ((4, 4), dj.topology.hypercube(4), 2, 2),
        ((4, 4), dj.topology.base_graph(16, 1), 1.5, 1.5),
    ],
    ids=lambda value: value.name if isinstance(value, dj.topology.Topology) else None,
)
def test_arranged_chips(size, topology, given, arranged):
    devices = chips(*size)
    order = arrange(devices, topology)
    assert sorted(map(devices.index, order)) == list(range(len(devices)))
    assert copies(devices, topology) == given
    assert copies(order, topology) == arranged
    if given == arranged and "ring" not in topology.name:
        assert order == devices
    # The workers of each process stay one block.
    processes = [process for process, _ in itertools.groupby(order, process_of)]
    assert len(processes) == len(set(processes)) == len(devices) // 4
    # XLA overlaps only messages along one axis, over a power of two of chips.
    matrices = getattr(topology, "topologies", [topology])
    for one in matrices:
        for receiver, sender in np.argwhere(one.matrix):
            a, b = order[sender].coords, order[receiver].coords
            distance = [abs(x - y) for x, y in zip(a, b, strict=True) if x != y]
            assert not distance or distance in ([1], [2], [4], [8])


def process_of(device):
    return device.process_index


def test_arranged_rows_in_one_process():
    """Without processes to respect, a torus of 8 x 8 has two copies on each link."""
    torus = dj.topology.torus(8, 8)
    assert copies(arrange(chips(8, 8, one_process=True), torus), torus) == 2


def test_arranged_slices():
    """Each slice stays one block, and so do the two devices of a chip."""
    devices = chips(4, 4, slices=2)
    order = arrange(devices, dj.topology.ring(32))
    assert [device.slice_index for device in order] == [0] * 16 + [1] * 16
    assert copies(order[:16], dj.topology.ring(16)) == 1
    # Devices that alternate between the slices are sorted.
    mixed = [
        device
        for pair in zip(devices[:16], devices[16:], strict=False)
        for device in pair
    ]
    assert arrange(mixed, dj.topology.ring(32)) == order
    devices = chips(2, 2, per_chip=2, device_kind="TPU7x")
    order = arrange(devices, dj.topology.ring(8))
    assert [device.coords[:2] for device in order[::2]] == [
        [0, 0],
        [1, 0],
        [1, 1],
        [0, 1],
    ]
    assert order[::2] == order[1::2]


@pytest.mark.parametrize(
    ("devices", "topology"),
    [
        (jax.devices(), dj.topology.ring(8)),  # no coordinates
        (chips(4, 4), dj.topology.complete(16)),  # an all-reduce
        (chips(4, 4)[:7], dj.topology.ring(7)),  # no grid
        (chips(2, 2)[:1], dj.topology.ring(8)),  # one device
    ],
)
def test_devices_that_keep_their_order(devices, topology):
    assert arrange(devices, topology) == devices


@pytest.fixture
def grid(monkeypatch):
    """Places the fake CPU devices on a grid of 2 x 4 chips."""
    devices = chips(2, 4, one_process=True)
    of = Network.of
    monkeypatch.setattr(Network, "of", lambda own: of([devices[d.id] for d in own]))


def test_workers_on_arranged_devices(grid):
    """Workers have other devices, but the same numbers, values, and neighbors."""
    ring = dj.topology.ring(8)
    workers, plain = dj.Workers(8, topology=ring), dj.Workers(8)
    x = np.arange(8.0)
    placed = workers.shard(x)
    used = [part.device.id for part in placed.addressable_shards]
    assert used == [3, 1, 0, 2, 4, 6, 7, 5]
    np.testing.assert_array_equal(workers.gather(placed), x)
    np.testing.assert_array_equal(workers.local, plain.local)
    mixed = workers.spmd(lambda x: dj.mix(x, ring))(placed)
    np.testing.assert_allclose(workers.gather(mixed), ring.matrix @ x, rtol=1e-6)


@pytest.mark.slow
def test_folded_workers_on_arranged_devices(grid):
    """The messages are those between devices: 16 workers on a ring of 8 devices."""
    ring = dj.topology.ring(16)
    workers = dj.Workers(16, topology=ring)
    x = workers.shard(jnp.arange(16.0))
    used = [part.device.id for part in x.addressable_shards]
    assert used == [3, 1, 0, 2, 4, 6, 7, 5]
    mixed = workers.spmd(lambda x: dj.mix(x, ring))(x)
    np.testing.assert_allclose(workers.gather(mixed), ring.matrix @ np.arange(16.0))


@pytest.mark.parametrize(
    ("hosts", "workers", "width", "used"),
    [
        ((8, 8), 8, 1, (4, 4)),
        ((4, 4, 4), 4, 1, (2, 1, 1)),
        ((4, 4), 2, 2, (2, 2)),
        ((4, 4), 1, 8, (4, 4)),  # one worker on both hosts
        ((4, 4), 8, 1, (4, 4)),
        ((4, 4), 16, 1, (4, 4)),
        ((2, 8), 6, 1, (2, 4)),
        ((4, 4), 1, 1, None),
        ((2, 2, 2, 2), 1, 4, None),
    ],
)
def test_every_process_has_workers(hosts, workers, width, used):
    devices = [Chip([], host) for host, count in enumerate(hosts) for _ in range(count)]
    inner = {"fsdp": width}
    if used is None:
        with pytest.raises(ValueError, match="each process must have a worker"):
            chosen(devices, workers, inner)
        return
    found = [device.process_index for device in chosen(devices[::-1], workers, inner)]
    assert found == sorted(found)
    assert tuple(map(found.count, range(len(hosts)))) == used


def test_topology_of_other_workers():
    with pytest.raises(ValueError, match="topology must have as many workers as shape"):
        dj.Workers(8, topology=dj.topology.ring(4))
    with pytest.raises(TypeError, match=r"topology must come from dj\.topology"):
        dj.Workers(8, topology=8)  # pyright: ignore[reportArgumentType]
