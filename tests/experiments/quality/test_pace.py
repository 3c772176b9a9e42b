"""The experiment on how often sites exchange."""

import pytest

from experiments import commands
from experiments.errors import UsageError
from experiments.quality import pace


def test_each_period_runs_with_both_rules():
    comparison = pace.Pace(periods=(12, 60), steps=600).comparison()
    assert [*comparison.contenders] == [
        f"4 sites, {rule}, {count} exchanges"
        for count in (50, 10)
        for rule in ("streaming", "flat")
    ]
    assert comparison.task.steps == 600


@pytest.mark.parametrize("arguments", ["--periods 11", "--steps 100"])
def test_a_period_must_fit_its_fragments_and_the_run(arguments):
    with pytest.raises(UsageError, match="pass other periods, or more steps"):
        commands.run(commands.parse(["pace", *arguments.split()]))
