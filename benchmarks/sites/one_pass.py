"""One pass over a text on machines that come and go: what is read, and the loss.

`python -m benchmarks.sites.one_pass` trains the task "language" of `python -m
experiments worth` on four sites in network namespaces. SeaweedFS, with TLS, is 60 ms
away. One site takes three times as long for a step, and one starts late. Two get
SIGTERM, two are killed, and all of these start again. The sites first use
`site.batches`, and then sample a quarter of the text each, as far as `num_steps` lets
them. Steps are padded to a fixed time.

Needs root, nftables, SeaweedFS, socat, openssl, and dict-gcide.
"""

import argparse
import collections
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.sites.network import Network, slow_links
from experiments.quality import training, worth
from experiments.quality.data import BATCH_TEXTS, Folders
from experiments.quality.rates import best_rate
from experiments.quality.tasks import ALONE
from experiments.support import command
from experiments.support.tables import print_table

TASK = worth.LONG_TASKS["language"]
SITES, SLOW, LATE = 4, 2, 3
SLOWDOWN = 3
# The share of the run after which a machine starts, or gets a signal.
EVENTS = (
    (0.15, LATE, None),
    (0.3, 0, signal.SIGTERM),
    (0.45, 1, signal.SIGKILL),
    (0.6, SLOW, signal.SIGTERM),
    (0.75, 0, signal.SIGKILL),
)
LONGEST_RUN = 1800.0  # seconds


def train(options: argparse.Namespace) -> None:
    """Runs one site, and logs each batch before its step."""
    with np.load(options.folder / "text.npz") as file:
        inputs, labels, *test = file.values()
    optimizer = TASK.optimizer(training.schedule(options.rate, options.steps))

    @jax.jit
    def loss(params, inputs, labels):
        return training.loss_of(TASK.model.apply({"params": params}, inputs), labels)

    @jax.jit
    def take_step(params, state, batch):
        updates, state = optimizer.update(jax.grad(loss)(params, *batch), state, params)
        return optax.apply_updates(params, updates), state

    def sampled(site: dj.sites.Site) -> Iterator[np.ndarray]:
        rng = np.random.default_rng(site.seed)
        while site.step < options.steps:
            yield rng.integers(len(inputs), size=BATCH_TEXTS)

    params = jax.jit(TASK.model.init)(jax.random.key(0), inputs[:1])["params"]
    seconds = options.step_seconds * (SLOWDOWN if options.site == SLOW else 1)
    with (
        dj.sites.Site(
            params,
            f"s3://runs/{options.way}",
            num_steps=options.steps,
            outer="adaptive",
        ) as site,
        (options.folder / options.way / f"{os.getpid()}.log").open("w", 1) as log,
    ):
        params = site.params
        state = optimizer.init(params)
        batches = sampled(site)
        if options.way == "batches":
            batches = site.batches(np.arange(len(inputs)), BATCH_TEXTS, epochs=1)
        for rows in batches:
            end = time.monotonic() + seconds
            print(site.step, *rows, file=log)
            batch = inputs[rows], labels[rows]
            params, state = take_step(params, site.align(state), batch)
            time.sleep(max(end - time.monotonic(), 0))
            params = site.sync(params)
        params = site.finish(params)
    print(json.dumps(float(loss(params, *test))))


def _logged(log: Path) -> list[list[int]]:
    """Returns the step and the examples of each whole line."""
    return [[*map(int, line.split())] for line in log.read_text().split("\n")[:-1]]


def disturbed_run(
    options: argparse.Namespace, network: Network, folder: Path, way: str
) -> list[Any]:
    """Runs the sites, and returns a row of the table."""
    (logs := folder / way).mkdir()
    words = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--way", way]
    words += ["--folder", str(folder), "--site"]
    variables = {"JAX_COMPILATION_CACHE_DIR": str(folder / "compiled")}
    start_time, killed = time.monotonic(), []
    with contextlib.ExitStack() as stack:

        def start(number: int) -> subprocess.Popen:
            site = subprocess.Popen(
                [*network.machines[number], *words, str(number)],
                env={**os.environ, **network.variables, **variables},
                stdout=subprocess.PIPE,
            )
            stack.enter_context(site)
            stack.callback(site.kill)
            return site

        def step() -> int:
            ends = (_logged(log)[-1:] for log in logs.iterdir())
            return max((line[0] for end in ends for line in end), default=0)

        sites = {number: start(number) for number in range(SITES) if number != LATE}
        for share, number, sent in EVENTS:
            while step() < share * options.steps:
                has_ended = any(site.poll() is not None for site in sites.values())
                if has_ended or time.monotonic() - start_time > LONGEST_RUN:
                    raise RuntimeError("a site has failed, or hangs")
                time.sleep(0.5)
            if sent:
                sites[number].send_signal(sent)
                sites[number].wait()
                killed += [str(sites[number].pid)] * (sent == signal.SIGKILL)
            sites[number] = start(number)
        outputs = [x.communicate(timeout=LONGEST_RUN)[0] for x in sites.values()]
    seconds = time.monotonic() - start_time

    reads, of_others = collections.Counter(), collections.Counter()
    for log in logs.iterdir():
        examples = [x for _, *rows in _logged(log) for x in rows]
        reads.update(examples)
        of_others.update([] if log.stem in killed else examples)
    count = SITES * options.steps * BATCH_TEXTS
    return [
        f"4 sites, {way}",
        f"{seconds:.0f}",
        f"{len(reads) / count:.2%}",
        f"{1 - len(reads) / reads.total():.2%}",
        of_others.total() - len(of_others),
        ", ".join(f"{x:.3f}" for x in set(map(json.loads, outputs))),
    ]


def alone(options: argparse.Namespace, data: Any, share: float) -> list[Any]:
    """Returns a row for one machine, with a tuned rate, on a share of the text."""
    steps = round(share * SITES * options.steps)
    whole = data.batches(0, options.steps)
    one = tuple(x[:SITES].reshape(1, -1, *x.shape[2:]) for x in whole)
    data = data._replace(batches=lambda seed, steps: one)
    run = training.trainer(TASK._replace(steps=steps), ALONE, data)
    losses: dict[float, float] = {}

    def loss(rate: float) -> float:
        if rate not in losses:
            losses[rate] = run(rate, 0)[0].loss
        return losses[rate]

    rate = best_rate(loss, options.rate / 2)
    seconds = f"{steps * options.step_seconds:.0f} (counted)"
    return [
        f"one, rate {rate:g}",
        seconds,
        f"{share:.2%}",
        "0%",
        0,
        f"{loss(rate):.3f}",
    ]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--steps", type=int, default=1800, help="a quarter of the text's batches")
    add("--rate", type=float, default=0.01, help="the tuned one of the all-reduce")
    add("--step-seconds", type=float, default=0.1)
    add("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    add("--site", type=int, help="be this site")
    add("--way", choices=["batches", "sampling"], help="of that site")
    add("--folder", type=Path, help="with its text")
    options = parser.parse_args()
    if options.site is not None:
        train(options)
        return
    data = TASK.data(Folders(options.dictionary_dir, options.dictionary_dir), SITES)
    text = [x.reshape(-1, x.shape[-1]) for x in data.batches(0, options.steps)]

    def rows() -> Iterator[list[Any]]:
        with (
            tempfile.TemporaryDirectory() as name,
            slow_links(SITES, 50, 60) as network,
        ):
            np.savez(Path(name, "text.npz"), *text, *data.test)
            for way in "batches", "sampling":
                yield disturbed_run(options, network, Path(name), way)
        yield from (alone(options, data, share) for share in (0.4, 1.0))

    print_table(
        f"One pass over {len(text[0]):,} examples",
        [
            "machines",
            "seconds",
            "examples read",
            "repeats among the reads",
            "repeats without the killed sites",
            "test loss",
        ],
        rows(),
    )


if __name__ == "__main__":
    command.run(main)
