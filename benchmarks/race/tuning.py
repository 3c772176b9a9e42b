"""Gives every entrant of the race the same trials for learning rate and weight decay.

They are simulated, with a seed that the race does not use. An entrant whose settings
differ between the slow links is tuned for each. The trials go to `trials.csv`, from
which the race takes the best one. Delete an entrant's rows to tune it again.

Needs dict-gcide, and about two CPU hours for all entrants.
"""

import functools
from collections.abc import Callable
from pathlib import Path

from benchmarks.race import trials
from benchmarks.race.entrants import ENTRANTS, SLOW_LINKS
from benchmarks.race.simulation import simulator
from benchmarks.race.task import TASK, TUNING_SEED
from experiments.support import command

RATE_FACTOR = 1.5
DECAY_FACTOR = 2.5


def best_of_three(loss: Callable[[float], float], first: float, factor: float) -> float:
    """Tries a number and a larger one, then a third one beyond the better of them."""
    smaller, larger, largest = (float(f"{first * factor**k:.2g}") for k in (-1, 1, 2))
    third = largest if loss(first) > loss(larger) else smaller
    return min(first, larger, third, key=loss)


def tune(name: str, link: str, dictionary: Path) -> None:
    """Runs and stores those of an entrant's five trials that are missing."""
    entrant = ENTRANTS[name]
    settings = entrant.settings_for(link)
    train = simulator(TASK, entrant.program, settings, dictionary)
    losses = {(x.rate, x.decay): x.loss for x in trials.of(name, link)}

    def loss(rate: float, decay: float) -> float:
        if (rate, decay) not in losses:
            tried = dict(zip(entrant.tunes, (rate, decay), strict=True))
            found = losses[rate, decay] = round(train(TUNING_SEED, **tried), 4)
            trial = trials.Trial(name, link, settings["steps"], rate, decay, found)
            trials.add(trial)
            print(trial, flush=True)
        return losses[rate, decay]

    rate, decay = (settings[x] for x in entrant.tunes)
    rate = best_of_three(functools.partial(loss, decay=decay), rate, RATE_FACTOR)
    best_of_three(functools.partial(loss, rate), decay, DECAY_FACTOR)


def main() -> None:
    """Tunes the entrants."""
    # No simulation has GradientMail's way of merging.
    names = [name for name in ENTRANTS if name != "GradientMail"]
    parser = command.parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    options = parser.parse_args()
    for name in options.only:
        for link in SLOW_LINKS:
            if getattr(ENTRANTS[name], link):
                tune(name, link, options.dictionary_dir)


if __name__ == "__main__":
    command.run(main)
