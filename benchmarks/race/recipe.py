"""The manual's recipe: from the optimizer of one machine to that of a job."""

from typing import Any

from benchmarks.race import trials
from benchmarks.race.entrants import ALONE, ENTRANTS
from benchmarks.race.task import MACHINES, MAIN


def for_job(alone: dict[str, Any]) -> dict[str, Any]:
    """Returns the learning rate and the weight decay, given those of one machine."""
    return {"rate": alone["rate"] * MACHINES**0.5, "decay": alone["decay"]}


def settings_of(task: str, condition: str, name: str) -> dict[str, Any]:
    """Returns an entrant's settings. On the second task, our job has the recipe's."""
    settings = trials.tuned(name, condition)
    if task != MAIN and ENTRANTS[name].program == "send_less":
        settings |= for_job(trials.tuned(name.replace("send_less", ALONE), condition))
    return settings
