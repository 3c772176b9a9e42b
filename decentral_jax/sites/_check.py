"""`python -m decentral_jax check URL`: whether sites can use a store, and how fast."""

import concurrent.futures
import contextlib
import secrets
from collections.abc import Iterator
from typing import Any

from decentral_jax._core.redaction import redacted_address
from decentral_jax._core.wording import printable
from decentral_jax.sites._protocol import _probe
from decentral_jax.sites._protocol._requests import (
    Create,
    Delete,
    Get,
    List,
    Result,
    Steps,
)
from decentral_jax.sites._runtime._address import folder_of, open_store
from decentral_jax.sites._runtime._attempt import wait_for_attempts
from decentral_jax.sites._runtime._errors import StoreError
from decentral_jax.sites._runtime._store import FIRST_PATIENCE, Driver

PATIENCE = 5.0  # seconds for the first requests, and for the clean-up


def check(address: str) -> int:
    """Prints a report on a store, and returns the exit code."""
    _say(f"store: {redacted_address(address)}")
    try:
        with _opened(address) as store, contextlib.closing(Driver(store)) as driver:
            trial = _Trial(driver)
            try:
                trial.run()
            finally:
                trial.clean_up()
    except (OSError, ValueError) as error:
        _say(f"FAILED: {error}")
        return 1
    except KeyboardInterrupt:
        return 130
    if trial.failed:
        _say(f"FAILED: {', '.join(trial.failed)}. Sites cannot use this store.")
        return 1
    _say("Sites can use this store from this machine. For dj.sites.plan:")
    _say(f"bandwidth={trial.bandwidth:.3g}, latency={trial.latency:.2g}")
    return 0


def _say(line: str) -> None:
    print(printable(line), flush=True)


@contextlib.contextmanager
def _opened(address: str) -> Iterator[Any]:
    """Yields the store, and afterwards removes the folders that it has created."""
    folder = folder_of(address)
    folders = [] if folder is None else [folder, *folder.parents]
    missing = [x for x in folders if not x.exists()]
    try:
        yield open_store(address, create=True)
    finally:
        for created in missing:
            with contextlib.suppress(OSError):  # A run may have begun there.
                created.rmdir()


class _Trial:
    """Runs the parts of the check, and prints a line for each.

    Attributes:
      failed: The names of the parts that have failed.
      bandwidth, latency: As `plan` takes them, if no part has failed.
    """

    def __init__(self, driver: Driver):
        self._driver = driver
        self._name = f"check-{secrets.token_hex(8)}"
        self._running: list[concurrent.futures.Future] = []
        self._has_written = False
        self.failed: list[str] = []
        self.bandwidth = 0.0
        self.latency = 0.0

    def run(self) -> None:
        self._try_rights()
        if self.failed:
            _say("The other parts were not tried.")
            return
        # Each of these parts needs those before it.
        with contextlib.suppress(OSError):
            with self._part("conditional writes"):
                self._wait(_probe.check_store(self._name))
                _show("conditional writes", "ok")
            with self._part("racing writes"):
                self._wait(_probe.check_races(self._name))
                _show("racing writes", "ok")
            with self._part("latency"):
                self._measure_latency()
            with self._part("bandwidth"):
                self._measure_bandwidth()

    def clean_up(self) -> None:
        if not self._has_written:
            return
        # After Ctrl-C or a timeout, a write could still arrive after its deletion.
        concurrent.futures.wait(self._running, FIRST_PATIENCE)
        wait_for_attempts(FIRST_PATIENCE)
        try:
            with self._part("clean-up"):
                self._wait(_probe.remove_all(self._name), PATIENCE)
        except OSError:
            _say(f"Delete any files {_probe.key_of(self._name)}* yourself.")

    def _try_rights(self) -> None:
        key = _probe.key_of(f"{self._name}.rights")
        # These need no file, so that none is written where it could not be removed.
        requests = {
            "list": List(_probe.FOLDER),
            "read": Get(key, 0),
            "delete": Delete(key),
            "write": Create(key, b""),
        }
        for right, request in requests.items():
            if right == "write" and self.failed:
                return
            self._has_written = right == "write"
            try:
                with self._part(right):
                    self._wait(_probe.ask(request), PATIENCE)
                    _show(right, "ok")
            except StoreError as error:
                if not error.cause.depends_on_action:
                    return

    def _measure_latency(self) -> None:
        write, read = self._wait(_probe.measure_latency(self._name))
        self.latency = (write + read) / 2
        _show("latency", f"{1e3 * write:.1f} ms to write, {1e3 * read:.1f} ms to read")

    def _measure_bandwidth(self) -> None:
        # The files grow until they take long enough, so a slow link is no long wait.
        up = down = 0.0
        for nbytes in _probe.FILE_BYTES:
            seconds = self._wait(_probe.measure_bandwidth(self._name, nbytes))
            up, down = (_probe.WIDTH * nbytes / x for x in seconds)
            if max(seconds) >= _probe.ENOUGH_SECONDS:
                break
        self.bandwidth = min(up, down)
        _show("bandwidth", f"{up / 1e6:,.2f} MB/s up, {down / 1e6:,.2f} MB/s down")

    def _wait(self, steps: Steps[Result], patience: float = FIRST_PATIENCE) -> Result:
        self._running = [self._driver.start(steps, patience)]
        return self._running[0].result()

    @contextlib.contextmanager
    def _part(self, name: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.failed.append(name)
            _show(name, f"FAILED: {error}")
            raise


def _show(part: str, result: str) -> None:
    _say(f"{part:<20}{result}")
