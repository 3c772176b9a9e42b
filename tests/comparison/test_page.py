"""The programs of docs/compare.md print its tables."""

import functools
import re

import jax
import pytest

import decentral_jax as dj
from tests.support.pages import marked, programs

NUMBER = re.compile(r"\d[\d,]*\.?\d*")


def assert_is_shown(printed, shown):
    """Two-bit messages amplify rounding, so numbers depend a little on the devices."""

    def words(text):
        return NUMBER.sub("#", text).split()

    def numbers(text):  # The spread of three seeds is too sensitive.
        found = NUMBER.findall(re.sub(r"± \S+", "", text))
        return [float(x.replace(",", "")) for x in found]

    assert words(printed) == words(shown)
    assert numbers(printed) == pytest.approx(numbers(shown), rel=0.08)


@pytest.mark.long
def test_the_tables(capsys, standard_promotion):
    workers = dj.Workers(8, jax.devices()[:1])
    names = {"on_one_device": functools.partial(dj.compare, workers=workers)}
    tables = {
        marked("compare-nnx"): marked("compare-table"),
        marked("compare-linen"): marked("compare-papers"),
    }
    for program in programs("docs/compare.md"):
        # One device computes the same numbers sooner than eight fake ones.
        exec(program.replace("dj.compare(", "on_one_device("), names)
        printed = capsys.readouterr().out
        if program in tables:
            assert_is_shown(printed, tables.pop(program))
    assert not tables
    result = names["result"]
    for paper in "DeTAG", "DEF-A", "D-GraB", "APAM", "MLL-SGD":
        assert result.share(paper) > 0.9
