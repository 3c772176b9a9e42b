"""The data of the tasks, and the search for their learning rates."""

import gzip
import math

import numpy as np
import pytest

from experiments.errors import UsageError
from experiments.quality import data, rates
from experiments.quality.tasks import LANGUAGE


def test_no_text_is_seen_twice(tmp_path):
    letters = np.random.default_rng(0).integers(97, 105, 200_000, dtype=np.uint8)
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(letters.tobytes()))
    found = LANGUAGE.data(data.Folders(tmp_path, tmp_path), 8)
    inputs, labels = found.batches(0, 100)
    np.testing.assert_array_equal(inputs[..., 1:], labels[..., :-1])
    rows = np.concatenate([inputs.reshape(-1, 32), found.test[0]])
    assert len(np.unique(rows, axis=0)) == len(rows)
    assert not np.array_equal(found.batches(1, 100)[0], inputs)
    with pytest.raises(UsageError, match="repeats none needs 32,000"):
        found.batches(0, 1000)


def test_a_missing_dictionary_names_its_package(fails):
    fails("install Debian's package dict-gcide", "pace", "--dictionary-dir", ".")


@pytest.mark.parametrize("start", [0.001, 0.016, 4.096])
def test_the_search_finds_the_best_rate(start):
    """Also from a rate at which training diverges."""

    def loss_at(rate):
        return math.nan if rate > 0.1 else abs(math.log(rate / 0.016))

    assert rates.best_rate(loss_at, start) == pytest.approx(0.016)
    with pytest.raises(UsageError, match="no best rate"):
        rates.best_rate(lambda rate: rate, start)
