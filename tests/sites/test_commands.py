"""What the commands need from their machine, and the files that they leave there."""

import os
import stat
import subprocess
import sys
import unittest.mock
from xml.etree import ElementTree

import jax
import pytest
import safetensors

from decentral_jax.sites import __main__ as command
from tests.support.sites.counting import ZEROS, Site
from tests.support.waiting import LONGEST_WAIT


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A run with rounds, and no snapshot, so that its model has to be computed."""
    folder = tmp_path_factory.mktemp("run")
    with Site(ZEROS, folder) as site:
        site.leave(site.sync(site.params + 1, metrics={"a\x1b\0\uffff<&": 1.0}))
    return str(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "decentral_jax.sites RUN --export new",
        "decentral_jax check new",
        "decentral_jax.peers key",
        "decentral_jax.launch --sites 1 -m decentral_jax",
    ],
)
def test_commands_leave_the_accelerator_alone(arguments, run, tmp_path):
    """A platform that does not exist stands for one that another process uses."""
    words = [run if x == "RUN" else x for x in arguments.split()]
    done = subprocess.run(
        [sys.executable, "-m", *words],
        env=os.environ | {"JAX_PLATFORMS": "busy,cpu"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=LONGEST_WAIT,
    )
    assert done.returncode == 0, done.stderr


@pytest.fixture
def set_platforms():
    before = jax.config.jax_platforms
    yield lambda platforms: jax.config.update("jax_platforms", platforms)
    jax.config.update("jax_platforms", before)


@pytest.mark.slow
def test_a_program_that_exports_keeps_its_platforms(run, tmp_path, set_platforms):
    set_platforms("tpu,cpu")  # JAX has started its CPU already.
    assert command.main([run, "--export", str(tmp_path / "new")]) == 0
    assert jax.config.jax_platforms == "tpu,cpu"


@pytest.mark.parametrize(
    ("platforms", "advice"),
    [("tpu", "=tpu,cpu[.]"), ("tpu,cpu", "=cpu[.].*in use"), (None, "=cpu[.].*in use")],
)
def test_the_advice_fits_the_platforms(platforms, advice, tmp_path, set_platforms):
    set_platforms(platforms)
    failure = RuntimeError("in use")
    with (
        unittest.mock.patch.object(jax, "local_devices", side_effect=failure),
        pytest.raises(RuntimeError, match=f"JAX_PLATFORMS{advice}"),
    ):
        Site(ZEROS, tmp_path, period=1)


@pytest.mark.medium
def test_all_files_follow_the_umask(run, tmp_path):
    before = os.umask(0o002)
    try:
        for option, name in ("--export", "a"), ("--plot", "b.svg"), ("--fork", "c"):
            assert command.main([run, option, str(tmp_path / name)]) == 0
    finally:
        os.umask(before)
    files = [x for x in tmp_path.rglob("*") if x.is_file()]
    assert {stat.S_IMODE(x.stat().st_mode) for x in files} == {0o664}


@pytest.mark.each_commit
def test_a_failed_export_leaves_no_file(run, tmp_path, monkeypatch, capsys):
    full = unittest.mock.Mock(side_effect=safetensors.SafetensorError("No space left"))
    monkeypatch.setattr("safetensors.numpy.save_file", full)
    assert command.main([run, "--export", str(tmp_path / "new")]) == 1
    assert "enough room. It says: No space left" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


@pytest.mark.medium
def test_a_plot_spells_out_control_characters(run, tmp_path):
    assert command.main([run, "--plot", str(tmp_path / "a.svg")]) == 0
    ElementTree.parse(tmp_path / "a.svg")
    assert r"a\x1b\x00\uffff" in (tmp_path / "a.svg").read_text()
