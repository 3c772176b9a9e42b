"""`python -m decentral_jax check`."""

import subprocess
import sys

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.__main__ import main
from decentral_jax._hardware import results, speed
from decentral_jax._rules import flat_rule
from decentral_jax._workers._compiler_options import MANY_MESSAGES
from tests.support.pages import marked, own_text
from tests.support.waiting import LONGEST_WAIT


@pytest.mark.medium
def test_wrong_results_and_errors_are_reported(monkeypatch, capsys):
    rates = iter([0.1, 0.11])  # one for the devices, and one for the CPU
    unsteady = optax.stateless(lambda g, _: optax.tree.scale(-next(rates), g))
    makers = {
        "right": lambda: dj.all_reduce_sgd(0.1),
        "wrong": lambda: unsteady,
        "broken": lambda: 1 / 0,
    }
    families = [(name, {"workers": 8}, make) for name, make in makers.items()]
    monkeypatch.setattr(results, "families", lambda n: families)
    monkeypatch.setattr(speed, "report", lambda workers: [])
    assert main(["check"]) == 1
    out = capsys.readouterr().out
    assert "ZeroDivisionError" in out
    assert "FAILED: wrong, broken, after" in out


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("devices", "backend", "verdict"),
    [
        (1, "cpu", "NOTHING WAS COMPARED"),
        (1, "gpu", "all results are right on 1 GPU device,"),
        (8, "cpu", "all results are right on 8 CPU devices,"),
    ],
)
def test_the_verdict_says_what_was_compared(
    monkeypatch, capsys, devices, backend, verdict
):
    monkeypatch.setattr(results, "comparisons", lambda n: [("any", lambda: 0.0)])
    monkeypatch.setattr(speed, "report", lambda workers: [])
    monkeypatch.setattr(jax, "device_count", lambda: devices)
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    assert main(["check"]) == 0
    out = capsys.readouterr().out
    assert verdict in out
    assert ("are right" in out) == (" ok " in out) == ("NOTHING" not in verdict)


@pytest.mark.medium
def test_our_options_are_timed_beside_those_of_xla(monkeypatch):
    monkeypatch.setattr(speed, "REPEATS", 1)
    monkeypatch.setitem(MANY_MESSAGES, "cpu", {"xla_cpu_enable_fast_min_max": False})
    assert "as with compiler_options={}" in speed.report(dj.Workers(2))[1]


@pytest.mark.long
def test_all_families_pass(monkeypatch, capsys, standard_promotion):
    monkeypatch.setattr(speed, "report", lambda workers: [])
    assert main(["check"]) == 0
    assert capsys.readouterr().out.count(" ok ") == len([*results.comparisons(8)])


# For each row of the advice, words of its call, and the row of the check.
ADVICE = {
    "dj.data_parallel(": "data_parallel",
    'wire_dtype="int4"': "int4 all-reduce",
    "dj.send_less(optimizer, ratio=30)": "send_less",
    "dj.detag(": "DeTAG",
    "dj.d2(": "D2",
    "DEF-A": "DEF-A",
    "`dj.send_less` between them": "racks",
    "dj.mll_sgd(": "MLL-SGD",
    "as_master": "APAM",
}


def test_each_call_of_the_advice_has_a_row():
    table = own_text("docs/choosing.md").partition("<!-- generated: advice -->")[2]
    rows = table.strip().partition("\n\n")[0].splitlines()[2:]
    checked = [name for name, _ in results.comparisons(4)]
    assert rows
    for row in rows:
        assert any(words in row and ADVICE[words] in checked for words in ADVICE), row


def test_the_manual_counts_the_rows():
    assert f" {len([*results.comparisons(4)])} calls" in marked("rows-of-the-check")


@pytest.mark.medium
def test_the_default_send_less_flattens_with_the_fewest_workers(
    monkeypatch, standard_promotion
):
    (make,) = (make for name, _, make in results.families(4) if "flattened" in name)
    targets = [np.random.default_rng(0).standard_normal((4, 8, 8), np.float32)]

    def train():
        run = jax.vmap(lambda x: results._train(make(), x), axis_name="workers")
        return jax.jit(run)(targets)[0]

    flattened = train()
    monkeypatch.setattr(flat_rule, "flattened", lambda turn, iterations: turn)
    assert np.median(abs(train() - flattened)) > 10 * results.TOLERANCE


THREE_CALLS = """
import sys
from decentral_jax.__main__ import main
from decentral_jax._hardware import results

families = results.families
results.families = lambda n: [x for x in families(n) if x[0] in ("DeTAG", "MLL-SGD")]
sys.exit(main(["check"]))
"""


@pytest.mark.slow
def test_the_check_passes_in_two_processes(tmp_path):
    (tmp_path / "check.py").write_text(THREE_CALLS)
    launch = "-m", "decentral_jax.launch", "--processes", "2"
    words = [sys.executable, *launch, tmp_path / "check.py"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=LONGEST_WAIT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(" ok ") == 3
    assert done.stdout.count("as in plain JAX") == done.stdout.count("overlap: ") == 1
