"""What real sites are worth, beside their simulation and one machine alone.

`python -m benchmarks.sites.worth` trains the task "language" of `python -m experiments
worth` on eight sites with default arguments, in network namespaces. SeaweedFS, with
TLS, is 60 ms away. Every step is padded to one fixed time, so that the cores do not set
the pace. The simulation gets the steps that a real round has taken.

With `--sites 4 --slow 3`, three sites take steps that are three times as long. With
`--outer flat`, the decay is divided by the sites; pass the `--rate` of one machine.

Needs root, nftables, SeaweedFS, socat, openssl, and dict-gcide.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.sites.network import slow_links
from experiments.quality import training, worth
from experiments.quality.data import Folders
from experiments.quality.links import flat_rule_of_sites
from experiments.quality.rates import best_rate
from experiments.quality.tasks import ALONE, Method, Task
from experiments.support import command
from experiments.support.tables import print_table
from experiments.training.resuming import Memory

TASK = worth.LONG_TASKS["language"]
SLOWDOWN = 3
FRAGMENTS = 2  # that sites choose for this model


def _first_model(tokens: np.ndarray) -> Any:
    return jax.jit(TASK.model.init)(jax.random.key(0), tokens[:1])["params"]


def train(options: argparse.Namespace) -> dict[str, Any]:
    """Runs one site, and returns what it has measured."""
    folder, number = options.folder, options.site
    with np.load(folder / f"{number}.npz") as file:
        inputs, labels, *test = file.values()
    optimizer = TASK.optimizer(optax.constant_schedule(1.0))
    if options.outer == "flat":
        optimizer = worth.less_decay(optimizer, options.sites)
    rate = training.schedule(options.rate, options.steps)

    @jax.jit
    def loss(params, inputs, labels):
        return training.loss_of(TASK.model.apply({"params": params}, inputs), labels)

    @jax.jit
    def take_step(params, state, batch, step):
        updates, state = optimizer.update(jax.grad(loss)(params, *batch), state, params)
        return optax.apply_updates(params, optax.tree.scale(rate(step), updates)), state

    params = _first_model(test[0])
    state = optimizer.init(params)
    jax.block_until_ready(take_step(params, state, (inputs[0], labels[0]), 0))
    (folder / f"{number}.ready").touch()
    while len([*folder.glob("*.ready")]) < options.sites:
        time.sleep(0.1)

    is_slow = number >= options.sites - options.slow
    seconds, taken = options.step_seconds * (SLOWDOWN if is_slow else 1), 0
    settings = {"num_steps": options.steps, "outer": options.outer}
    with dj.sites.Site(params, "s3://runs/worth", **settings) as site:
        params, start = site.params, time.monotonic()
        end, stalls = start, []
        while site.step < options.steps:
            batch = inputs[taken], labels[taken]
            params, state = take_step(params, state, batch, site.step)
            taken += 1
            # A step that the cores have delayed is made up for, but a wait is not.
            end = max(end + seconds, time.monotonic() - seconds)
            time.sleep(max(end - time.monotonic(), 0))
            before = time.monotonic()
            params = site.sync(params)
            stalls.append(time.monotonic() - before)
        elapsed = time.monotonic() - start
        params = site.finish(params)
    found = {"steps": taken, "rounds": site.round, "seconds": elapsed}
    found |= {"stall": sum(stalls), "longest stall": max(stalls)}
    return found | {"loss": float(loss(params, *test))}


def on_real_sites(options: argparse.Namespace, data: Any) -> list[dict[str, Any]]:
    """Returns the results of `train` at all sites."""
    inputs, labels = data.batches(0, options.steps)
    with (
        tempfile.TemporaryDirectory() as folder,
        slow_links(options.sites, options.mbit, options.round_trip) as network,
    ):
        for i in range(options.sites):
            np.savez(Path(folder, f"{i}.npz"), inputs[i], labels[i], *data.test)
        words = sys.executable, "-m", __spec__.name, *sys.argv[1:], "--folder", folder
        outputs = network.run([[*words, "--site", i] for i in range(options.sites)])
    return [json.loads(output) for output in outputs]


def beside_simulation(
    options: argparse.Namespace, task: Task, folders: Folders, real: dict[str, Any]
) -> list[list[str]]:
    """Returns rows with the loss and the worth of the real and of simulated sites."""
    delay = max(round(options.steps / real["rounds"]), 1)
    period, steps, sites = FRAGMENTS * delay, options.steps, options.sites
    if options.outer == "flat":
        exchange = flat_rule_of_sites(period, delay, sites, steps)
    else:
        exchange = dj.stream_changes(
            period=period, fragments=FRAGMENTS, delay=delay, num_steps=steps
        )
    method = Method("sites", lambda tx: optax.chain(tx, exchange))
    contender = worth.Contender(method, sites)
    if options.outer == "flat":
        method = worth.with_less_decay(method, sites)
        contender = worth.Contender(method, sites, rate="one")
    name = f"{sites} simulated sites, {options.outer}, period {period}, delay {delay}"
    contenders = {name: contender}
    memory = Memory(options.out / str(options.steps), resume=True)
    comparison = worth.Comparison(task, contenders)
    found = worth.measure("language", comparison, folders, 1, memory, lambda part: None)
    losses = {"real sites": real["loss"], name: found.losses[name][0]}
    return [
        [label, f"{loss:.3f}", f"{worth.worth(loss, found.scale[0]):.2f}"]
        for label, loss in losses.items()
    ]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--sites", type=int, choices=worth.COUNTS, default=8)
    add("--slow", type=int, default=0, help="number of sites with longer steps")
    add("--outer", choices=["adaptive", "flat"], default="adaptive")
    add("--steps", type=int, default=9600)
    add("--rate", type=float, default=0.01, help="the tuned one of the all-reduce")
    add("--step-seconds", type=float, default=0.1)
    add("--mbit", type=float, default=50)
    add("--round-trip", type=float, default=60, help="milliseconds")
    add("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    add("--out", type=Path, default=Path("results/real-worth"), help="keeps the scale")
    add("--site", type=int, help="be this site")
    add("--folder", type=Path, help="with the site's data")
    options = parser.parse_args()
    if options.site is not None:
        print(json.dumps(train(options)))
        return
    task = TASK._replace(steps=options.steps)
    folders = Folders(options.dictionary_dir, options.dictionary_dir)
    data = task.data(folders, task.workers)
    results = on_real_sites(options, data)
    first = results[0]
    notes = [
        f"Different final losses: {len({x['loss'] for x in results})}. Steps taken: "
        f"{', '.join(str(x['steps']) for x in results)}. A round took "
        f"{options.steps / first['rounds']:.1f} steps, and the run "
        f"{statistics.median(x['seconds'] for x in results):.0f} s. The first site "
        f"spent {first['stall']:.0f} s in sync, at most {first['longest stall']:.1f} s "
        "at a time."
    ]
    print(f"real sites: test loss {first['loss']:.3f}.", *notes, flush=True)
    if options.slow:
        alone = training.trainer(task, ALONE, data)
        rate = best_rate(lambda rate: alone(rate, 0)[0].loss, task.rate)
        rows = [
            ["real sites", f"{first['loss']:.3f}", ""],
            [f"one fast machine, rate {rate:g}", f"{alone(rate, 0)[0].loss:.3f}", "1"],
        ]
    else:
        rows = beside_simulation(options, task, folders, first)
    title = f"{options.sites} sites, of which {options.slow} are slow"
    print_table(title, ["run", "test loss", "worth"], rows)


if __name__ == "__main__":
    command.run(main)
