"""One table and one figure for the central claims of each paper, on MNIST.

DeTAG's are those of `experiments.papers.detag.spectral_gap.command`.
"""

import dataclasses
from typing import Literal

from experiments import report
from experiments.data import images
from experiments.papers.apam import claims as apam
from experiments.papers.bench import Bench, halved
from experiments.papers.d_grab import claims as d_grab
from experiments.papers.def_a import claims as def_a
from experiments.papers.mll_sgd import claims as mll_sgd
from experiments.settings import MnistOptions
from experiments.training import resuming

Paper = Literal["def", "d-grab", "apam", "mll-sgd"]
PAPERS = {
    "def": def_a.run,
    "d-grab": d_grab.run,
    "apam": apam.run,
    "mll-sgd": mll_sgd.run,
}


@dataclasses.dataclass
class Claims(MnistOptions):
    """Tests the central claims of the papers, against tuned baselines."""

    papers: tuple[Paper, ...] = ("def", "d-grab", "apam", "mll-sgd")
    """Which papers."""
    seeds: int = 3
    """Number of seeds; each seed sets the initial model and the batches."""


def run(options: Claims, output: report.Output) -> None:
    """Writes a table, a figure, and a `.csv` for each paper."""
    dataset = halved(images.load("mnist", options.data_dir))
    memory = resuming.memory(options)
    bench = Bench(dataset, options.seeds, options.shorter, memory, output)
    for paper in options.papers:
        PAPERS[paper](bench)
