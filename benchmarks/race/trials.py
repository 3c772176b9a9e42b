"""The stored trials of `benchmarks.race.tuning`, and the settings that they choose."""

import csv
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.race.entrants import ENTRANTS
from benchmarks.race.task import TASK

FILE = Path(__file__).with_name("trials.csv")


class Trial(NamedTuple):
    """A simulated run of an entrant, with its settings for a link."""

    name: str
    link: str
    steps: int
    rate: float  # this and the next are the settings that `Entrant.tunes` names
    decay: float
    loss: float


def of(name: str, link: str) -> list[Trial]:
    """Returns the trials of an entrant for a link."""
    with FILE.open(newline="") as file:
        rows = [row[2:] for row in csv.reader(file) if row[:2] == [name, link]]
    return [Trial(name, link, int(steps), *map(float, rest)) for steps, *rest in rows]


def add(trial: Trial) -> None:
    """Stores a trial."""
    with FILE.open("a", newline="") as file:
        csv.writer(file, lineterminator="\n").writerow(trial)


def tuned(name: str, condition: str) -> dict[str, Any]:
    """Returns an entrant's settings with its best trial, scaled to the target."""
    entrant = ENTRANTS[name]
    settings = entrant.settings_for(condition)
    own = of(name, condition)
    if tried := own or of(name, "distant"):
        best = min(tried, key=lambda trial: trial.loss)
        steps = best.steps * TASK.length_factor(best.loss)
        rate, decay = entrant.tunes
        settings |= {"steps": steps, rate: best.rate, decay: best.decay}
    if not own:
        settings |= getattr(entrant, condition) or {}
    return with_steps(settings, settings["steps"])


def with_steps(settings: dict[str, Any], steps: float) -> dict[str, Any]:
    """Returns settings with about so many steps, which end with an exchange."""
    unit = settings.get("accumulate") or settings.get("period", 10)
    return settings | {"steps": unit * round(steps / unit)}
