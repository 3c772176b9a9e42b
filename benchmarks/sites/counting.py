"""Does a run with a hung site, a kill, and a fork read all examples, and count truly?

Four sites with two batch sizes make one pass over a slow dataset of Grain. SeaweedFS,
with TLS, is 60 ms away. One site is killed and starts again. Halfway, all get SIGTERM,
and go on in a fork, where one of them hangs for good. The model is a noisy quadratic.

The status is compared with a count from the sites' logs and the records' steps, which
does not use the claims.

Needs root, nftables, SeaweedFS, socat, openssl, and Grain.
"""

import collections
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import grain
import numpy as np

import decentral_jax as dj
from benchmarks.network.hosts import wait_until
from benchmarks.network.namespaces import isolate
from benchmarks.sites.network import Network, slow_links
from decentral_jax.sites._protocol import _history
from decentral_jax.sites._protocol._requests import Together
from decentral_jax.sites._runtime._reader import Reader
from experiments.support import command

EXAMPLES = 48_000
BATCH_SIZES = 8, 8, 16, 16
STEP_SECONDS = 0.2
READ_SECONDS = 0.03  # of an example
HUNG_SITE, HUNG_STEP = 3, 100
FRAGMENTS = 2
FIRST, FORK = "s3://runs/first", "s3://runs/fork"
LONGEST_RUN = 1200.0  # seconds


def _slowly(example: int) -> int:
    time.sleep(READ_SECONDS)
    return example


def train(number: int, address: str, logs: Path) -> None:
    """Runs one site, logs each batch before its step, and prints its last status."""
    if address == FORK:
        dj.sites.fork(FIRST, FORK, continue_data=True)
    data: Any = grain.MapDataset.range(EXAMPLES)
    first = np.zeros((256, 64), "float32")
    with (
        dj.sites.Site(first, address, num_steps=1000, outer="adaptive") as site,
        (logs / site.name).open("w", 1) as log,
    ):
        params, rng = site.params, np.random.default_rng(site.seed)
        batches = site.batches(
            data.map(_slowly), BATCH_SIZES[number], epochs=1, threads=16
        )
        for taken, batch in enumerate(batches, 1):
            print(*batch, file=log)
            hangs = (address, number, taken) == (FORK, HUNG_SITE, HUNG_STEP)
            time.sleep(LONGEST_RUN if hangs else STEP_SECONDS)
            params = 0.99 * params + 0.01 * rng.random(first.shape, "float32")
            params = site.sync(params, weight=len(batch), metrics={"taken": taken})
        site.finish(params)
    counted = examples_in_model(FIRST, logs) | examples_in_model(FORK, logs)
    print(json.dumps([site.status["examples"], len(counted)]))


def examples_in_model(address: str, logs: Path) -> set[str]:
    """Returns the examples whose steps a run's records list for each fragment."""
    with contextlib.closing(Reader(address)) as reader:

        def read_all():
            rounds = yield from _history.count_rounds()
            return (yield Together([*map(_history.read_record, range(rounds))], 32))

        records = reader.run(read_all())
    batches = {log.name: log.read_text().splitlines() for log in logs.iterdir()}
    reached = [set() for _ in range(FRAGMENTS)]
    for number, record in enumerate(records):
        for change in record.changes.values():
            stop = int(change.metrics.get("taken", 0))
            for batch in batches[change.site][stop - change.steps : stop]:
                reached[number % FRAGMENTS].update(batch.split())
    return set.intersection(*reached)


def disturbed_run(network: Network, logs: Path) -> None:
    """Runs the sites, and prints the counts."""

    def reads() -> collections.Counter:
        texts = (log.read_text() for log in logs.iterdir())
        return collections.Counter(x for text in texts for x in text.split())

    def wait_for(share: float) -> None:
        def is_there() -> bool:
            time.sleep(1)
            return len(reads()) >= share * EXAMPLES

        wait_until(f"{share:.0%} are read", is_there, LONGEST_RUN)

    began = time.monotonic()
    with contextlib.ExitStack() as stack:

        def start(number: int, address: str) -> subprocess.Popen:
            words = sys.executable, "-m", __spec__.name, "--site"
            site = subprocess.Popen(
                [*network.machines[number], *words, str(number), address, logs],
                env=os.environ | network.variables,
                stdout=subprocess.PIPE,
            )
            stack.enter_context(site)
            stack.callback(site.kill)
            return site

        sites = [start(number, FIRST) for number in range(len(BATCH_SIZES))]
        wait_for(0.2)
        sites[0].kill()
        sites[0] = start(0, FIRST)
        wait_for(0.5)
        for site in sites:
            site.terminate()
        for site in sites:
            site.wait()
        sites = [start(number, FORK) for number in range(len(BATCH_SIZES))]
        del sites[HUNG_SITE]
        counts = [json.loads(x.communicate(timeout=LONGEST_RUN)[0]) for x in sites]
    repeated = sum(count > 1 for count in reads().values())
    print(
        f"After {time.monotonic() - began:.0f} s, {len(reads()):,} of {EXAMPLES:,} "
        f"examples are read, {repeated / EXAMPLES:.1%} more than once."
    )
    for status, counted in counts:
        print(f"A site's status has {status:,} examples, and the records {counted:,}.")


def main() -> None:
    """Runs the benchmark."""
    parser = command.parser(__doc__)
    parser.add_argument("--site", nargs=3, metavar=("NUMBER", "ADDRESS", "LOGS"))
    if site := parser.parse_args().site:
        number, address, logs = site
        train(int(number), address, Path(logs))
        return
    isolate()
    with (
        tempfile.TemporaryDirectory() as logs,
        slow_links(len(BATCH_SIZES), 50, 60) as network,
    ):
        disturbed_run(network, Path(logs))


if __name__ == "__main__":
    command.run(main)
