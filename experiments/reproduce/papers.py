"""The experiments that `reproduce` offers. Each is in the folder of its paper."""

from collections.abc import Callable

from experiments.papers.apam import cifar as apam
from experiments.papers.d_grab import cifar as d_grab
from experiments.papers.def_a import cifar as def_a
from experiments.papers.detag import cifar as detag
from experiments.papers.mll_sgd import cifar as mll_sgd
from experiments.reproduce.experiment import Experiment

# By paper and figure.
EXPERIMENTS: dict[tuple[str, int | None], Callable[..., Experiment]] = {
    ("detag", None): detag.lenet,
    ("detag", 2): detag.lenet,
    ("detag", 3): detag.resnet,
    ("def", None): def_a.experiment,
    ("d-grab", None): d_grab.experiment,
    ("apam", None): apam.experiment,
    ("mll-sgd", None): mll_sgd.experiment,
}
