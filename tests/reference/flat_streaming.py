"""The flat rule in fragments, with lists of indices for tiles, and an SVD for each."""

import math

import numpy as np

from .compression import cast_bfloat16
from .flat import flat, gain, outer_step, turn_and_growth
from .streaming import two_bits

REACH = 4.5


def matrices_of(leaf):
    leaf = np.atleast_2d(leaf.squeeze())
    first = np.argsort(leaf.shape, kind="stable")[-2:].min()
    if leaf.ndim == 3 and max(leaf.shape) / len(leaf) >= 16:
        first = 1
    matrices = [
        leaf[k].reshape(leaf.shape[first], -1) for k in np.ndindex(leaf.shape[:first])
    ]
    return [x.T if x.shape[1] < min(32, len(x)) else x for x in matrices]


def tiles_of(shapes):
    """Indices in the vector that joins all leaves, with -1 for padding."""
    matrices, start = [], 0
    for shape in filter(math.prod, shapes):
        matrices += matrices_of(start + np.arange(math.prod(shape)).reshape(shape))
        start += math.prod(shape)
    widths = np.arange(1, 257)
    rows = sum(len(x) * np.ceil(x.shape[1] / widths) for x in matrices)
    width = int(widths[np.argmin(2 * np.ceil(rows * widths / 8) + 6 * rows)])
    tallest = min(128, width + -width % 8)
    heights = [tallest >> k for k in range(8) if tallest % 2**k == 0] + [1]
    tiles = []
    for x in matrices:
        height = max(h for h in heights if math.ceil(len(x) / h) * h <= 1.25 * len(x))
        x = np.pad(
            x, [(0, -len(x) % height), (0, -x.shape[1] % width)], constant_values=-1
        )
        for band in np.vsplit(x, len(x) // height):
            tiles += np.hsplit(band, x.shape[1] // width)
    return sorted(tiles, key=len, reverse=True)


def fragments_of(shapes, count, n):
    """Tiles with the merging worker of each row, and whether that worker flattens."""
    tiles = tiles_of(shapes)
    height = len(tiles[0])
    panels = math.ceil(sum(map(len, tiles)) / height / count)
    is_early = -panels % n <= panels / 16
    share = (
        height * math.ceil(panels / n) if is_early else math.ceil(height * panels / n)
    )
    fragments, done = [[] for _ in range(count)], 0
    for tile in tiles:
        number, start = divmod(done, panels * height)
        fragments[number].append((tile, (start + np.arange(len(tile))) // share))
        done += len(tile)
    return fragments, is_early


def rounded(tile):
    return np.array([two_bits(row, len(row)) for row in tile])


def merged(z, models, shares, mergers, is_early):
    """A tile's turn, and the growth and the agreement of each row."""
    rows = [[*map(turn_and_growth, z, x)] for x in models]
    turns = np.array([rounded([turn for turn, _ in own]) for own in rows])
    growths = cast_bfloat16(np.array([[growth for _, growth in own] for own in rows]))
    mean = np.tensordot(shares, turns, 1)
    rho = np.ones(len(z))
    for merger in set(mergers):
        own = mergers == merger
        if spread := shares @ np.sum(turns[:, own] ** 2, (1, 2)):
            rho[own] = np.clip(np.sum(mean[own] ** 2) / spread, shares @ shares, 1)

    def flattened(mean, has_turned, rho):
        g = np.array([gain(x, REACH) for x in rho])[:, None]
        return (mean + (g - 1) * flat(mean) * has_turned) / g

    if is_early:
        q = rounded(flattened(mean, turns.any(0), rho))
    else:
        q = flattened(rounded(mean), rounded(mean) != 0, cast_bfloat16(rho))
    return q, cast_bfloat16(shares @ growths), cast_bfloat16(rho)


def with_local_steps(
    start, n, steps, descent, shapes, period, count, num_steps=None, weights=None
):
    """Subtracts `descent(t, x)` in each step. Returns the models and the agreements."""
    shares = np.ones(n) if weights is None or not any(weights) else np.array(weights)
    counted, shares = shares > 0, shares[shares > 0] / np.sum(shares)
    fragments, is_early = fragments_of(shapes, count, n)
    z = np.append(start, 0)  # the last entry is the padding
    m, x = np.zeros_like(z), np.tile(z, (n, 1))
    models, agreements, agreement = [], [], 0.0
    for t in range(steps):
        step = np.pad(descent(t, x[:, :-1]), [(0, 0), (0, 1)])
        sent, x = x[counted], x - step
        number, wait = divmod(t, period // count)
        rhos = []
        for tile, mergers in fragments[(number - 1) % count] if t and not wait else ():
            q, growth, rho = merged(z[tile], sent[:, tile], shares, mergers, is_early)
            for k in range(len(tile)):
                row = tile[[k]]
                z[row], m[row] = outer_step(
                    z[row],
                    m[row],
                    q[[k]],
                    growth[[k]],
                    rho[k],
                    period,
                    (num_steps or math.inf) - t,
                    REACH,
                )
            x[:, tile] = z[tile] - (1 + 1 / n) / 2 * step[:, tile]
            rhos += [*rho[q.any(1)]]
        if rhos:
            agreement += (np.mean(rhos) - agreement) / count
        models.append(x[:, :-1])
        agreements.append(agreement)
    return np.array(models), np.array(agreements)
