"""Carries out the protocol's requests on a bucket or a folder, through obstore."""

import asyncio
import concurrent.futures
import contextlib
import functools
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from decentral_jax._core.wording import printable
from decentral_jax.sites._protocol._requests import (
    Compute,
    Create,
    Delete,
    Exists,
    Get,
    List,
    Modified,
    Oversized,
    Request,
    Result,
    Sleep,
    Steps,
    Together,
)
from decentral_jax.sites._protocol._troubles import Troubles
from decentral_jax.sites._runtime import _errors, _folder
from decentral_jax.sites._runtime._address import LocalStore, obstore, open_store
from decentral_jax.sites._runtime._attempt import Attempt, expect
from decentral_jax.sites._runtime._identity import RunGuard
from decentral_jax.sites._runtime._traffic import Durations, Traffic

__all__ = ["FIRST_PATIENCE", "PATIENCE", "Driver", "open_store"]

# Seconds for which a request is repeated, and between two attempts at most.
PATIENCE = 3600.0
FIRST_PATIENCE = 30.0  # at the start, when the address may be wrong
LONGEST_PAUSE = 10.0
# Seconds after which an unanswered request is sent again. They double each time, so
# that a store that is merely slow gets its turn.
FIRST_SILENCE = 20.0  # racing writes have taken 18 on SeaweedFS
LONGEST_SILENCE = 320.0
# Late requests that are sent again at a time. More would crowd a link that has slowed.
MOST_REPEATED = 4

ACTIONS: dict[type, _errors.Action] = {
    Get: "read",
    Exists: "read",
    Modified: "read",
    Create: "write",
    List: "list",
    Delete: "delete",
}


class Driver:
    """Runs parts of the protocol in a thread of its own, until it is closed.

    They take turns where they yield, and each request waits in a further thread.

    Attributes:
      traffic: Its requests so far.
      troubles: Those of the store, to which a site adds its own.
    """

    def __init__(self, store: Any):
        self._store = store
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(concurrent.futures.ThreadPoolExecutor(1))
        self._thread = threading.Thread(target=self._serve, name="site", daemon=True)
        self._thread.start()
        self._has_worked: set[tuple[str, str]] = set()  # see `_right_for`
        self._guard = RunGuard(
            store,
            lambda request: _answer(request, store),
            functools.partial(_metadata, store),
        )
        self._durations = Durations()
        self._repeating = asyncio.Semaphore(MOST_REPEATED)
        self.traffic = Traffic()
        self.troubles = Troubles()

    def start(
        self, steps: Steps[Result], patience: float = PATIENCE
    ) -> concurrent.futures.Future[Result]:
        """Starts a part of the protocol.

        Its result is an `OSError` if a request fails for `patience` seconds, or for a
        cause that does not pass; see `_errors.CAUSES`.
        """
        return asyncio.run_coroutine_threadsafe(self._run(steps, patience), self._loop)

    def close(self) -> None:
        """Ends all parts where they are, without waiting for the store."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.get_loop().run_forever()

    async def _run(self, steps: Steps[Result], patience: float) -> Result:
        answer = None
        while True:
            try:
                request = steps.send(answer)
            except StopIteration as end:
                return end.value
            if isinstance(request, Together):
                answer = await self._run_together(request, patience)
            elif isinstance(request, Compute):
                answer = await self._loop.run_in_executor(None, request.function)
            elif isinstance(request, Sleep):
                await asyncio.sleep(request.seconds)
                answer = time.monotonic()
            else:
                answer = await self._insist(request, patience)

    async def _run_together(self, request: Together, patience: float) -> list[Any]:
        results: list[Any] = [None] * len(request.parts)
        waiting = enumerate(request.parts)

        async def work() -> None:
            for number, steps in waiting:
                results[number] = await self._run(steps, patience)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(request.width, len(results))):
                    group.create_task(work())
        except ExceptionGroup as errors:
            first = errors.exceptions[0]
            raise first from first.__cause__
        return results

    async def _insist(self, request: Any, patience: float) -> Any:
        """Repeats a request until the store answers."""
        action = ACTIONS[type(request)]
        right = self._right_for(action, request[0])
        start = time.monotonic()
        silence = FIRST_SILENCE
        pause = 0.0
        troubles: set[str] = set()
        while True:
            try:
                answer = await self._send(request, silence)
                self._has_worked.add(right)
                for trouble in troubles:
                    self.troubles.clear(trouble)
                return answer
            except BaseException as error:  # obstore's panics are no `Exception`
                if not _errors.is_of_store(error):
                    raise
                failure = _errors.explain(error, action)
                has_worked = right in self._has_worked
                if not _errors.is_retried(failure.cause, has_worked, self._store):
                    raise failure from None  # the client's error may hold secrets
                if not isinstance(error, TimeoutError) and await self._is_taken(
                    request
                ):
                    return False
                # With any patience, one long attempt is not the only one.
                is_owed_a_retry = patience > 0 and pause == 0
                if time.monotonic() - start >= patience and not is_owed_a_retry:
                    raise _errors.explain(error, action, patience) from None
                if isinstance(error, TimeoutError):
                    silence = min(2 * silence, LONGEST_SILENCE)
                troubles.add(self._warn(failure))
            pause = min(2 * pause + 0.1, LONGEST_PAUSE)
            await asyncio.sleep(pause)

    def _warn(self, failure: _errors.StoreError) -> str:
        """Notes a failure as a trouble, and returns its name."""
        name = f"store_{failure.cause.name}".replace(" ", "_")
        message = "the store fails, and is asked again: %s (%s)"
        said = printable(failure.said)
        self.troubles.note(name, time.monotonic(), message, said, failure.advice)
        return name

    def _right_for(self, action: str, key: str) -> tuple[str, str]:
        """Returns what a store must allow. Each subfolder has an owner of its own."""
        is_folder = isinstance(self._store, LocalStore)
        return action, key.partition("/")[0] if is_folder else ""

    async def _send(self, request: Any, silence: float) -> Any:
        """Sends a request, and a second time beside the first if that one is late."""

        async def attempt() -> Any:
            self.traffic.note_request(request)
            start = time.monotonic()
            send = functools.partial(self._guard.answer, request)
            answer = await Attempt(send, silence).answer()
            self._durations.note(request, answer, time.monotonic() - start)
            self.traffic.note_answer(answer)
            return answer

        # A disk gains nothing by a second request.
        is_folder = isinstance(self._store, LocalStore)
        if is_folder or (late := self._durations.too_long(request)) is None:
            return await attempt()
        attempts = [asyncio.ensure_future(attempt())]
        try:
            has_ended = (await asyncio.wait(attempts, timeout=late))[0]
            if has_ended or self._repeating.locked():
                return await attempts[0]
            async with self._repeating:
                self.traffic.repeated_requests += 1
                attempts.append(asyncio.ensure_future(attempt()))
                ended, _ = await asyncio.wait(attempts, return_when="FIRST_COMPLETED")
                answered = [x for x in ended if x.exception() is None]
                return await (answered or attempts)[0]
        finally:
            for other in attempts:
                if not other.cancel() and not other.cancelled():
                    other.exception()  # or else asyncio would log it

    async def _is_taken(self, request: Request) -> bool:
        """Returns whether a write that has failed is one to a name that exists.

        GCS and R2 answer the loser of a race as if they were overloaded.
        """
        if not isinstance(request, Create):
            return False
        try:
            return await self._send(Exists(request.key), FIRST_SILENCE)
        except BaseException as error:
            if not _errors.is_of_store(error):
                raise
            return False


def _answer(request: Request, store: Any) -> Any:
    """Sends a request once, and returns its answer."""
    match request:
        case Get(key, max_bytes):
            with _unless_missing():
                found = obstore.get(store, key)
                if found.meta["size"] > max_bytes:
                    return Oversized()
                expect(found.meta["size"])
                return bytes(found.bytes())
        case Exists(key):
            return _metadata(store, key) is not None
        case Modified(key):
            if (metadata := _metadata(store, key)) is not None:
                return metadata["last_modified"].timestamp()
        case Create(key, content):
            expect(len(content))
            if isinstance(store, LocalStore):
                return _folder.create(store.prefix or Path("/"), key, content)
            with contextlib.suppress(obstore.exceptions.AlreadyExistsError):
                obstore.put(store, key, content, mode="create")
                return True
            return False
        case List(folder):
            names = []
            for page in obstore.list(store, folder, chunk_size=1000):
                names += [entry["path"].removeprefix(f"{folder}/") for entry in page]
                expect(0)
            return names
        case Delete(key) if isinstance(store, LocalStore):
            _folder.delete(store.prefix or Path("/"), key)
        case Delete(key):
            with _unless_missing():
                obstore.delete(store, key)
    return None


def _metadata(store: Any, key: str) -> Any:
    """Returns what a store knows about a file; None if it is missing."""
    with _unless_missing():
        try:
            return obstore.head(store, key)
        except obstore.exceptions.BaseError as error:
            if "status code: 4" not in str(error):
                raise
        # The answer to HEAD has no body, so only GET tells why it is refused.
        return obstore.get(store, key).meta
    return None


@contextlib.contextmanager
def _unless_missing() -> Iterator[None]:
    """Suppresses the error for a missing file, but not that for a missing bucket."""
    try:
        yield
    except FileNotFoundError as error:
        if _errors.cause_of(error, "read").name in ("no such bucket", "no keys"):
            raise
