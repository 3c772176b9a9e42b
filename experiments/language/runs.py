"""Trains with one call, and resumes where an interrupted command has stopped."""

import itertools
import shutil
import time
from pathlib import Path

from rich.console import Console

from decentral_jax.checkpoints import Checkpoints
from experiments.suite.calls import Call, Job
from experiments.suite.program import Program
from experiments.training.resuming import Memory

SECONDS_BETWEEN_SAVES = 600


class Runs:
    """The runs of a job with one call, which share a compiled step."""

    def __init__(self, name: str, job: Job, call: Call, memory: Memory, log: Console):
        self._name = name
        self._program = Program(job, call)
        self._memory = memory
        self._log = log

    def loss(self, rate: float, seed: int) -> float:
        """Returns the held-out loss at the end of a run."""
        title = f"{self._name}, rate {rate:g}, seed {seed}"
        folder = self._memory.unfinished(title).with_suffix(".checkpoints")
        start = time.monotonic()
        stored = self._memory.recall(
            title, lambda: {"loss": self._train(rate, seed, folder)}
        )
        if folder.exists():
            shutil.rmtree(folder)
        seconds = time.monotonic() - start
        self._log.print(f"{title}: {stored['loss']:.4f}, after {seconds:.0f} s")
        return float(stored["loss"])

    def models_sent(self) -> float:
        """Returns those of a worker per step."""
        stored = self._memory.recall(
            f"{self._name}, sent", lambda: {"sent": self._program.models_sent()}
        )
        return float(stored["sent"])

    def _train(self, rate: float, seed: int, folder: Path) -> float:
        program = self._program
        done, state = 0, program.start(rate, seed)
        with Checkpoints(folder, program.workers, keep=1) as checkpoints:
            if found := checkpoints.restore(state):
                done, state = found.step, found.state
            saved_at = time.monotonic()
            for batch in itertools.islice(program.batches(seed), done, None):
                state = program.step(state, batch)
                done += 1
                if time.monotonic() - saved_at >= SECONDS_BETWEEN_SAVES:
                    checkpoints.save(done, state)
                    saved_at = time.monotonic()
        return program.held_out_loss(state)
