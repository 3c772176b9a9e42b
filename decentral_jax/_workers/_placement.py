"""The network between accelerator chips, and orders of devices that suit it.

The chips of a TPU slice form a grid, and each chip has a link to each neighbor. A
message between other chips passes through the chips in between and shares their links
with other messages. Chips of different slices communicate through their hosts' network
interfaces.

`arrange` orders devices for the messages of a topology. It compares the given order
with nested cycles: one cycle through equal regions of the grid, and one through the
chips of each region. If the region is the whole grid, neighbors on a ring are
neighboring chips. With smaller regions, rows of a torus are in one region each, and
neighboring rows are in neighboring regions.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from decentral_jax._collectives.plans import cached_plan
from decentral_jax._processes._agreement import agree
from decentral_jax._workers._layout import chosen, grouped
from decentral_jax.topology import AnyTopology, Topology

# Coordinates of a chip, or of a region, in its grid.
Place = tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Network:
    """The chips of a list of devices, in the order of the devices."""

    chips: Sequence[tuple[int, Place]]  # slice and coordinates of each device's chip
    hosts: Sequence[int]  # the process of each device
    rings: tuple[int, ...]  # length of each axis if its ends are linked, otherwise 0

    @classmethod
    def of(cls, devices: Sequence[Any]) -> "Network | None":
        """Returns the network of devices, or None if they do not report their position.

        Only the coordinates of TPUs, and of their descriptions from
        `jax.experimental.topologies`, are places in a grid. Those of GPUs are not.
        """
        if any(x.platform != "tpu" or not hasattr(x, "coords") for x in devices):
            return None
        slices = np.array([getattr(d, "slice_index", None) or 0 for d in devices])
        places = np.array([device.coords for device in devices])
        for number in set(slices.tolist()):
            # Start at 0, even if other jobs have the first chips of a pod.
            places[slices == number] -= places[slices == number].min(0)
        sizes = (places.max(0) + 1).tolist()
        # Two-dimensional pods have 16 x 16 chips, and only an axis of full length is a
        # ring. Three-dimensional pods consist of cubes of 4 x 4 x 4 chips; the axes are
        # rings if a slice consists of whole cubes.
        flat = "lite" in devices[0].device_kind
        whole = all(size % 4 == 0 for size in sizes)
        is_ring = [size == 16 if flat else whole for size in sizes]
        rings = tuple(s * ring for s, ring in zip(sizes, is_ring, strict=True))
        chips = zip(slices.tolist(), map(tuple, places.tolist()), strict=True)
        return cls(list(chips), [device.process_index for device in devices], rings)


def device_groups(
    sizes: Mapping[str, int],
    inner: Mapping[str, int],
    devices: Sequence[Any] | None,
    topology: AnyTopology | None,
) -> np.ndarray:
    """Returns the devices of workers, one row per group that runs the same workers.

    The arguments are the sizes of the worker axes, and those of `Workers`.
    """
    workers = math.prod(sizes.values())
    if devices is None:
        # Compare the workers of all processes now: a difference would later show as a
        # hang.
        own = [sizes, inner] if inner else sizes
        agree("workers", own if topology is None else [own, repr(topology)])
        devices = chosen(jax.devices(), workers, inner)
    groups = grouped(list(devices), workers, inner)
    if topology is None:
        return groups
    # The first device of each group stands for all of them.
    place = {id(group[0]): i for i, group in enumerate(groups)}
    order = arrange(list(groups[:, 0]), topology)
    return groups[[place[id(device)] for device in order]]


def arrange(devices: Sequence[Any], topology: AnyTopology) -> list[Any]:
    """Orders devices so that the messages of a topology pass few links.

    Prefers orders in which each message follows one axis of the grid, over a distance
    that is a power of two. On TPU v5e, from 32 chips on, XLA does not overlap other
    messages with computation. The devices of each process stay next to each other. The
    order stays if no other one is better, or if the devices have no coordinates, as on
    CPU and GPU.
    """
    network = Network.of(devices)
    if network is None:
        return list(devices)
    static = [topology] if isinstance(topology, Topology) else topology
    pairs = [
        pair
        for one in static
        if not one.averages_exactly  # An all-reduce, in every order.
        for message in cached_plan(one.matrix, len(devices)).rounds
        for pair in message.pairs
    ]
    if not pairs:
        return list(devices)
    slices = np.array([number for number, _ in network.chips])
    places = np.array([place for _, place in network.chips])
    rings = np.array(network.rings)

    def cost(order: list[int]) -> tuple[int, bool, int]:
        senders, receivers = np.array(order)[np.array(pairs)].T
        within = slices[senders] == slices[receivers]
        distances = np.abs(places[senders] - places[receivers])[within]
        # The largest distance equals the sum if a message follows one axis.
        total = distances.sum(1)
        is_direct = (distances.max(1) == total) & (total & (total - 1) == 0)
        links = np.where(rings, np.minimum(distances, rings - distances), distances)
        return int((~within).sum()), not is_direct.all(), int(links.sum())

    given = list(range(len(devices)))
    return [devices[i] for i in min([given, *_nested_cycles(network)], key=cost)]


def _nested_cycles(network: Network) -> Iterator[list[int]]:
    """Yields orders of the devices in which the devices of a process are contiguous."""
    # The devices of each chip, for each slice.
    slices: dict[int, dict[Place, list[int]]] = {}
    for device, (number, place) in enumerate(network.chips):
        slices.setdefault(number, {}).setdefault(place, []).append(device)
    size: Place = tuple((np.max([p for _, p in network.chips], axis=0) + 1).tolist())
    if any(len(chips) < math.prod(size) for chips in slices.values()):
        return  # The devices are not all devices of grids of one size.
    divisors = [[d for d in range(1, length + 1) if length % d == 0] for length in size]
    for region in itertools.product(*divisors):
        regions = _cycle(tuple(np.floor_divide(size, region).tolist()))
        chips = _cycle(region)
        if not regions or not chips:
            continue
        # shape=[regions, chips per region, axes]
        places: np.ndarray = np.array(regions)[:, None] * region + chips
        order = [
            device
            for devices in slices.values()
            for place in places.reshape(-1, len(size)).tolist()
            for device in devices[tuple(place)]
        ]
        runs = itertools.groupby(order, key=network.hosts.__getitem__)
        if len(list(runs)) == len(set(network.hosts)):
            yield order


def _cycle(size: Place) -> list[Place]:
    """Returns a closed path through a grid that visits squares of 2 x 2 chips in turn.

    The chips of a process are such a square. Returns an empty list if there is no such
    path, and `_plain_cycle` if the grid has no squares.
    """
    even = [axis for axis, length in enumerate(size) if length % 2 == 0]
    if len(even) < 2:
        return _plain_cycle(size)
    x, y = even[:2]
    halved = tuple(s // 2 if axis in (x, y) else s for axis, s in enumerate(size))
    squares = []
    for place in _plain_cycle(halved):
        square = np.tile(place, (4, 1))
        square[:, [x, y]] = 2 * square[:, [x, y]] + [(0, 0), (0, 1), (1, 1), (1, 0)]
        squares.append(list(map(tuple, square.tolist())))
    # The path leaves each square at a chip with an odd sum of coordinates, and enters
    # the next one at a neighbor, whose sum is even.
    doors = []
    for square, following in zip(squares, squares[1:] + squares[:1], strict=True):
        steps = itertools.product(square, following)
        doors += [s for s in steps if sum(s[0]) % 2 and math.dist(*s) == 1][:1]
    if len(doors) < len(squares):
        return []
    path = []
    for square, (_, entry), (end, _) in zip(
        squares, doors[-1:] + doors[:-1], doors, strict=True
    ):
        # Entry and end are neighbors: go around the square in the other direction.
        first = square.index(entry)
        turn = first - square.index(end)
        path += [square[(first + k * turn) % 4] for k in range(4)]
    return path


def _plain_cycle(size: Place) -> list[Place]:
    """Returns a closed path through all places of a grid, in steps of length 1.

    On a line, some steps have length 2. Returns an empty list if there is no such path,
    because the number of places is odd.
    """
    # Combine all other axes to one, so that the grid has two axes.
    axis = max(range(len(size)), key=lambda axis: (size[axis] % 2 == 0, size[axis]))
    length, others = size[axis], _snake(size[:axis] + size[axis + 1 :])
    if len(others) == 1:
        line = [*range(0, length, 2), *reversed(range(1, length, 2))]
        path = [(i, others[0]) for i in line]
    elif length % 2:
        return []
    else:
        # Through the first column, and back and forth through the other ones.
        path = [(i, others[0]) for i in range(length)]
        path += [
            (i, place)
            for i in reversed(range(length))
            for place in (others[1:] if i % 2 else others[:0:-1])
        ]
    return [(*place[:axis], i, *place[axis:]) for i, place in path]


def _snake(size: Place) -> list[Place]:
    """Returns a path through all places of a grid, in steps of length 1."""
    if not size:
        return [()]
    rest = _snake(size[1:])
    return [(i, *p) for i in range(size[0]) for p in (rest[::-1] if i % 2 else rest)]
