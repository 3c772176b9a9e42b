"""BEER's experiment on a small a9a: gradient tracking removes the error of gossip."""

import numpy as np
import pytest

from experiments import report
from experiments.relatives import beer
from tests.support.experiment_files import read_charts


@pytest.mark.slow
def test_tracking_removes_the_error(tmp_path):
    rng, direction = np.random.default_rng(0), np.random.default_rng(1).normal(size=123)
    for name, size in (("a9a", 800), ("a9a.t", 200)):
        x = rng.random((size, 123)) < 0.1
        labels = np.where(x @ direction > 0, "+1", "-1")
        (tmp_path / name).write_text(
            "".join(
                f"{label} {' '.join(f'{j + 1}:1' for j in np.flatnonzero(row))}\n"
                for label, row in zip(labels, x, strict=True)
            )
        )
    options = beer.Beer(
        data_dir=tmp_path,
        workers=4,
        iterations=600,
        rates=(0.2,),
        seeds=1,
        out=tmp_path / "out",
    )
    options.out.mkdir()
    found = beer.run(options, report.Output(options))
    norm = {name: results["gradient"].mean(1).min() for name, results in found.items()}
    assert norm["BEER"] < norm["CHOCO-SGD"] / 5
    assert norm["BEER"] < 3 * norm["D2"]
    (chart,) = read_charts(options.out / "beer.html")
    assert list(chart) == list(found)
