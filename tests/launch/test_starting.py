"""The launcher starts processes: their environment, ports, and command line."""

import socket
import sys

import pytest

from decentral_jax import launch
from decentral_jax._processes import _environment
from tests.support.launched import python_command

pytestmark = pytest.mark.usefixtures("repository_on_path")


def test_output_and_environment(capfd):
    show = """
import os, sys
names = "DECENTRAL_JAX_NUM_PROCESSES", "DECENTRAL_JAX_PROCESS_ID"
print(*map(os.environ.get, names), sys.argv[1:])
print(os.environ["JAX_LOCAL_DEVICE_IDS"], end="", file=sys.stderr)
"""
    assert launch.run(python_command(show, "--rate", "1"), processes=3, devices=2) == 0
    out, error = capfd.readouterr()
    assert sorted(out.splitlines()) == [
        f"[{i}] 3 {i} ['--rate', '1']" for i in range(3)
    ]
    assert sorted(error.splitlines()) == ["[0] 0,1", "[1] 2,3", "[2] 4,5"]


def test_ports_belong_to_one_job():
    """Others can listen on them, but the system gives them to nobody else."""
    addresses = launch._free_addresses(3)
    for address in addresses:
        place = _environment.host_and_port(address, "address")
        if sys.platform == "linux":
            with socket.socket() as other, pytest.raises(OSError, match="in use"):
                other.bind(place)
        socket.create_server(place).close()


def test_command_line(capfd, tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import sys; print(sys.argv[1:])")
    assert launch.main(["--processes", "1", str(script), "--processes", "7"]) == 0
    assert launch.main(["--processes", "1", "-m", "this"]) == 0
    out = capfd.readouterr().out
    assert "[0] ['--processes', '7']" in out
    assert "Beautiful is better" in out
    one = ["--processes", "1"]
    for bad, message in (
        (["--processes", "0", "x"], "must be at least 1, got 0"),
        ([*one, "--devices", "0", "x"], "must be at least 1, got 0"),
        ([*one, "--grace", "-1", "x"], "--grace must be at least 0, got -1"),
    ):
        with pytest.raises(SystemExit):
            launch.main(bad)
        assert message in capfd.readouterr().err
