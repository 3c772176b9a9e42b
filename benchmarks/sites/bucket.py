"""An S3 server for measurements and tests, started by the recipe of the manual."""

import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from experiments.errors import UsageError

RECIPE = Path(__file__).parents[2] / "docs/recipes/serve_bucket.sh"


def is_installed() -> bool:
    """Returns whether the programs of the recipe are there."""
    return all(map(shutil.which, ["weed", "socat", "openssl"]))


def _free_port() -> int:
    """Returns a port that is free with all that the recipe derives from it."""
    for port in random.sample(range(12_000, 22_000, 5), 100):
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            for offset in *range(5), *range(10_001, 10_005):
                stack.enter_context(socket.socket()).bind(("127.0.0.1", port + offset))
            return port
    raise UsageError("no ports are free on loopback: end other servers.")


class Bucket:
    """Context manager of the bucket s3://runs, with TLS and a key.

    Args:
      folder: Where it keeps its files.
      address: The only one at which it listens.
      prefix: Words that start a command on its host.
      volume_mb: Size of the files in which SeaweedFS keeps objects.
    """

    def __init__(
        self,
        folder: Path,
        address: str = "127.0.0.1",
        prefix: Sequence[str] = (),
        volume_mb: int = 1000,
    ):
        if not is_installed():
            raise UsageError(
                "weed, socat, or openssl is missing: install seaweedfs, socat, and "
                "openssl from conda-forge, and put them on the PATH."
            )
        self.folder = folder
        self.port = _free_port()
        self._words = [*prefix, "bash", RECIPE, folder, address, str(self.port)]
        self._variables = {"LISTEN": address, "VOLUME_MB": str(volume_mb)}

    def __enter__(self) -> "Bucket":
        # After some starts, SeaweedFS 4.18 keeps a core busy, which spoils timings.
        for _ in range(10):
            self.start()
            before = self._cpu_seconds()
            time.sleep(1)
            if self._cpu_seconds() - before < 0.3:
                return self
            self.kill()
        raise RuntimeError("SeaweedFS is busy after each start")

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        """Starts the server, and waits until it listens."""
        self._server = subprocess.Popen(
            self._words,
            env=os.environ | self._variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        assert self._server.stdout
        if not (line := self._server.stdout.readline()).startswith(b"ready"):
            self.kill()
            logs = [x.read_text(errors="replace") for x in self.folder.glob("*.log")]
            ends = "\n".join(log[-2000:] for log in logs)
            raise RuntimeError(f"the bucket has not started: {line.decode()}{ends}")

    def kill(self) -> None:
        """Ends the server without warning."""
        if self._server.returncode is None:
            os.killpg(self._server.pid, signal.SIGKILL)
            self._server.communicate()
            time.sleep(1)  # SeaweedFS holds its ports until its memory is freed

    def _cpu_seconds(self) -> float:
        """Returns the CPU time of the server's processes."""
        ticks = 0
        for path in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                fields = path.read_text().rpartition(")")[2].split()
                group, user, system = (int(fields[k]) for k in (2, 11, 12))
                ticks += (user + system) * (group == self._server.pid)
        return ticks / os.sysconf("SC_CLK_TCK")

    def variables(self) -> dict[str, str]:
        """Returns what the file for sites sets: the address, keys, and certificate."""
        words = [
            "bash",
            "-c",
            'source "$1" && env',
            "-",
            self.folder / "site/bucket.env",
        ]
        lines = subprocess.check_output(words, env={"PATH": os.defpath}, text=True)
        pairs = (line.partition("=") for line in lines.splitlines())
        return {name: value for name, _, value in pairs if name.startswith("AWS_")}
