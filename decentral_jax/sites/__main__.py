"""Shows or draws the rounds of a run of sites, or exports its model.

`python -m decentral_jax.sites s3://bucket/run` prints who has contributed to each
round, with their steps, bytes, and metrics, and who was late or left out. It writes
nothing to the store.
"""

import argparse
import contextlib
import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import safetensors.numpy

from decentral_jax._core.wording import printable
from decentral_jax.sites import _figure
from decentral_jax.sites import _files as files
from decentral_jax.sites._arrays._fragments import Sizes, divide
from decentral_jax.sites._arrays._layout import Layout
from decentral_jax.sites._arrays._model import CommonModel
from decentral_jax.sites._arrays._streamed_model import StreamedModel
from decentral_jax.sites._protocol._log import Follower
from decentral_jax.sites._protocol._manifest import parse_manifest
from decentral_jax.sites._protocol._pace import Report
from decentral_jax.sites._protocol._requests import Get, List, Sleep, Steps, Together
from decentral_jax.sites._runtime import _store

POLL = 1.0  # seconds
PATIENCE = 10.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    options = _parser().parse_args(arguments)
    try:
        store = _store.open_store(options.store, create=False)
        with contextlib.closing(_store.Driver(store)) as driver:
            driver.start(_command(options), PATIENCE).result()
    except (OSError, ValueError) as error:
        print(f"error: {printable(error)}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m decentral_jax.sites", description=(__doc__ or "").split("\n")[0]
    )
    add = parser.add_argument
    add("store", help="URL or folder of the run")
    add("--last", type=int, default=10, help="number of past rounds to show")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--follow", action="store_true", help="show new rounds until Ctrl-C")
    add("--plot", type=Path, metavar="FILE", help="draw all rounds: .png, .svg, .pdf")
    add("--export", type=Path, metavar="FILE", help="write the model as safetensors")
    return parser


def _command(options: argparse.Namespace) -> Steps[None]:
    manifest = yield Get(files.MANIFEST, files.MAX_JSON_BYTES)
    if manifest is None and not options.follow:
        raise ValueError(
            f"{options.store} holds no run: pass the address of one, or --follow to "
            "wait for it."
        )
    if manifest is None:
        print(f"{options.store} holds no run yet: waiting for one", flush=True)
    while manifest is None:
        yield Sleep(POLL)
        manifest = yield Get(files.MANIFEST, files.MAX_JSON_BYTES)
    if options.export:
        yield from _export(manifest, _new_file("--export", options.export))
    elif options.plot:
        parse_manifest(manifest)
        yield from _plot(_new_file("--plot", options.plot))
    else:
        yield from _show(manifest, options.last, options.follow)


def _new_file(option: str, path: Path) -> Path:
    path = path.expanduser()
    if path.exists() or not path.parent.is_dir():
        raise ValueError(f"{option} {path}: pass a new file in a folder that exists.")
    return path


def _record(number: int) -> Steps[files.Record | None]:
    content = yield Get(files.record_key(number), files.MAX_JSON_BYTES)
    return None if content is None else files.decode_record(content, number)


def _count_rounds() -> Steps[int]:
    numbers = map(files.round_in, (yield List("rounds")))
    return max((x + 1 for x in numbers if x is not None), default=0)


def _show(manifest: bytes, last: int, follow: bool) -> Steps[None]:
    settings = parse_manifest(manifest)
    count = yield from _count_rounds()
    megabytes = _megabytes_per_change(settings)
    if settings["period"] is None:
        total = sum(megabytes)
        print(f"{count} rounds, {len(megabytes)} fragments of {total:.3g} MB together")
    else:
        period = settings["period"]
        print(f"{count} rounds, period {period}, {megabytes[0]:.3g} MB per change")
    if number := max(count - last, 0):
        print(f"for the rounds 0 to {number - 1}, pass --last {count}")
    has_ended = False
    while True:
        if record := (yield from _record(number)):
            lines = _lines(number, record, megabytes[number % len(megabytes)])
            print(*map(printable, lines), sep="\n", flush=True)
            number += 1
            if record.step >= (settings["num_steps"] or math.inf) and not has_ended:
                has_ended = True
                print("the run has reached its num_steps", flush=True)
        elif follow:
            yield Sleep(POLL)
        else:
            return


def _megabytes_per_change(settings: dict[str, Any]) -> list[float]:
    """Returns one number per fragment."""
    shapes = [x["shape"] for x in settings["leaves"].values()]
    if settings["period"] is not None:
        return [sum(Layout([*map(math.prod, shapes)]).part_bytes) / 1e6]
    fragments = divide(shapes, Sizes(**settings["streaming"]["sizes"]))
    return [sum(x.part_bytes()) / 1e6 for x in fragments]


def _lines(number: int, record: files.Record, megabytes: float) -> list[str]:
    total = megabytes * len(record.changes)
    lines = [f"round {number}, to step {record.step}, {total:.3g} MB"]
    for change in record.changes.values():
        metrics = "".join(f", {k} {v:.4g}" for k, v in change.metrics.items())
        steps = f"{change.steps} steps"
        if change.pace is not None:
            steps = f"period {steps}, {Report.of(change).describe()}"
        lines.append(f"  {change.site}: {steps}{metrics}")
    lines += [f"  {site}: left out, {why}" for site, why in record.left_out.items()]
    return lines + [f"  {site}: late or gone" for site in record.missed]


def _plot(path: Path) -> Steps[None]:
    if not path.suffix:
        raise ValueError(f"--plot {path}: pass a file with a suffix, such as run.png.")
    count = yield from _count_rounds()
    records = yield Together([_record(number) for number in range(count)])
    _figure.draw([record for record in records if record], path)
    print(f"wrote a picture of {count} rounds to {path}")


def _export(manifest: bytes, path: Path) -> Steps[None]:
    settings = parse_manifest(manifest)
    model = (StreamedModel if settings["period"] is None else CommonModel)(settings)
    follower = Follower(manifest, model, POLL)
    yield from follower.start(model.new_sections())
    arrays = {name: model.leaf(k) for k, name in enumerate(settings["leaves"])}
    step = follower.position.step
    safetensors.numpy.save_file(arrays, path, metadata={"step": str(step)})
    print(f"wrote the model of step {step} to {path}")


if __name__ == "__main__":
    sys.exit(main())
