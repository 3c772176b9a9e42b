"""Bytes and requests per site and round, as the number of sites grows.

`python -m benchmarks.sites.many` runs real sites as threads, on a store in memory.
Their model is small, and divided into 64 parts like one of 82 million parameters, to
whose size the bytes of arrays are scaled. It counts the second and third round.
Questions whether something has appeared are left out: a site asks one per `poll` while
it trains, and up to three while it waits. Then it prints the plan for 70 billion
parameters.
"""

import collections
import concurrent.futures
from typing import Any
from unittest import mock

import jax
import numpy as np
from obstore.store import MemoryStore

import decentral_jax as dj
from benchmarks.sites.real_size import SHAPES
from benchmarks.support import command
from decentral_jax.sites import _files, _layout, _store
from decentral_jax.sites._requests import Create, Exists, Get

PIECE, ROUNDS = 4096, 3
SIZE = _layout.PARTS * PIECE


def traffic(sites: int) -> list[dict[str, int]]:
    """Returns what each site has written and read in the rounds after the first."""
    store, answer = MemoryStore(), _store._answer
    requests = collections.defaultdict(list)  # by the site's view of the store

    def counting(request: Any, view: Any) -> Any:
        found = answer(request, store)
        if _files.round_in(request[0].partition("/")[2]):
            requests[id(view)].append((request, found))
        return found

    def train(view: MemoryStore) -> None:
        options: Any = {"quorum": sites, "grace": 600.0, "overlap": False}
        with dj.sites.Site(np.zeros(SIZE, "f"), view, period=1, **options) as site:
            params, rng = site.params, np.random.default_rng(site.seed)
            for _ in range(ROUNDS):
                params = site.sync(params + rng.standard_normal(SIZE, "f"))

    views = [MemoryStore() for _ in range(sites)]
    with (
        mock.patch.object(_store, "_answer", counting),
        mock.patch.multiple(_layout, PIECE=PIECE, SMALLEST_PART=PIECE),
        concurrent.futures.ThreadPoolExecutor(sites) as pool,
    ):
        list(pool.map(train, views))
    return [count(x) for x in requests.values()]


def count(requests: list[tuple[Any, Any]]) -> dict[str, int]:
    """Returns the bytes and the numbers of one site's requests, with their answers."""
    totals = collections.Counter()
    for request, found in requests:
        has_arrays = request[0].startswith(("parts/", "merged/"))
        if isinstance(request, Create):
            totals["up" if has_arrays else "other"] += len(request.content)
            totals["writes"] += 1
        elif isinstance(request, Get) and found:
            totals["down" if has_arrays else "other"] += len(found)
            totals["reads"] += 1
        elif isinstance(request, Exists):
            totals["reads"] += 1
    return totals


def main() -> None:
    """Runs the benchmark and prints one row per number of sites."""
    parser = command.parser(__doc__)
    parser.add_argument("--sites", type=int, nargs="+", default=[4, 8, 16, 64])
    scale = sum(int(np.prod(shape)) for shape in SHAPES) / SIZE / 1e6
    units = {"up": scale, "down": scale, "other": 1e-6, "writes": 1, "reads": 1}
    numbers = parser.parse_args().sites
    print("per round, at the busiest site; up, down, and other files in MB")
    print(f"{'sites':>8}" + "".join(f"{name:>8}" for name in units))
    for sites in numbers:
        totals = traffic(sites)
        row = [
            max(x[k] for x in totals) * unit / (ROUNDS - 1) for k, unit in units.items()
        ]
        print(f"{sites:>8}" + "".join(f"{x:>8.1f}" for x in row), flush=True)
    print(
        "\n70 billion parameters, 100 sites at 1 Gbit/s, 200 steps of 10 s per round:"
    )
    params = 70 * [jax.ShapeDtypeStruct((10**9,), "bfloat16")]
    print(dj.sites.plan(params, sites=100, bandwidth=125e6, compute=10, period=200))


if __name__ == "__main__":
    command.run(main)
