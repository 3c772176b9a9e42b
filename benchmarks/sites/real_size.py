"""Sites with a real model's size on slow links: seconds, CPU, memory, and requests.

`python -m benchmarks.sites.real_size` runs four sites with DistilGPT-2's shapes in
network namespaces. Two are behind a home router, and two behind a cloud's.
Each has 50 Mbit/s in both directions, and SeaweedFS, with TLS, is 60 ms away.
A step sleeps in place of an accelerator. The sites stream by each outer rule, and then
exchange with a period. `--beside CHECKOUT` adds "adaptive" from another version of the
library. Without `--num-steps`, the sites do not know when exchanges stop paying.

Memory is a site's peak beyond that before `Site`, including the parameters that `sync`
returns, which on an accelerator would not count. The stall includes the time that the
device, here the CPU, needs for what `sync` has given it.

Needs root, nftables, SeaweedFS, socat, and openssl.
"""

import collections
import itertools
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from benchmarks.support.real_size import SHAPES, memory, reset_peak_memory
from experiments.support import command
from experiments.support.tables import print_table

SITES = 4
KINDS = "adaptive", "flat", "period"
# The model moves only once in so many steps, to leave the cores to the exchanges.
MOVING_STEPS = 25
PARAMETERS = sum(int(np.prod(shape)) for shape in SHAPES)


def count_requests() -> dict[str, float]:
    """Returns a counter of the requests from now on, and of their bytes."""
    counts: dict[str, float] = collections.defaultdict(float)
    # Versions keep this module in different places.
    package = dj.sites.__name__
    names = [x for x in sys.modules if x.startswith(f"{package}.")]
    store_module: Any = next(sys.modules[x] for x in names if x.endswith("._store"))
    answer = store_module._answer

    def counting(request: Any, store: Any) -> Any:
        response = answer(request, store)
        kind = type(request).__name__
        counts["writes" if kind in ("Create", "List") else "reads"] += 1
        counts["down"] += len(response) if isinstance(response, bytes) else 0
        counts["up"] += len(request.content) if kind == "Create" else 0
        return response

    store_module._answer = counting
    return counts


def train(steps: range, options: dict[str, Any], step_seconds: float) -> dict[str, Any]:
    """Runs one site, and returns what it has measured in a range of steps."""

    def move(params, phase):
        return [x + 1e-3 * (x * phase - jnp.round(x * phase)) for x in params]

    # All sites begin with the same weights, as in fine-tuning.
    rng = np.random.default_rng(0)
    params = [jnp.array(rng.standard_normal(shape, "f")) for shape in SHAPES]
    step = jax.jit(move, donate_argnums=0)
    params = jax.block_until_ready(step(params, 0.0))
    cpu_before = time.process_time()
    params = jax.block_until_ready(step(params, 0.0))
    step_cpu = time.process_time() - cpu_before
    size, before = sum(x.nbytes for x in params), memory("VmRSS")
    reset_peak_memory()
    totals = count_requests()
    times = [time.monotonic()]

    def so_far() -> dict[str, float]:
        clocks = {"seconds": time.monotonic(), "cpu": time.process_time()}
        return {**totals, **clocks, "rounds": site.round, "steps": site.step}

    with dj.sites.Site(params, os.environ["RUN"], **options) as site:
        params, first = site.params, {}
        times.append(time.monotonic())
        while site.step < steps.stop:
            if not first and site.step >= steps.start:
                first = so_far()
            end = time.monotonic() + step_seconds
            if site.step % MOVING_STEPS == MOVING_STEPS // 2:
                params = jax.block_until_ready(step(params, 1e3 + site.seed % 1000))
                totals["moves"] += 1
            time.sleep(max(end - time.monotonic(), 0))
            start = time.monotonic()
            params = jax.block_until_ready(site.sync(params))
            totals["stall"] += time.monotonic() - start
        measured = {k: x - first.get(k, 0) for k, x in so_far().items()}
        times.append(time.monotonic())
        params = site.finish(params)
        times.append(time.monotonic())
    start, _, finish = np.diff(times)
    return measured | {
        "cpu": measured["cpu"] - measured["moves"] * step_cpu,
        "models": (memory("VmHWM") - before) / size,
        "start": start,
        "finish": finish,
        "sum": float(params[0].sum()),
    }


def column(results: list[dict[str, Any]], rounds_per_exchange: int) -> dict[str, str]:
    """Returns the lowest and the highest figures of the sites of one run."""

    def figures(x: dict[str, Any]) -> dict[str, tuple[float, str]]:
        exchanges, hours = x["rounds"] / rounds_per_exchange, x["seconds"] / 3600
        billions = exchanges * PARAMETERS / 1e9
        return {
            "steps per exchange of the model": (x["steps"] / exchanges, ".0f"),
            "share of the time outside of `sync`": (
                1 - x["stall"] / x["seconds"],
                ".1%",
            ),
            "CPU seconds per billion parameters": (x["cpu"] / billions, ".0f"),
            "stall in seconds per billion parameters": (x["stall"] / billions, ".1f"),
            "peak memory beyond the parameters, in models": (x["models"], ".2f"),
            "MB up per exchange": (x["up"] / exchanges / 1e6, ".0f"),
            "MB down per exchange": (x["down"] / exchanges / 1e6, ".0f"),
            "writes and listings per hour": (round(x["writes"] / hours, -2), ",.0f"),
            "other requests per hour": (round(x["reads"] / hours, -2), ",.0f"),
            "start, s": (x["start"], ".0f"),
            "`finish`, s": (x["finish"], ".0f"),
        }

    sites, cells = [*map(figures, results)], {}
    for name, (_, form) in sites[0].items():
        values = [site[name][0] for site in sites]
        cells[name] = f"{min(values):{form}} to {max(values):{form}}"
    return cells | {"different final models": str(len({x["sum"] for x in results}))}


def compare(options: Any) -> None:
    """Runs each kind of sites on one network, and prints the results."""
    # Not at the top: the sites may run with a version that lacks these.
    from benchmarks.sites.network import slow_links
    from decentral_jax.sites._arrays._fragments import default_numbers

    def results(kind: str, path: str) -> dict[str, str]:
        # Sites get a low priority, because the network and the store stand for other
        # machines. On one core, XLA's threads do not compete.
        cores = itertools.islice(itertools.cycle(os.sched_getaffinity(0)), SITES)
        words = sys.executable, "-P", "-m", __spec__.name, *sys.argv[1:]
        words += "--site", kind
        lines = [["nice", "-n", 19, "taskset", "-c", core, *words] for core in cores]
        variables = {"PYTHONPATH": path, "RUN": f"s3://runs/{next(runs)}"}
        found = [json.loads(output) for output in network.run(lines, variables)]
        fragments = default_numbers(SHAPES)["sizes"]["fragments"]
        return column(found, 1 if kind == "period" else fragments)

    root, runs, columns = str(Path(__file__).parents[2]), itertools.count(), {}
    with (
        slow_links(SITES, options.mbit, options.round_trip) as network,
        tempfile.TemporaryDirectory() as other,
    ):
        if options.beside:
            package = options.beside.resolve(strict=True) / "decentral_jax"
            Path(other, "decentral_jax").symlink_to(package.resolve(strict=True))
            columns[options.beside.name] = results(
                "adaptive", other + os.pathsep + root
            )
        columns |= {kind: results(kind, root) for kind in options.kinds}
    print_table(
        f"{SITES} sites with DistilGPT-2's shapes",
        ["per site", *columns],
        [
            [name, *(x[name] for x in columns.values())]
            for name in columns[options.kinds[0]]
        ],
    )
    plan = dj.sites.plan(
        [jax.ShapeDtypeStruct(shape, "float32") for shape in SHAPES],
        sites=SITES,
        bandwidth=options.mbit * 1e6 / 8,
        compute=options.step_seconds,
        latency=options.round_trip / 1000,
        num_steps=options.num_steps,
        outer="adaptive",
    )
    print(f"\nThe plan:\n{plan}")


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--rounds", type=int, default=2, help="periods that are measured")
    add("--period", type=int, default=100)
    add("--step-seconds", type=float, default=0.5)
    add("--mbit", type=float, default=50)
    add("--round-trip", type=float, default=60, help="milliseconds")
    add("--beside", type=Path, metavar="CHECKOUT", help="another version")
    add("--kinds", nargs="+", choices=KINDS, default=KINDS, help="of sites")
    add("--num-steps", type=int, help="of the run, of which only the start is measured")
    add("--site", choices=KINDS, help="be one of the sites")
    options = parser.parse_args()
    if options.site:
        # The first exchange compiles. In the middle of a period, none is under way.
        start = options.period + options.period // 2
        steps = range(start, start + options.rounds * options.period)
        has_period = options.site == "period"
        own = {"period": options.period} if has_period else {"outer": options.site}
        settings = {"num_steps": options.num_steps, **own}
        print(json.dumps(train(steps, settings, options.step_seconds)))
    else:
        compare(options)


if __name__ == "__main__":
    command.run(main)
