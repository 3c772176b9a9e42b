"""The file of a finished run, whose name tells all settings apart."""

import hashlib
import json
import re
import zlib
from pathlib import Path
from typing import Any

import numpy as np

from decentral_jax._core import bounded_json
from experiments.data.images import Dataset
from experiments.errors import UsageError
from experiments.limits import MAX_RECORD_BYTES
from experiments.reproduce.experiment import Run


def settings_of(run: Run, **further: Any) -> dict[str, Any]:
    """Returns what options can change of a run."""
    shared = "title", "workers", "batch_size", "steps", "width"
    return {
        **{name: getattr(run.experiment, name) for name in shared},
        **{"method": run.name, "rate": run.rate, "seed": run.seed},
        **({"skips idle": True} if run.skips_idle else {}),
        **further,
    }


def settings_of_data(data: Dataset, folder: Path) -> dict[str, Any]:
    """Returns the settings that tell data sets apart in a folder.

    The names of stored runs have a checksum of only a sample. So the name of an empty
    file records the digest of the first data with that sample, which keep these names.
    The runs of any other data also have their digest.
    """
    sample = zlib.crc32(data.y_train.tobytes() + data.x_train[::100].tobytes())
    whole = hashlib.sha256()
    for array in data.x_train, data.y_train, data.x_test, data.y_test:
        whole.update(np.ascontiguousarray(array).data)
    digest = whole.hexdigest()[:16]
    marker = folder / f"data_{sample}_{digest}"
    if not any(folder.glob(f"data_{sample}_*")):
        marker.touch()
    return {"data": sample} | ({} if marker.exists() else {"all data": digest})


def name_of(settings: dict[str, Any]) -> str:
    """Returns a name such as "d-rr_0.001_seed0_5d41402a"."""
    method = "-".join(re.findall(r"[a-z0-9]+", settings["method"].lower()))
    digest = hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()
    return f"{method}_{settings['rate']:g}_seed{settings['seed']}_{digest[:8]}"


def write_json(path: Path, value: Any) -> None:
    """Writes a file that a kill leaves whole, or as it was."""
    unfinished = path.with_suffix(".unfinished")
    unfinished.write_text(json.dumps(value) + "\n", encoding="utf-8")
    unfinished.replace(path)


def read_curve(path: Path) -> list[dict[str, float]]:
    """Returns the evaluations of a run."""
    try:
        return bounded_json.load(path, MAX_RECORD_BYTES)["curve"]
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(
            f"{path} is damaged ({error}): delete it, and the checkpoints of its run."
        ) from error
