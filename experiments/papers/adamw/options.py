"""The options of `python -m experiments adamw`."""

import dataclasses
from pathlib import Path
from typing import Literal

from experiments import settings
from experiments.errors import UsageError


@dataclasses.dataclass
class AdamW(settings.RunOptions):
    """Trains a transformer with AdamW under the five papers, beside their rivals."""

    seeds: int = 2
    """Number of seeds; each seed sets the initial model and the order of the data."""
    data_dir: Path | None = None
    """Folder with Tiny Shakespeare; without it, the text is Python's documentation."""
    width: int = 144
    """Width of the model, a multiple of 16; 144 gives 520,000 parameters."""
    steps: int = 400
    """Number of gradients per worker, a multiple of 40."""
    situations: tuple[Literal["similar", "dissimilar", "epochs"], ...] = (
        "similar",
        "dissimilar",
        "epochs",
    )
    """The workers' texts: random parts, sorted ones, or short ones that repeat."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        for name, unit in ("width", 16), ("steps", 40):
            if (value := getattr(self, name)) < unit or value % unit:
                raise UsageError(f"{name} must be a multiple of {unit}, got {value}.")
