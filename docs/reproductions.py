"""Tables and pictures of the stored runs of `python -m experiments reproduce`.

`generate.py` puts them on the papers' pages, or into the raw tables that those link. To
add runs, pass that command `--out experiments/tables/reproduce`.
"""

import dataclasses
import io
import json
import shlex
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.image import imread

from experiments import commands, pages
from experiments.reproduce import command, figure
from experiments.reproduce.experiment import Experiment
from experiments.text_table import escaped

STORED = Path(__file__).resolve().parents[1] / "experiments/tables/reproduce"
RAW = STORED.with_name("short-cifar")
EXAMPLES = 50_000  # CIFAR's training images


class Shown(NamedTuple):
    """Stored runs of one size, which a page shows together."""

    arguments: str  # of `reproduce`, without the methods and their rates
    has_picture: bool = True
    is_tuned: bool = True  # If not, it has only the published learning rates.


_NARROW = "--width 0.0625 --steps"
_APAM = f"apam --skip-idle {_NARROW} 5000 --evaluations 5"
SHOWN = {
    "detag_lenet": Shown("detag"),
    "def_vgg": Shown(f"def {_NARROW} 1950 --evaluations 3"),
    "d_grab_lenet": Shown("d-grab --seeds 2"),
}
# The pages link these tables, each as a file in `RAW`.
LINKED = {
    "detag_short": Shown("detag --steps 1950 --evaluations 1", has_picture=False),
    "apam_all_cnn": Shown(_APAM),
    "apam_authors_rate": Shown(_APAM, has_picture=False, is_tuned=False),
    "apam_threads": Shown(
        f"apam --clock {_NARROW} 1500 --evaluations 3", has_picture=False
    ),
    "mll_sgd_resnet": Shown(f"mll-sgd {_NARROW} 384 --batch-size 1600 --evaluations 2"),
}
ALL = SHOWN | LINKED


def load(shown: Shown) -> tuple[Experiment, list[dict[str, Any]]]:
    """Returns an experiment with its records. A smaller one has no published values."""
    options = commands.parse(["reproduce", *shown.arguments.split()])
    experiment = command.experiment_of(options)
    if options.steps or options.width != 1:
        methods = {
            name: dataclasses.replace(method, published={})
            for name, method in experiment.methods.items()
        }
        experiment = dataclasses.replace(experiment, methods=methods)
    size = experiment.steps, experiment.width, experiment.batch_size, options.clock
    files = sorted((STORED / options.paper).glob("*.json"))
    records = [
        x
        for x in (json.loads(file.read_text("utf-8")) for file in files)
        if (x["steps"], x["width"], x["batch_size"], x["clock"]) == size
        and x.get("skips idle", False)
        == (options.skip_idle and experiment.methods[x["method"]].is_asynchronous)
        and (shown.is_tuned or x["rate"] == experiment.methods[x["method"]].rate)
    ]
    if len({x["data"] for x in records}) != 1:
        raise ValueError(f"{shown} needs stored runs, all with the same data.")
    order = list(experiment.methods)
    records.sort(key=lambda x: (order.index(x["method"]), x["rate"]))
    return experiment, records


def curves(records: list[dict[str, Any]]) -> figure.Results:
    """Returns the curves by method and learning rate."""
    results: Any = {}
    for x in records:
        results.setdefault(x["method"], {}).setdefault(x["rate"], []).append(x["curve"])
    return results


def table(name: str) -> str:
    """Returns a table in Markdown, with the command that repeats its best runs."""
    arguments = ALL[name].arguments
    experiment, records = load(ALL[name])
    results = curves(records)
    if "--clock" in arguments:  # The stored threads shared one core.
        for record in records:
            for evaluation in record["curve"]:
                del evaluation["seconds"]
    words = [*arguments.split(), "--data-dir", "FOLDER"]
    words += ["--methods", *results]
    rates = {method: figure.best_rate(x) for method, x in results.items()}
    if any(x != experiment.methods[method].rate for method, x in rates.items()):
        words += ["--rates", *(f"{x:g}" for x in rates.values())]

    note = (
        f"{experiment.num_workers} workers take {experiment.steps:,} steps, with "
        f"{experiment.batch_size:,} images in each."
    )
    if tried := [
        f"{method}: {', '.join(f'{x:g}' for x in by_rate)}"
        for method, by_rate in results.items()
        if len(by_rate) > 1
    ]:
        note += f" Learning rates tried for {'; '.join(tried)}."
    shown = figure.table(experiment, results, note)
    device, packages = (
        " and ".join(sorted({x[key] for x in records}))
        for key in ("device", "packages")
    )
    paragraphs = "\n\n".join(map(escaped, shown.all_notes))
    commit = records[0]["commit"]
    if any(x["commit"] != commit for x in records):
        stored = f"experiments/tables/reproduce/{words[0]}"
        commit += f" for the first run; `{stored}` has that of each"
    return (
        f"{shown.grid()}\n\n{paragraphs}\n\n"
        f"`python -m experiments reproduce {shlex.join(words)}`\n\n"
        f"<small>Hardware: {device}. Software: {packages}. Commit: {commit}.</small>\n"
    )


def raw_table(name: str) -> str:
    """Returns a table as the text of its CSV file."""
    return pages.as_csv(table(name))


def write_raw_tables() -> None:
    """Writes the tables that the pages only link."""
    for name in LINKED:
        (RAW / f"{name}.csv").write_text(raw_table(name), "utf-8")


def draw_all(folder: Path) -> None:
    """Draws the curves at each method's best learning rate."""
    for name, shown in ALL.items():
        if shown.has_picture:
            experiment, records = load(shown)
            drawn = figure.draw(experiment, curves(records), EXAMPLES)
            file, picture = folder / f"{name}.png", io.BytesIO()
            drawn.savefig(picture, dpi=130)
            picture.seek(0)
            # Another version of a library may store the same pixels in other bytes.
            if not (file.exists() and np.array_equal(imread(file), imread(picture))):
                file.write_bytes(picture.getvalue())
