"""Loggers append to stored files of metrics."""

import pytest

import decentral_jax as dj
from tests.support.logged_metrics import rows_of
from tests.support.stored.archives import cases


@pytest.mark.parametrize("stored", cases("metrics"))
def test_a_logger_appends_after_the_right_row(path, expected):
    """Resumes after the step `start`, and logs a row in place of the later ones."""
    kind = dj.metrics.CSV if path.suffix == ".csv" else dj.metrics.JSONLines
    with kind(path, start=expected["start"]) as logger:
        logger.log(*expected["logged"])
    assert rows_of(path) == expected["rows"], f"it then has the rows {rows_of(path)}"
