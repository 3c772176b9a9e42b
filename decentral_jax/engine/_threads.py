"""Workers as threads of this process."""

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax

from decentral_jax.engine._programs import Device, Gradients, Model
from decentral_jax.engine._worker import (
    Failed,
    Report,
    Skipping,
    Worker,
    callers_settings,
)

logger = logging.getLogger(__name__)


class Threads:
    """Workers as threads whose JAX programs run in parallel.

    They take turns on the devices, and send their gradients to `master`. `drawn` is
    the number of batches to skip per worker.
    """

    def __init__(
        self,
        compute: Callable[..., Any],
        batches: Callable[[int], Iterator[Any]],
        drawn: Sequence[int],
        devices: Sequence[Device],
        master: Device,
    ):
        self._gradients = gradients = Gradients(compute)
        # Threads do not inherit settings from the caller's `with` blocks.
        self._settings = callers_settings()
        self._workers = [
            Worker(i, batches, gradients, devices[i % len(devices)], master, skipped)
            for i, skipped in enumerate(drawn)
        ]
        # The queue stays short, because each worker has at most one unread report.
        self._reports: queue.SimpleQueue[Report] = queue.SimpleQueue()
        # Each inbox receives models, or None to stop.
        self._inboxes: dict[int, queue.SimpleQueue[Model | None]] = {}
        self._threads: list[threading.Thread] = []

    def start(self, worker: int) -> None:
        """Starts or restarts a worker, which draws a batch."""
        self._inboxes[worker] = inbox = queue.SimpleQueue()
        name = f"decentral_jax worker {worker}"
        thread = threading.Thread(
            target=self._work, args=(worker, inbox), name=name, daemon=True
        )
        self._threads.append(thread)
        thread.start()

    def prepare(self, worker: int, model: Model, batch: Any) -> None:
        """Compiles a worker's gradient with the JAX settings of the caller's thread."""
        self._gradients.prepare(self._workers[worker].device, model, batch)

    def send(self, worker: int, model: Model) -> None:
        """Makes a worker compute the gradient of its next batch."""
        self._inboxes[worker].put(model)

    def next_report(self, timeout: float) -> Report:
        """Returns the next report to arrive; raises `queue.Empty` after the timeout."""
        return self._reports.get(timeout=timeout)

    def stop(self, seconds: float) -> None:
        """Stops all threads, and waits for up to `seconds` in total."""
        for inbox in self._inboxes.values():
            inbox.put(None)
        deadline = time.monotonic() + seconds
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        left = [thread.name for thread in self._threads if thread.is_alive()]
        if left:
            logger.info("threads still running: %s", ", ".join(left))

    def _work(self, index: int, inbox: "queue.SimpleQueue[Model | None]") -> None:
        """Runs one worker until it is stopped or fails; the thread's main function."""
        worker = self._workers[index]
        try:
            with contextlib.ExitStack() as settings:
                for name, value in self._settings.items():
                    # Such as `jax.enable_x64`.
                    setting = getattr(jax, name.removeprefix("jax_"))
                    settings.enter_context(setting(value))
                while isinstance(report := worker.start(), Skipping):
                    self._reports.put(report)
                self._reports.put(report)
                while (model := inbox.get()) is not None:
                    model = worker.own_copy(model)  # so that the master's can be freed
                    self._reports.put(worker.compute(model))
                    del model
        except BaseException as error:
            # Report SystemExit, too: without a report, the master would wait.
            self._reports.put(Failed(index, error))
