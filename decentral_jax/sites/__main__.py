"""Shows or draws the rounds of a run of sites, exports its model, or forks it.

`python -m decentral_jax.sites s3://bucket/run` prints which models the run keeps, when
its sites were last heard, and who has contributed to each round, with their steps,
bytes, and metrics. No option writes to that run.
"""

import argparse
import contextlib
import stat
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, get_args

import jax
import numpy as np
import safetensors.numpy

from decentral_jax._core.pipes import quiet_if_output_closes
from decentral_jax._core.wording import printable
from decentral_jax.sites import _figure, _listing, _settings
from decentral_jax.sites._fork import fork
from decentral_jax.sites._models import checked_at
from decentral_jax.sites._protocol import _history
from decentral_jax.sites._protocol._requests import Steps, Together
from decentral_jax.sites._runtime._reader import POLL, Reader

PATIENCE = 10.0  # seconds
MOST_DRAWN = 2000  # rounds, at even distances
# The options that only some actions take.
ACTIONS = {
    "at": ("export", "fork"),
    "names": ("export",),
    "step": ("fork",),
    "num_steps": ("fork",),
    "period": ("fork",),
    "outer": ("fork",),
    "continue_data": ("fork",),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command, and returns its exit code."""
    parser = _parser()
    options = parser.parse_args(arguments)
    for name, actions in ACTIONS.items():
        if name in options and not any(getattr(options, x) for x in actions):
            parser.error(f"--{name.replace('_', '-')} needs --{' or --'.join(actions)}")
    try:
        if options.fork:
            _fork(options)
        else:
            with contextlib.closing(Reader(options.store, PATIENCE)) as reader:
                _read(reader, options)
    except BrokenPipeError:
        return 1  # Nobody reads the output any longer.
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
    add("--plot", type=Path, metavar="FILE", help="draw the rounds: .png, .svg, .pdf")
    add("--export", type=Path, metavar="FILE", help="write the model as safetensors")
    add("--fork", metavar="NEW", help="begin a run from the model, at an empty address")

    def group(title: str) -> Any:
        return parser.add_argument_group(title, argument_default=argparse.SUPPRESS)

    add = group("for --export and --fork").add_argument
    add("--at", type=_round_or_name, help="a kept round or model; default: the present")
    group("for --export").add_argument(
        "--names",
        choices=["paths", "dotted"],
        help='"layer/kernel/value", the default, or "layer.kernel"',
    )
    settings = group("for --fork; what you leave out is as in the old run")
    add = settings.add_argument
    add("--step", type=int, help="at which the new run begins")
    add("--num-steps", type=int, help="at which it ends")
    add("--continue-data", action="store_true", help="or else the passes begin anew")
    add("--outer", choices=get_args(_settings.Outer))
    add = settings.add_mutually_exclusive_group().add_argument
    add("--period", type=int)
    add("--no-period", dest="period", action="store_const", const=None)
    return parser


def _round_or_name(text: str) -> int | str:
    return int(text) if text.isdecimal() else text


def _fork(options: argparse.Namespace) -> None:
    given = {name: getattr(options, name) for name in ACTIONS if name in options}
    step = fork(options.store, options.fork, **given)
    print(f"the run at {options.fork} has begun at step {step}: start its sites")


def _read(reader: Reader, options: argparse.Namespace) -> None:
    if not reader.has_run() and not options.follow:
        raise ValueError(
            f"{options.store} holds no run: pass the address of one, or --follow to "
            "wait for it."
        )
    if not reader.has_run():
        print(f"{options.store} holds no run yet: waiting for one", flush=True)
    while not reader.has_run():
        time.sleep(POLL)
    settings = reader.settings
    if options.export:
        _export(reader, _new_file("--export", options.export), options)
    elif options.plot:
        reader.run(_plot(_new_file("--plot", options.plot)))
    else:
        poll = POLL if options.follow else None
        reader.run(_listing.show(settings, options.last, poll))


def _new_file(option: str, path: Path) -> Path:
    path = path.expanduser()
    if path.exists() or not path.parent.is_dir():
        raise ValueError(f"{option} {path}: pass a new file in a folder that exists.")
    return path


def _plot(path: Path) -> Steps[None]:
    if not path.suffix:
        raise ValueError(f"--plot {path}: pass a file with a suffix, such as run.png.")
    count = yield from _history.count_rounds()
    numbers = np.linspace(0, count - 1, min(count, MOST_DRAWN)).round().astype(int)
    records = yield Together([_history.read_record(x) for x in numbers.tolist()], 32)
    _figure.draw([record for record in records if record], path)
    print(f"wrote a picture of {count} rounds to {path}")


def _export(reader: Reader, path: Path, options: argparse.Namespace) -> None:
    paths = [*_settings.all_likes(reader.settings)]
    names = paths
    if getattr(options, "names", "paths") == "dotted":
        # A variable of nnx has its array below "value".
        names = [x.removesuffix("/value").replace("/", ".") for x in paths]
        if len(set(names)) < len(names):
            raise ValueError("two leaves have the same dotted name: leave out --names.")
    model = reader.model(checked_at(getattr(options, "at", None)))
    arrays = {name: model.leaf(x) for name, x in zip(names, paths, strict=True)}
    # Transformers refuses a file whose metadata do not name a format.
    metadata = {"step": str(model.step), "format": "pt"}
    _save(arrays, metadata, path)
    print(f"wrote the model of step {model.step} to {path}")


def _save(arrays: dict[str, np.ndarray], metadata: dict[str, str], path: Path) -> None:
    """Writes a safetensors file with the permissions of any new file in its folder."""
    path.touch(exist_ok=False)
    mode = stat.S_IMODE(path.stat().st_mode)
    path.unlink()
    try:
        # It renames a temporary file, which only its owner may read.
        safetensors.numpy.save_file(arrays, path, metadata=metadata)
    except safetensors.SafetensorError as error:
        raise OSError(
            f"{path} cannot be written: pass a file on a disk with enough room. It "
            f"says: {error}"
        ) from error
    # Some mounts give all files one mode, and refuse to set any.
    if stat.S_IMODE(path.stat().st_mode) != mode:
        path.chmod(mode)


if __name__ == "__main__":
    # A site may be using the accelerators. A program that calls `main` keeps its own.
    jax.config.update("jax_platforms", "cpu")
    with quiet_if_output_closes():
        sys.exit(main())
