"""The experiment with language models: results per algorithm, bytes, and tuning."""

import numpy as np
import pytest

from experiments import report
from experiments.relatives import language
from experiments.training import loop

QUICK = ["--iterations", "4", "--evaluations", "2", "--period", "2", "--measured", "8"]
QUICK += ["--context", "8", "--width", "8", "--vocabulary", "50", "--workers", "2"]


@pytest.mark.slow
def test_all_seeds_use_the_best_rate_of_the_first(run, capsys, standard_promotion):
    chosen = ["all-reduce AdamW"]
    arguments = [*QUICK, "--seeds", "2", "--rates", "0.03", "1e-9"]
    out = run("language", *arguments, "--algorithms", *chosen)
    assert (out / "language.png").stat().st_size > 10_000
    tuning, rows = (report.read_csv(out / f"{x}.csv") for x in ("tuning", "language"))
    assert len(tuning) == len(chosen) * 2 * 2
    assert {row["seed"] for row in tuning} == {"0"}
    assert {(row["seed"], row["rate"]) for row in rows} == {
        ("0", "0.03"),
        ("1", "0.03"),
    }
    printed = capsys.readouterr().out
    for name in chosen:
        assert name in printed
        losses = [float(row["test_loss"]) for row in rows if row["algorithm"] == name]
        assert len(losses) == 2 * 2
        assert max(losses) < np.log(50) + 0.1


@pytest.mark.slow
def test_sparse_exchanges_send_less_than_a_thirtieth(standard_promotion):
    """Of what DiLoCo sends with the same period."""
    options = language.Language(seeds=1, context=8, measured=1)
    setting = options.setting()
    entries = language.entries(8, iterations=100, period=10)
    sent = {
        name: loop.bytes_sent(loop.step_log(entry.make, setting), 100)[-1]
        for name, entry in entries.items()
    }
    for name in ("SparseLoCo", "sparse MuLoCo"):
        assert sent[language.REFERENCE] / sent[name] > 30
    assert sent["all-reduce AdamW"] == pytest.approx(10 * sent[language.REFERENCE])


def test_each_worker_has_its_own_part_of_the_text():
    setting = language.Language(workers=4, context=16, measured=1).setting()
    x, y = setting.dataset.x_train, setting.dataset.y_train
    np.testing.assert_array_equal(x[:, 1:], y[:, :-1])
    assert len(np.unique(setting.parts)) == setting.parts.size == len(x)
    # The examples of a worker follow one another: the last target is the next input.
    first = setting.parts[0]
    np.testing.assert_array_equal(y[first[:-1], -1], x[first[1:], 0])
