"""The options of `python -m experiments language`."""

import dataclasses
from pathlib import Path
from typing import Literal

from experiments import settings
from experiments.errors import UsageError

HEAD_WIDTH = 64
ADVICE = (
    *("data_parallel-int8", "all-reduce-int4", "DeTAG", "send_less-30"),
    *("different-data", "DEF-A", "MLL-SGD", "master", "D2", "hubs"),
)


@dataclasses.dataclass
class Language(settings.RunOptions):
    """Trains a GPT on your text with each call, and reports its gap in loss."""

    seeds: int = 3
    """Seeds of the all-reduce; each sets the initial model and the text's order."""
    seeds_of_calls: int = 1
    """How many of these seeds each other call takes."""
    data_dir: Path | None = None
    """Folder with text files, which may be gzipped, and in subfolders."""
    pattern: str = "*"
    """Which files to read, such as "*.txt". Hidden files are left out."""
    different_data: bool = False
    """Give each worker a consecutive part of the text, in the order of the paths."""
    width: int = 384
    """Width of the model, a multiple of 64. It has about 12 * layers * width^2 +
    vocabulary * width parameters: by default 14 million, and with the width 768 and 12
    layers 92 million."""
    layers: int = 6
    """Number of layers."""
    vocabulary: int = 8192
    """Number of subwords, which are learned from the text."""
    context: int = 256
    """Tokens per sequence."""
    batch_size: int = 16
    """Sequences per worker and step."""
    steps: int = 1000
    """Length of a run."""
    workers: Literal[4, 8, 32] = 8
    """Number of workers, which share the devices."""
    optimizer: Literal["AdamW", "Muon"] = "AdamW"
    """The optimizer. It clips, and its rate warms up, and decays to 0."""
    rates: tuple[float, ...] = (0.001, 0.002, 0.004)
    """Peak learning rates for the all-reduce to try. All calls take its best one."""
    calls: tuple[str, ...] = ADVICE
    """Names from experiments/suite/calls.py. Those run that suit the data and the
    optimizer."""
    # Without it in their text, options that differ only in this one resume each other.
    at_once: int = dataclasses.field(default=1, repr=False)
    """Calls that run side by side. With more, one compiles while another trains."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        counts = "seeds_of_calls", "layers", "context", "batch_size", "at_once"
        settings.check_at_least(self, 1, *counts)
        settings.check_at_least(self, self.seeds_of_calls, "seeds")
        settings.check_at_least(self, 256, "vocabulary")  # one subword for each byte
        settings.check_at_least(self, 20, "steps")
        settings.check_positive(self, "rates", "width")
        if self.width % HEAD_WIDTH:
            raise UsageError(f"width must be a multiple of 64, got {self.width}.")
        if self.data_dir is None:
            raise UsageError("data_dir must name a folder with text files.")
