"""How often sites must exchange their model in a long run."""

import dataclasses

import optax

import decentral_jax as dj
from experiments import report
from experiments.errors import UsageError
from experiments.quality import worth
from experiments.quality.links import FRAGMENTS, flat_rule_of_sites
from experiments.quality.tasks import Method
from experiments.quality.worth import LONG_TASKS, Comparison, Contender

SITES = 4
DELAY = 2  # steps from sending a fragment to adopting its result


@dataclasses.dataclass
class Pace(worth.Options):
    """Measures what sites lose by pausing between rounds; takes 40 CPU minutes."""

    periods: tuple[int, ...] = (12, 60, 240)
    """Steps from one exchange of the model to the next; 12 has no pause."""
    steps: int = 96_000
    """Steps of each site."""
    seeds: int = 1
    """Number of seeds."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        for period in self.periods:
            if not FRAGMENTS * DELAY <= period <= self.steps:
                raise UsageError(
                    f"periods must be from {FRAGMENTS * DELAY} to steps={self.steps}, "
                    f"got {period}: pass other periods, or more steps."
                )

    def comparison(self) -> Comparison:
        """Returns the task with its contenders."""
        task = LONG_TASKS["mlp"]._replace(steps=self.steps, workers=SITES, brief=False)
        contenders = {}
        for period in self.periods:
            exchanges = {
                "streaming": dj.stream_changes(
                    period=period,
                    fragments=FRAGMENTS,
                    delay=DELAY,
                    num_steps=self.steps,
                ),
                "flat": flat_rule_of_sites(period, DELAY, SITES, self.steps),
            }
            for rule, exchange in exchanges.items():
                label = f"{SITES} sites, {rule}, {self.steps // period:,} exchanges"
                method = Method("sites", lambda tx, x=exchange: optax.chain(tx, x))
                contenders[label] = Contender(method, SITES, True, rate="one")
        return Comparison(task, contenders, counts=(1, 2, SITES))


def run(options: Pace, output: report.Output) -> None:
    """Trains, and prints and writes the tables."""
    comparisons = {"mlp": options.comparison()}
    worth.write_tables("pace", comparisons, options, output, "What the sites are worth")
