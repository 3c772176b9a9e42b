"""The launcher's division of TPU chips, on a machine that only seems to have some."""

import json
import sys

import pytest

from decentral_jax import launch
from decentral_jax._processes import _gpus, _tpus

PROGRAM = "import json, os; print(json.dumps(dict(os.environ)))"


@pytest.fixture(autouse=True)
def four_chips(tmp_path, monkeypatch):
    models = {f"0000:00:0{k}.0": "0x005e" for k in range(4)}
    models |= {"0000:00:00.1": "0x005e", "0000:00:09.0": "0x0042"}  # no further chips
    for name, model in models.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "vendor").write_text("0x1ae0\n")
        (tmp_path / name / "device").write_text(f"{model}\n")
    monkeypatch.setattr(_tpus, "PCI_DEVICES", tmp_path)
    monkeypatch.setenv(_gpus.VISIBLE, "")
    for name in "JAX_PLATFORMS", *_tpus.VISIBLE:
        monkeypatch.delenv(name, raising=False)


def launched(capfd, jobs, devices, kind="sites"):
    """Returns the variables of each process, and the launcher's messages."""
    command = [sys.executable, "-S", "-c", PROGRAM]
    assert launch.run(command, jobs, devices, **{kind: True}) == 0
    printed = capfd.readouterr()
    lines = sorted(printed.out.splitlines())
    return [json.loads(line[line.index("{") :]) for line in lines], printed.err


@pytest.mark.parametrize(
    ("kind", "devices", "chips", "shape"),
    [("sites", 1, ["0", "1", "2"], "1,1,1"), ("peers", 2, ["0,1", "2,3"], "1,2,1")],
)
def test_each_job_has_its_own_chips_and_port(kind, devices, chips, shape, capfd):
    jobs, _ = launched(capfd, len(chips), devices, kind)
    assert [x["TPU_VISIBLE_CHIPS"] for x in jobs] == chips
    assert {x["TPU_CHIPS_PER_PROCESS_BOUNDS"] for x in jobs} == {shape}
    assert {x["TPU_PROCESS_BOUNDS"] for x in jobs} == {"1,1,1"}
    assert len({x["TPU_PROCESS_PORT"] for x in jobs}) == len(chips)


def test_only_the_users_chips_are_divided(capfd, monkeypatch):
    monkeypatch.setenv("TPU_VISIBLE_CHIPS", "2, 3")
    assert [x["TPU_VISIBLE_CHIPS"] for x in launched(capfd, 2, 1)[0]] == ["2", "3"]


def test_too_few_chips_mean_cpus(capfd):
    jobs, said = launched(capfd, 3, 2)
    assert [x["JAX_PLATFORMS"] for x in jobs] == ["cpu"] * 3
    assert "they need 6 TPU chips, and there are only 4" in said
    assert "pass --devices 1, 2, or 4" in _tpus.obstacle(1, 3)


def test_one_site_and_sites_on_cpus_are_left_alone(capfd, monkeypatch):
    assert "TPU_VISIBLE_CHIPS" not in launched(capfd, 1, 1)[0][0]
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    jobs, said = launched(capfd, 2, 4)
    assert not said
    assert "TPU_VISIBLE_CHIPS" not in jobs[0]


def test_the_processes_of_one_job_do_not_all_claim_the_chips(capfd):
    command = [sys.executable, "-S", "-c", PROGRAM]
    for processes, on_cpus in (2, 2), (1, 0):
        assert launch.run(command, processes) == 0
        printed = capfd.readouterr()
        assert printed.out.count('"JAX_PLATFORMS": "cpu"') == on_cpus
        assert ("start one process" in printed.err) == bool(on_cpus)
