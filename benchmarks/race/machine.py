"""What the programs of the race share: a machine's text, its pace, and its reports.

A machine's arguments are the folder of its heat, and its number. It talks to
`benchmarks.race.heat` through files in that folder.
"""

import json
import sys
import time
from pathlib import Path

import numpy as np

from benchmarks.race.task import STEP_SECONDS, TASK, rate_share

LONGEST_START = 1800.0  # seconds


class Machine:
    """One machine of a heat.

    A step has two parts. The computation is padded to a fixed time, by `pace`. The time
    from there to `resume` is communication, and counts in full.

    Attributes:
      number: Its number, from 0.
      task: What it trains.
      program: The name of the program that it runs.
      settings: Those of that program.
      addresses: Of all machines.
      first: The initial parameters, by their paths.
      slowness: How many times as long its steps take as those of a usual machine.
      slow_motion: The real seconds for one second of the race.
      has_returned: Whether it was killed earlier in this heat.
    """

    def __init__(self) -> None:
        self._folder = Path(sys.argv[1])
        self.number = int(sys.argv[2])
        order = json.loads((self._folder / "order.json").read_text())
        self.task = TASK
        self.program = order["program"]
        self.settings = order["settings"]
        self.addresses = order["addresses"]
        self.first = dict(np.load(self._folder / "first.npz"))
        self.slowness = order["slowness"][self.number]
        self.slow_motion = order["slow_motion"]
        self._step_seconds = STEP_SECONDS * self.slowness * self.slow_motion
        self._rows = np.load(self._folder / "rows.npy", mmap_mode="r")
        # One line per step. A machine that returns goes on with text that it has not
        # read.
        self._log = (self._folder / f"{self.number}.steps").open("a+", buffering=1)
        self._log.seek(0)
        self._taken = len(self._log.readlines())
        self.has_returned = self._taken > 0

    def batch(self) -> np.ndarray:
        """Returns the tokens of the present step, `[BATCH, CONTEXT + 1]`."""
        return self._rows[self.number, self._taken].astype(np.int32)

    def rate(self, step: int) -> float:
        """Returns the learning rate of a step of the run."""
        return self.settings["rate"] * rate_share(step, self.settings["steps"])

    def wait_for_start(self) -> None:
        """Says that it has compiled and connected, and waits for the others."""
        (self._folder / f"{self.number}.ready").touch()
        signal = self._folder / "start"
        deadline = time.monotonic() + LONGEST_START
        while not signal.exists():
            if time.monotonic() > deadline:
                raise TimeoutError("the other machines have not started")
            time.sleep(0.05)
        self._start = float(signal.read_text())
        self._due = max(self._start, time.monotonic()) + self._step_seconds

    def seconds(self) -> float:
        """Returns the seconds of the race since the start of the heat."""
        return (time.monotonic() - self._start) / self.slow_motion

    def pace(self) -> None:
        """Ends the computation of a step at its fixed time."""
        spare = self._due - time.monotonic()
        self._is_late = spare < 0
        time.sleep(max(spare, 0))
        self._paced = time.monotonic()

    def resume(self) -> None:
        """Ends and logs a step. The next one makes up for a late computation."""
        waited = time.monotonic() - self._paced
        self._due += waited + self._step_seconds
        self._taken += 1
        line = self.seconds(), waited / self.slow_motion, int(self._is_late)
        print(*line, file=self._log)

    def end(self, params: dict[str, np.ndarray]) -> None:
        """Stops the clock, and hands in the model."""
        seconds = self.seconds()
        np.savez(self._folder / f"{self.number}.npz", allow_pickle=False, **params)
        (self._folder / f"{self.number}.part").write_text(str(seconds))
        (self._folder / f"{self.number}.part").rename(
            self._folder / f"{self.number}.seconds"
        )
