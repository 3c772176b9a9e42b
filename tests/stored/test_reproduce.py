"""The experiment `reproduce` reuses and resumes the runs of stored folders."""

import json
from pathlib import Path

import numpy as np
import pytest

from experiments import commands
from tests.support.stored.archives import cases
from tests.support.stored.arrays import ROUNDING

MARK = 12.345  # the test accuracy of stored evaluations, which no model can have
OTHER_BATCHES = 0.3  # the share of a loss's fall by which a resumed run may differ


def generated_images(count: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns images whose brightest color is their label, and the labels."""
    labels = np.arange(count) % 3
    noise = (np.arange(count * 3072, dtype="int64") ** 2 % 101).reshape(-1, 32, 32, 3)
    images = noise + 150 * np.eye(3, dtype=int)[labels, None, None]
    return images.astype("uint8"), labels


def write_data(folder: Path, kind: str) -> Path:
    """Writes the data of a stored command, and returns its `--data-dir`."""
    folder.mkdir()
    images, labels = generated_images(160 if kind == "large" else 36)
    if kind == "binary":
        rows = np.c_[labels, images.transpose(0, 3, 1, 2).reshape(36, -1)].astype(
            "uint8"
        )
        names = *(f"data_batch_{k}" for k in range(1, 6)), "test_batch"
        for name, part in zip(names, np.split(rows, 6), strict=True):
            (folder / f"{name}.bin").write_bytes(part.tobytes())
        return folder
    cut = 120 if kind == "large" else 30
    test = 255 - images[cut:] if kind == "other_test_images" else images[cut:]
    file = folder / ("cifar10.npz" if kind == "large" else "images.npz")
    np.savez(
        file,
        x_train=images[:cut],
        y_train=labels[:cut],
        x_test=test,
        y_test=labels[cut:],
    )
    return folder if kind == "large" else file


@pytest.mark.slow
@pytest.mark.parametrize("stored", cases("reproduce"))
def test_runs_are_reused_or_resumed(path, expected, monkeypatch):
    """Repeats the commands. Marked accuracies tell a kept run from a repeated one."""
    for number, (file, kind, words) in enumerate(expected["commands"]):
        mark = MARK + 11.1 * number
        if not expected.get("resumed"):
            run = json.loads((path / file).read_text("utf-8"))
            run["curve"][-1]["test accuracy"] = mark
            (path / file).write_text(json.dumps(run), "utf-8")
        data = write_data(path.with_name(kind), kind)
        arguments = "reproduce", *words, f"--data-dir={data}", f"--out={path}"
        monkeypatch.setattr("sys.argv", ["experiments", *arguments])
        commands.main()
        table = (path / words[0] / "table.md").read_text("utf-8")
        assert f"{mark:.1f}" in table, f"it has not reused the finished run {file}"
    if resumed := expected.get("resumed"):
        runs = [json.loads(x.read_text("utf-8")) for x in path.glob("detag/*.json")]
        [curve] = [run["curve"] for run in runs if run["method"] == resumed["method"]]
        is_kept = [point["test accuracy"] == MARK for point in curve]
        assert is_kept == [True, False, False], "it has begun the interrupted run again"
        losses = np.array(resumed["losses"])
        found = np.array([point["train loss"] for point in curve])
        allowed = ROUNDING + OTHER_BATCHES * (losses[0] - losses)
        assert (abs(found - losses) <= allowed).all(), f"losses {found}, not {losses}"
