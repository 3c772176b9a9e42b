"""The main comparison: most algorithms on the same data, model, network, and seeds."""

import dataclasses

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import catalog, figures, report, settings
from experiments.errors import from_options
from experiments.training import results, resuming


@dataclasses.dataclass
class Compare(settings.ComparisonOptions):
    """Compares most algorithms on a ring of workers whose data differ."""

    shuffled: float = 0.0
    """Percentage of the label-sorted examples to shuffle; with 0, classes differ."""
    kappa: float = 0.05
    """Sparsity of the ring: kappa W + (1 - kappa) I, with weights 1/3 in W. D2 and
    EXTRA need less than 1: leave them out with --algorithms."""
    rounds: int = 4
    """DeTAG's rounds per phase; 4 was best of 4, 6, and 11 in the default setting."""
    algorithms: tuple[str, ...] = ()
    """Names of the algorithms to run, as in the table; all if not given."""
    # The models are a thousand times smaller than those of users, and so is the link.
    network: settings.Network = dataclasses.field(
        default_factory=lambda: settings.Network(bandwidth_mbit=0.8)
    )
    """Machines and links that determine the simulated seconds."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        self.network.check()


def run(options: Compare, output: report.Output) -> None:
    """Trains, prints the table, and writes it, the numbers, and figures by family."""
    setting = options.setting(options.shuffled)
    with from_options():
        topology = dj.topology.ring(options.workers).lazy(options.kappa)
    network = options.network
    entries = catalog.everything(topology, options.rounds, network.slow)
    entries = catalog.select(entries, options.algorithms)
    seeds = counted(options.seeds, "seed")
    output.console.print(
        f"{options.dataset}, {options.shuffled:g}% shuffled, {options.model}, "
        f"{topology}, DeTAG R={options.rounds}; "
        f"{counted(len(options.rates), 'rate')} x {seeds} in one program per algorithm"
    )
    found = results.run_all(
        entries, setting, output.progress, "compare", resuming.memory(options), network
    )
    title = (
        f"After {counted(setting.iterations, 'iteration')}, at each algorithm's best "
        "learning rate"
    )
    output.table("compare", report.comparison(found, title))
    output.csv("compare", results.rows(found))
    title = (
        f"{options.dataset}, {options.shuffled:g}% shuffled, {topology.name}, "
        f"{seeds}, tuned rates"
    )
    for file, name in (
        ("compare", "train_loss"),
        ("compare_accuracy", "test_accuracy"),
    ):
        output.figure(file, figures.by_family(found, name, title))
    output.chart(figures.chart(found, title))
    output.html("compare")


@dataclasses.dataclass
class Algorithms:
    """Lists the names of the algorithms that `compare --algorithms` accepts."""


def list_algorithms(options: Algorithms) -> None:
    """Prints one name per line."""
    for name in catalog.everything(dj.topology.ring(8), rounds=1):
        print(name)
