"""Who takes part in the race, with which settings, and under which conditions."""

from typing import Any, NamedTuple

# The rivals, with the modules that they import.
RIVALS = {"DDP": "torch", "torchft": "torchft", "GradientMail": "gradientmail"}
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
SLOW_LINKS = "narrow", "distant"
DEFAULTS = {"decay": 0.03, "muon": False}


class Entrant(NamedTuple):
    """A program with its settings. "steps" counts the batches of one machine."""

    program: str
    distant: dict[str, Any] | None
    # What differs under the other conditions; None if it does not take part.
    narrow: dict[str, Any] | None = None
    fast: dict[str, Any] | None = None
    disturbed: dict[str, Any] | None = None
    # The learning rate and the weight decay that its trials vary.
    tunes: tuple[str, str] = ("rate", "decay")

    def settings_for(self, condition: str) -> dict[str, Any]:
        """Returns the settings under one of `CONDITIONS`, before tuning."""
        return DEFAULTS | (self.distant or {}) | (getattr(self, condition) or {})


ALONE = "one machine"
PERFECT = "perfect network"
SIMULATED = ALONE, PERFECT, "SparseLoCo"  # programs that have no clock
MUON = {"muon": True}
DDP = {"rate": 0.016, "decay": 0.1, "accumulate": 4, "rank": 0, "half": True}
DDP_NARROW = {"accumulate": 6, "rank": 16}
TORCHFT = {
    "period": 30,
    "fragments": 1,
    "delay": 9,
    "blend": 0.0,
    "outer": "nesterov",
    "outer_rate": 1.0,
    "momentum": 0.7,
    "bits": 32,
}
TORCHFT_NARROW = {"period": 24, "fragments": 6, "delay": 3, "bits": 8}
# Its kernels get the outer optimizer's learning rate and weight decay, so it tunes
# those. The inner learning rates are the best ones of torchft with Nesterov's momentum.
OUTER_MUON = TORCHFT | {"outer": "muon", "momentum": 0.6, "outer_decay": 0.18}
# SparseLoCo keeps so many of each 4,096 entries.
SPARSE = {"period": 15, "kept": 128, "feedback": 0.95, "outer_rate": 1.0}
JOB = {"outer": "flat", "streaming": True, "ratio": 50}
JOB_NARROW = {"ratio": 90}

# Their rates, decays, and steps are where `benchmarks.race.tuning` begins.
ENTRANTS = {
    ALONE: Entrant(ALONE, {"steps": 4900, "rate": 0.003}),
    f"{ALONE}, Muon": Entrant(ALONE, MUON | {"steps": 3100, "rate": 0.004}),
    PERFECT: Entrant(PERFECT, {"steps": 800, "rate": 0.012, "decay": 0.1}),
    f"{PERFECT}, Muon": Entrant(
        PERFECT, MUON | {"steps": 430, "rate": 0.016, "decay": 0.1}
    ),
    "DDP": Entrant("DDP", DDP | {"steps": 1360}, narrow=DDP_NARROW | {"steps": 1860}),
    "DDP, Muon": Entrant(
        "DDP",
        DDP | MUON | {"steps": 640, "rate": 0.03},
        narrow=DDP_NARROW | {"steps": 1080},
        fast={"steps": 430, "rate": 0.016, "accumulate": 1, "half": False},
    ),
    "torchft": Entrant(
        "torchft",
        TORCHFT | {"steps": 1890, "rate": 0.006, "momentum": 0.8},
        narrow=TORCHFT_NARROW | {"steps": 1536, "momentum": 0.7},
    ),
    "torchft, Muon": Entrant(
        "torchft",
        TORCHFT | MUON | {"steps": 990, "rate": 0.012},
        narrow=TORCHFT_NARROW | {"steps": 864},
        fast={"steps": 660, "period": 4, "delay": 0, "momentum": 0.4},
        disturbed={"delay": 10},
    ),
    "torchft (outer Muon)": Entrant(
        "torchft",
        OUTER_MUON | {"steps": 1380, "rate": 0.006, "outer_rate": 0.12},
        narrow=TORCHFT_NARROW | {"steps": 1152},
        tunes=("outer_rate", "outer_decay"),
    ),
    "torchft (outer Muon), Muon": Entrant(
        "torchft",
        OUTER_MUON | MUON | {"steps": 960, "rate": 0.008, "outer_rate": 0.17},
        narrow=TORCHFT_NARROW | {"steps": 816, "rate": 0.012},
        tunes=("outer_rate", "outer_decay"),
    ),
    "SparseLoCo": Entrant(
        "SparseLoCo", None, narrow=SPARSE | {"steps": 1950, "rate": 0.012}
    ),
    "SparseLoCo, Muon": Entrant(
        "SparseLoCo", None, narrow=SPARSE | MUON | {"steps": 1200, "rate": 0.02}
    ),
    "GradientMail": Entrant(
        "GradientMail",
        {
            "steps": 2430,
            "decay": 0.1,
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
    ),
    "send_less": Entrant(
        "send_less",
        JOB | {"steps": 800, "rate": 0.012},
        narrow=JOB_NARROW | {"steps": 880},
    ),
    "send_less, Muon": Entrant(
        "send_less",
        JOB | MUON | {"steps": 560, "rate": 0.02},
        narrow=JOB_NARROW | {"steps": 620},
        fast={},
    ),
    "sites": Entrant(
        "sites", {"outer": "flat", "steps": 1000, "rate": 0.008}, narrow={}
    ),
    "sites, Muon": Entrant(
        "sites",
        MUON | {"outer": "flat", "steps": 700, "rate": 0.014},
        narrow={},
        fast={},
        disturbed={},
    ),
}

# Ours and the best rival have several seeds, and also run on the second task.
FINALISTS = "send_less", "torchft"
