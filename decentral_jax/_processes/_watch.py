"""Monitors the processes of a job, so that no process waits forever for another one.

JAX notices a lost process only after minutes, and then aborts the others without naming
it. Here, each process keeps the connection to process 0 that `_rendezvous` has made. A
thread in each process sends a few bytes per second, which say what the process runs and
how it ends. Process 0 decides whether the job is stuck, and tells the others.
"""

import atexit
import contextlib
import ctypes
import faulthandler
import itertools
import os
import selectors
import signal
import socket
import sys
import threading
import time
from typing import Any

from decentral_jax._core import jax_private
from decentral_jax._core.bounded_json import check_size
from decentral_jax._core.wording import counted, printable
from decentral_jax._processes._calls import calls
from decentral_jax._processes._interrupts import exit_as_interrupted
from decentral_jax._processes._rendezvous import (
    MAX_MESSAGE_BYTES,
    decoded,
    drained,
    encoded,
    own_host,
)

# Seconds for the process that failed to end before the others, so that a launcher sees
# its exit code first.
HEAD_START = 1.0
# Seconds for a process to end after the job has failed.
GRACE = 10.0
# Seconds to wait for a process that has already ended, instead of the full timeout.
ENDED = 30.0
# Seconds of other work after which Ctrl-C no longer waits for the next call.
ELSEWHERE = 2.0


class Watch:
    """Monitors the other processes from one process, by the connections of `meet`.

    A process is lost after `timeout` seconds. `coordinator` is the address on which
    JAX's coordinator will listen.
    """

    def __init__(
        self,
        rank: int,
        processes: int,
        sockets: dict[int, socket.socket],
        timeout: float,
        coordinator: tuple[str, int],
    ):
        self.rank, self.processes, self.timeout = rank, processes, timeout
        self._sockets, self._coordinator = sockets, coordinator
        for connection in sockets.values():
            connection.settimeout(timeout)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._lock = threading.Lock()
        # The last state of each process, and the time at which it entered this state.
        self._said: dict[int, dict[str, Any]] = {}
        self._since: dict[int, float] = {}
        self._seen: dict[int, float] = {}  # the time of each process's last message
        self._ended = False  # whether this process has reached its end
        self._over = threading.Event()  # set after all processes have ended
        self.reason = ""  # why the job has failed
        self._heard = threading.Event()  # set after the job has failed
        self._own_failure = self._explained = False
        # After Ctrl-C: whether no call is chosen yet, the number of calls of each
        # process, and when this process was last busy with calls.
        self._chooses = False
        self._counts: dict[int, int] = {}
        self._last_calling = 0.0
        self._rest = dict.fromkeys(sockets, b"")  # incomplete messages
        self._thread = threading.Thread(
            target=self._run, name="decentral_jax watch", daemon=True
        )

    def start(self) -> None:
        """Starts the thread, and installs the hooks that report failures."""
        hook = sys.excepthook

        def excepthook(kind, error, trace):
            # In an interactive session, the process continues after an exception.
            if not hasattr(sys, "ps1"):
                self.fail(kind, error)
            hook(kind, error, trace)
            self._explain()

        sys.excepthook = excepthook
        # Leave handlers of the program, and ignored signals, as they are.
        in_main = threading.current_thread() is threading.main_thread()
        if in_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._press)
        # A forked child, such as a data loader's worker, must not keep the connections
        # open after this process has died.
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._close)
        if sys.platform == "linux":
            # When process 0 dies, JAX aborts the others immediately, from a thread of
            # its own. The C function `sleep` as the signal handler delays that thread
            # for 6 seconds (SIGABRT's number), in which the watch reports the reason.
            libc = ctypes.CDLL(None)
            libc.signal.argtypes = [ctypes.c_int, ctypes.c_void_p]
            libc.signal.restype = ctypes.c_void_p
            sleep = ctypes.cast(libc.sleep, ctypes.c_void_p)
            libc.signal(int(signal.SIGABRT), sleep)
        self._thread.start()

    def _press(self, number: int, frame: Any) -> None:
        """Handles Ctrl-C: all processes raise KeyboardInterrupt before the same call.

        Each of them would otherwise be at a different step, and what they save would
        not fit together. If Ctrl-C is pressed again, this process does not wait.
        """
        alone = self.reason or self._ended or not self._thread.is_alive()
        if alone or calls.pressed:
            calls.forget()
            signal.default_int_handler(number, frame)
        calls.pressed = time.monotonic() > calls.passed_on_until

    def _arrange(self) -> None:
        """Continues to handle Ctrl-C, at regular intervals."""
        if calls.asks:
            self._hold()
        if not calls.elsewhere:
            self._last_calling = time.monotonic()
        elif time.monotonic() - self._last_calling > ELSEWHERE:
            # All processes are between the same calls, and there may be no further one.
            self._last_calling = time.monotonic()
            calls.pressed = True
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    def _hold(self) -> None:
        """Lets no call begin until all processes know before which one they raise.

        Process 0 collects their numbers of calls. Its own makes the others hold theirs.
        """
        if not self._chooses:
            self._chooses = True
            count = {"count": calls.hold(), "held": True}
            self._send(count)
            if self.rank == 0:
                self._note(0, count)

    def fail(self, kind: type[BaseException], error: BaseException | None) -> None:
        """Reports an uncaught exception of this process to the others."""
        text = " ".join(str(error).split())
        text = text if len(text) < 500 else text[:500] + "..."
        # An exception such as "Gloo: connection closed by peer" may be a consequence of
        # another process's end, which the watch learns about within a moment.
        self._heard.wait(0.5)
        self._own_failure = not self.reason
        text = f"{kind.__name__}: {text}" if text else kind.__name__
        self._tell(f"process {self.rank} raised {text}")

    def leave(self) -> None:
        """Waits at exit until all processes have ended, or the job has failed."""
        failed = True
        try:
            if not self.reason and self._thread.is_alive():
                self._ended = True
                self._send({**calls.state(), "ended": True})
                self._over.wait()
            failed = bool(self.reason)
            self._explain()
            if failed:
                self._outlast()
            elif calls.pressed:  # The program has ended before its next call.
                exit_as_interrupted()
        finally:
            if failed:
                _abandon()

    def _outlast(self) -> None:
        """Lets the process that failed end first, because launchers return its code.

        Process 0 also waits for all others, which the end of its coordinator aborts.
        """
        deadline = time.monotonic() + GRACE / 2
        while self.rank == 0 and self._sockets and time.monotonic() < deadline:
            for rank, connection in list(self._sockets.items()):
                if drained(connection):
                    self._sockets.pop(rank, None)
            time.sleep(0.05)
        if not (self._own_failure or self._ended):
            time.sleep(HEAD_START / 2)

    def _close(self) -> None:
        for connection in self._sockets.values():
            connection.close()
        self._sockets = {}

    def _send(self, message: dict[str, Any]) -> None:
        """Sends a message to process 0, or from there to all others."""
        with self._lock:
            for connection in list(self._sockets.values()):
                with contextlib.suppress(OSError):  # The connection is closed.
                    connection.sendall(encoded(message))

    def _tell(self, reason: str) -> None:
        """Tells the others why the job has failed. Only the first reason counts."""
        if not self.reason:
            self.reason = reason
            self._heard.set()
            self._send({"failed": reason})

    def _run(self) -> None:
        """Sends and receives states until all processes end or the job fails."""
        if self.rank == 0:
            self._await_coordinator()
        beat = min(1.0, self.timeout / 5)  # seconds between two messages
        self._seen = dict.fromkeys(self._sockets, time.monotonic())
        with selectors.DefaultSelector() as selector:
            for rank, connection in list(self._sockets.items()):
                selector.register(connection, selectors.EVENT_READ, rank)
            due = last = time.monotonic()
            # After all have ended, connections close because processes end.
            while not self.reason and not self._over.is_set():
                # Send this process's own state at regular intervals.
                if time.monotonic() >= due:
                    due = time.monotonic() + beat
                    own = {**calls.state(), "ended": self._ended}
                    self._note(self.rank, own)
                    self._send(own)
                self._arrange()
                for key, _ in selector.select(min(beat, 0.2)):
                    self._receive(key.data)
                last, before = time.monotonic(), last
                if last - before > 3 * beat + 1:
                    # This process was stopped, maybe together with the others, so their
                    # silence means nothing: restart all clocks.
                    self._seen = dict.fromkeys(self._seen, last)
                    self._since = dict.fromkeys(self._since, last)
                # Report processes that have been silent for too long.
                for rank, when in self._seen.items():
                    silent = time.monotonic() - when
                    if silent > self.timeout + 2 * beat:
                        self._tell(
                            f"process {rank} has not been heard from for "
                            f"{counted(round(silent), 'second')}: it is stopped, or "
                            "the network to it is down"
                        )
                if self.rank == 0:
                    self._judge()
        if not self._over.is_set():
            self._end_process()

    def _receive(self, rank: int) -> None:
        self._seen[rank] = time.monotonic()
        try:
            data = self._sockets[rank].recv(65536)
        except (OSError, KeyError):
            data = b""
        # No data means that the process has closed the connection.
        if not data:
            self._tell(
                f"process {rank} ended without an exception, as if it was killed, ran "
                "out of memory or called os._exit"
            )
        *lines, self._rest[rank] = (self._rest[rank] + data).split(b"\n")
        try:
            messages = [decoded(line) for line in lines]
            check_size(len(self._rest[rank]), MAX_MESSAGE_BYTES)
        except ValueError as error:
            self._tell(f"process {rank} sent a message that cannot be read: {error}")
            return
        for message in messages:
            self._note(rank, message)

    def _await_coordinator(self) -> None:
        """Lets the others continue after JAX's coordinator listens, in process 0."""
        host, port = self._coordinator
        local = {"::": "localhost", "0.0.0.0": "127.0.0.1", "": "localhost"}
        deadline = time.monotonic() + min(10.0, self.timeout)
        while time.monotonic() < deadline and not self.reason:
            with contextlib.suppress(OSError):
                address = local.get(host, host), port
                socket.create_connection(address, timeout=1).close()
                break
            time.sleep(0.01)
        self._send({"go": True, "host": own_host(self._sockets.values())})

    def _note(self, rank: int, message: dict[str, Any]) -> None:
        if "failed" in message:
            self._tell(message["failed"])
        elif "over" in message:
            self._over.set()
        elif "held" in message:
            self._hold()
            self._counts[rank] = message["count"]
            if self.rank == 0 and len(self._counts) == self.processes:
                # Whoever has begun fewer calls makes the others first, because the
                # results of the other processes depend on them.
                last = {"interrupt_after": max(self._counts.values())}
                self._send(last)
                self._note(0, last)
        elif "interrupt_after" in message:
            self._chooses, self._counts = False, {}
            calls.interrupt(message["interrupt_after"])
        elif self._said.get(rank) != message:
            self._said[rank] = message
            self._since[rank] = time.monotonic()

    def _judge(self) -> None:
        """Decides in process 0 whether the job is over or stuck.

        It is stuck if a process waits in a call that another one does not make in time.
        """
        said, now = dict(self._said), time.monotonic()
        if len(said) == self.processes and all(s["ended"] for s in said.values()):
            self._send({"over": True})
            self._over.set()
            return
        # Compare each waiting process with every other process.
        for (waits, a), (other, b) in itertools.permutations(said.items(), 2):
            # Both processes must have been in their states for the whole time.
            limit = min(self.timeout, ENDED) if b["ended"] else self.timeout
            since = max(self._since[waits], self._since[other])
            if not a["waiting"] or now - since < limit:
                continue
            last = f"call {b['count']} ({b['name']})" if b["count"] else "no call"
            late = (
                f"process {other} did not reach call {a['count']} ({a['name']}) within "
                f"{counted(limit, 'second')}, but process {waits} is waiting in it; "
                f"process {other}"
            )
            # The other process has not reached the call, or is in another one.
            if b["count"] < a["count"] and not b["waiting"]:
                how = "ended" if b["ended"] else "is running other code"
                if now - self._seen.get(other, now) > self.timeout / 2:
                    how = "no longer answers"
                self._tell(f"{late} {how} after {last}")
            elif b["count"] == a["count"] and b["name"] != a["name"]:
                self._tell(f"{late} is waiting in {last}")

    def _explain(self) -> None:
        """Prints why this process ends, once, if another process is the reason."""
        with self._lock:
            if self._own_failure or self._explained or not self.reason:
                return
            self._explained = True
        reason = printable(self.reason).removesuffix(".")
        text = f"decentral_jax: process {self.rank} ends because {reason}.\n"
        # The main thread may hold the lock of `sys.stderr`.
        with contextlib.suppress(OSError):
            os.write(2, text.encode())

    def _end_process(self) -> None:
        """Ends this process after the job has failed."""
        if self._own_failure:
            time.sleep(GRACE)
            os._exit(1)
        if not self._ended:
            time.sleep(HEAD_START)
            self._outlast()
        self._explain()
        if self._ended:
            # The main thread has reached its end: let it exit with its own code.
            self._over.set()
            time.sleep(GRACE)
        with contextlib.suppress(Exception):
            sys.stdout.flush()
        os._exit(1)


def _abandon() -> None:
    """Lets this process exit without JAX's shutdown, which waits for all processes."""
    jax_private.skip_shutdown()
    # Exit after GRACE seconds even if Python's own finalization hangs.
    nowhere = os.open(os.devnull, os.O_WRONLY)
    faulthandler.dump_traceback_later(GRACE, exit=True, file=nowhere)
    # glibc passes the exit code to `on_exit` handlers. `_exit` ends the process before
    # the destructors of C++ libraries, which wait for their threads.
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):
        libc.on_exit(ctypes.cast(libc._exit, ctypes.c_void_p), None)


_watch: Watch | None = None


def begin(watch: Watch) -> None:
    global _watch
    _watch = watch
    watch.start()


@atexit.register
def _leave() -> None:
    # It runs before JAX's own handler, which the import of JAX has registered earlier.
    if _watch is not None:
        _watch.leave()
