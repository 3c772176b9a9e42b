"""Seconds until a site has joined a run, beside those of another version.

Four sites have left 200 rounds of a model with 108,000 parameters, and no snapshot.
SeaweedFS, with TLS, is 60 ms away on 50 Mbit/s. Compiling does not count.

Needs root, nftables, SeaweedFS, socat, openssl, and another checkout, as from
`git worktree add ../before 38ec3be`.
"""

import concurrent.futures
import logging
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

import decentral_jax as dj
from benchmarks.network.namespaces import isolate
from benchmarks.sites.network import slow_links
from benchmarks.support import versions
from decentral_jax.sites._protocol import _streaming_member
from decentral_jax.sites._runtime._store import open_store
from experiments.support import command

SITES = 4
ROUNDS = 200
PAIRS = 3
MODEL = np.zeros((1684, 64), "float32")
ADDRESS = "s3://runs/joining"


def make_run(folder: Path) -> None:
    """Trains in a folder, and copies that to the bucket."""

    def train(seed: int) -> None:
        rng = np.random.default_rng(seed)
        options = {"quorum": SITES, "overlap": False, "poll": 0.05, "outer": "adaptive"}
        with dj.sites.Site(MODEL, folder, **options) as site:
            params = site.params
            while site.round < ROUNDS:
                params = site.sync(params + rng.standard_normal(MODEL.shape, "float32"))

    def copy(file: Path) -> None:
        bucket.put(str(file.relative_to(folder)), file.read_bytes())

    bucket = open_store(ADDRESS, create=True)
    with concurrent.futures.ThreadPoolExecutor(32) as threads:
        with mock.patch.object(_streaming_member, "SNAPSHOT_PERIODS", ROUNDS):
            list(threads.map(train, range(SITES)))
        list(threads.map(copy, filter(Path.is_file, folder.rglob("*"))))


def seconds_to_join(library: Any, address: Path | str) -> float:
    """Returns how long the constructor of a site takes."""
    start = time.monotonic()
    with library.sites.Site(MODEL, address) as site:
        assert site.round == ROUNDS
        return time.monotonic() - start


def main() -> None:
    """Prints the medians of pairs."""
    parser = command.parser(__doc__)
    parser.add_argument("--beside", type=Path, required=True, metavar="CHECKOUT")
    parser.add_argument("--site", action="store_true", help="be the site")
    options = parser.parse_args()
    if not options.site:
        isolate()
        with slow_links(1, 50, 60) as network:
            words = sys.executable, "-m", __spec__.name, *sys.argv[1:], "--site"
            print(network.run([words])[0].decode(), end="")
        return
    logging.disable(logging.WARNING)  # of the steps that the first sites leave behind
    other = versions.imported(options.beside, "sites")
    with tempfile.TemporaryDirectory() as folder:
        make_run(Path(folder))
        seconds_to_join(other, folder)  # compiles
    pairs = [[seconds_to_join(x, ADDRESS) for x in (dj, other)] for _ in range(PAIRS)]
    ours, theirs = np.transpose(pairs)
    print(
        f"this version {np.median(ours):.1f} s, the other {np.median(theirs):.1f} s, "
        f"ratio {np.median(ours / theirs):.2f}"
    )


if __name__ == "__main__":
    command.run(main)
