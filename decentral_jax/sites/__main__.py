"""Shows the last rounds of a run of sites, or exports its model.

`python -m decentral_jax.sites s3://bucket/run` prints who has contributed to each
round, with their steps and metrics, and who was late or left out. It writes nothing to
the store.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import safetensors.numpy

from decentral_jax._core.wording import printable
from decentral_jax.sites import _files as files
from decentral_jax.sites import _store
from decentral_jax.sites._log import Follower, parse_manifest
from decentral_jax.sites._model import CommonModel
from decentral_jax.sites._requests import Get, List, Steps

POLL = 1.0  # seconds
PATIENCE = 10.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    options = _parser().parse_args(arguments)
    try:
        store = _store.open_store(options.store, create=False)
        manifest = _store.run(_get(files.MANIFEST), store, PATIENCE)
        if manifest is None:
            raise ValueError(f"{options.store} holds no run: pass the address of one.")
        if options.export:
            _export(store, manifest, options.export)
        else:
            _show(store, manifest, options.last, options.follow)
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
    add("--follow", action="store_true", help="show new rounds until Ctrl-C")
    add("--export", type=Path, metavar="FILE", help="write the model as safetensors")
    return parser


def _get(key: str) -> Steps[bytes | None]:
    return (yield Get(key, files.MAX_JSON_BYTES))


def _count_rounds() -> Steps[int]:
    numbers = map(files.round_in, (yield List("rounds")))
    return max((x + 1 for x in numbers if x is not None), default=0)


def _show(store: Any, manifest: bytes, last: int, follow: bool) -> None:
    settings = parse_manifest(manifest)
    count = _store.run(_count_rounds(), store, PATIENCE)
    megabytes = CommonModel(settings).change_bytes / 1e6
    print(f"{count} rounds, period {settings['period']}, {megabytes:.3g} MB per change")
    number = max(count - last, 0)
    while True:
        content = _store.run(_get(files.record_key(number)), store, PATIENCE)
        if content is not None:
            lines = _lines(number, files.decode_record(content, number))
            print(*map(printable, lines), sep="\n", flush=True)
            number += 1
        elif follow:
            time.sleep(POLL)
        else:
            return


def _lines(number: int, record: files.Record) -> list[str]:
    lines = [f"round {number}, to step {record.step}"]
    for change in record.changes.values():
        metrics = "".join(f", {k} {v:.4g}" for k, v in change.metrics.items())
        lines.append(f"  {change.site}: {change.steps} steps{metrics}")
    lines += [f"  {site}: left out, {why}" for site, why in record.left_out.items()]
    return lines + [f"  {site}: late or gone" for site in record.missed]


def _export(store: Any, manifest: bytes, path: Path) -> None:
    path = path.expanduser()
    if path.exists() or not path.parent.is_dir():
        raise ValueError(f"--export {path}: pass a new file in a folder that exists.")
    settings = parse_manifest(manifest)
    model = CommonModel(settings)
    follower = Follower(manifest, model, POLL)
    _store.run(follower.start(), store, PATIENCE)
    arrays = {
        name: flat.reshape(leaf["shape"]).astype(jnp.dtype(leaf["dtype"]))
        for flat, (name, leaf) in zip(
            model.params, settings["leaves"].items(), strict=True
        )
    }
    step = follower.position.step
    safetensors.numpy.save_file(arrays, path, metadata={"step": str(step)})
    print(f"wrote the model of step {step} to {path}")


if __name__ == "__main__":
    sys.exit(main())
