"""Who takes part in the race, with which settings, and under which conditions."""

from typing import Any, NamedTuple

from benchmarks.race.task import MACHINES, WEIGHT_DECAY

# The rivals, with the modules that they import.
RIVALS = {"DDP": "torch", "torchft": "torchft", "GradientMail": "gradientmail"}
IN_LOCK_STEP = "DDP", "send_less"  # no machine computes while it communicates
WITH_BUCKET = "GradientMail", "sites"


class Condition(NamedTuple):
    """The links between all machines, and whether the machines are reliable."""

    mbit: float
    round_trip_ms: float
    queue_ms: float  # the longest that a packet waits for a link
    is_disturbed: bool = False


CONDITIONS = {
    # Round trips decide. With a shorter queue, TCP does not fill this link.
    "distant": Condition(50, 60, 150),
    # Bytes decide: the model at two bits needs four steps up and down. So do 1.1
    # billion parameters at 8 s per step, on 140 Mbit/s with a round trip of 100 ms.
    # The queue holds a first window of TCP from each other machine.
    "narrow": Condition(1.08, 1.25, 1000),
    "fast": Condition(1000, 1, 20),
    "disturbed": Condition(50, 60, 150, is_disturbed=True),
}
SLOW_LINKS = "distant", "narrow"


class Entrant(NamedTuple):
    """A program with its settings. "steps" counts the batches of one machine."""

    program: str
    distant: dict[str, Any]
    # What differs under the other conditions; None if it does not take part.
    narrow: dict[str, Any] | None = None
    fast: dict[str, Any] | None = None
    disturbed: dict[str, Any] | None = None

    def settings_for(self, condition: str) -> dict[str, Any]:
        """Returns the settings under one of `CONDITIONS`."""
        return {"decay": WEIGHT_DECAY} | self.distant | (getattr(self, condition) or {})


ALONE = "one machine"
# The optimizer of one machine, with less decay, and twice the rate for fewer steps.
FLAT = {"outer": "flat", "rate": 0.006, "decay": WEIGHT_DECAY / MACHINES}

ENTRANTS = {
    ALONE: Entrant(ALONE, {"steps": 5400, "rate": 0.003}),
    "one machine, Muon": Entrant(ALONE, {"steps": 3400, "rate": 0.004, "muon": True}),
    "DDP": Entrant(
        "DDP",
        {"steps": 1372, "rate": 0.016, "accumulate": 4, "rank": 0, "half": True},
        narrow={"steps": 1980, "accumulate": 6, "rank": 16},
        fast={"steps": 780, "rate": 0.012, "accumulate": 1, "half": False},
    ),
    "torchft": Entrant(
        "torchft",
        {
            "steps": 1980,
            "rate": 0.006,
            "period": 30,
            "fragments": 1,
            "delay": 9,
            "blend": 0.0,
            "outer_rate": 1.0,
            "momentum": 0.8,
            "bits": 32,
        },
        narrow={
            "steps": 1536,
            "period": 24,
            "fragments": 6,
            "delay": 3,
            "momentum": 0.7,
            "decay": 0.03,
            "bits": 8,
        },
        fast={"steps": 1180, "rate": 0.008, "period": 4, "delay": 0, "momentum": 0.4},
        disturbed={"steps": 2040, "delay": 10},
    ),
    "GradientMail": Entrant(
        "GradientMail",
        {
            "steps": 2430,
            "rate": 0.006,
            "period": 90,
            "fragments": 1,
            "alignment": "overwrite",
            "quorum": 8,
            "outer_rate": 0.7,
            "momentum": 0.7,
            "merge": "rda",
            "dtype": "F4",
            "compress_all": True,
            "poll": 0.5,
            "syncer": True,
        },
        narrow={},
        disturbed={"steps": 2700, "quorum": 6},
    ),
    "send_less": Entrant(
        "send_less",
        FLAT | {"steps": 1050, "ratio": 200, "streaming": False, "muon": False},
        narrow={},
        fast={"steps": 800, "ratio": 30},
    ),
    "sites": Entrant(
        "sites",
        FLAT | {"steps": 1100},
        narrow={"steps": 1440},
        fast={"steps": 1000},
        disturbed={},
    ),
}

# All-reduces on a perfect network, by their machines: the scale of worth.
PERFECT = {
    2: {"steps": 2650, "rate": 0.006},
    4: {"steps": 1450, "rate": 0.008},
    8: {"steps": 780, "rate": 0.012},
}

# Who also runs on the task that no setting was chosen on: ours, and the best rival.
ON_HELD_OUT = ALONE, "torchft", "send_less", "sites"
