"""Prints the output of several processes, each line with the number of its process."""

import codecs
import collections
import contextlib
import os
import re
import selectors
import threading
import time
from typing import IO

# Gloo prints dozens of such lines, which carry no information: a process that fails to
# connect raises an error. Threads print at the same time, so that parts of them mix.
_GLOO = "[Gloo] Rank "
_NOISE = re.compile(
    rf"({re.escape(_GLOO)}|is connected to |peer ranks\.|"
    r"Expected number of connected peer ranks is : |\d|\s)*"
)

# The end of a piece of output: a newline, or a carriage return of a progress bar.
_END = re.compile(r"\n|\r(?!\n|\Z)")


class _Stream:
    """Standard output or standard error of one member, with its unprinted text."""

    def __init__(self, source: IO[bytes], sink: IO[str] | None, rank: int):
        self.source, self.sink, self.rank = source, sink, rank
        self.decode = codecs.getincrementaldecoder("utf-8")("replace").decode
        self.rest, self.since = "", 0.0
        self.returned = False  # whether the last piece ended with a carriage return
        self.noise = 0  # lines of Gloo's that have begun, but not ended


class Relay(threading.Thread):
    """Thread that prints the members' output, prefixed with the process's number.

    It prints complete lines, so that output does not mix within a line, and incomplete
    ones, such as a prompt, after `HOLD` seconds.
    """

    HOLD = 0.5  # seconds

    def __init__(self):
        super().__init__(name="decentral_jax output")
        self.broken = False
        self._warned = False  # that output is lost
        self._selector = selectors.DefaultSelector()
        self._stopped = threading.Event()
        # Streams that the thread does not watch yet.
        self._added: collections.deque[_Stream] = collections.deque()
        # For each sink with an open line, the stream that wrote its last piece.
        self._open: dict[IO[str] | None, _Stream] = {}

    def add(self, source: IO[bytes] | None, sink: IO[str] | None, rank: int) -> None:
        """Adds a member's output to be printed to `sink`."""
        assert source is not None
        if sink is not None:
            # A slow reader must delay the output, not lose it.
            with contextlib.suppress(OSError, ValueError):
                os.set_blocking(sink.fileno(), True)
        self._added.append(_Stream(source, sink, rank))

    def stop(self) -> None:
        """Prints the remaining output and stops, even if a child holds a pipe open."""
        self._stopped.set()
        if self.is_alive():
            self.join()
        self._watch()
        for key in list(self._selector.get_map().values()):
            self._close(key)
        self._selector.close()

    def run(self) -> None:
        while not self._stopped.is_set() or self._added or self._selector.get_map():
            self._watch()
            # After `stop`, read only what is still in the pipes.
            stopped = self._stopped.is_set()
            ready = self._selector.select(0 if stopped else 0.1)
            for key, _ in ready:
                self._read(key)
            # Print incomplete lines that have waited long enough or are too long.
            for stream in [key.data for key in self._selector.get_map().values()]:
                held = time.monotonic() - stream.since
                is_due = stopped or held > self.HOLD or len(stream.rest) > 65536
                if stream.rest and is_due:
                    self._print(stream, stream.rest)
                    stream.rest = ""
            if stopped and not ready:
                break
        for sink in list(self._open):
            self._close_line(sink)

    def _watch(self) -> None:
        while self._added:
            stream = self._added.popleft()
            self._selector.register(stream.source, selectors.EVENT_READ, stream)

    def _read(self, key: selectors.SelectorKey) -> None:
        """Reads from a pipe and prints all complete pieces."""
        stream = key.data
        data = os.read(key.fd, 65536)
        text = stream.rest + stream.decode(data, final=not data)
        end = 0
        for found in _END.finditer(text):
            self._print(stream, text[end : found.end()])
            end = found.end()
        if end or not stream.rest:
            stream.since = time.monotonic()
        stream.rest = text[end:]
        # No data means that the pipe is closed.
        if not data:
            if stream.rest:
                self._print(stream, stream.rest)
            self._close(key)

    def _close(self, key: selectors.SelectorKey) -> None:
        self._selector.unregister(key.fileobj)
        key.data.source.close()

    def _print(self, stream: _Stream, piece: str) -> None:
        """Prints one piece of output, with the prefix where a line begins."""
        sink, text = stream.sink, piece.rstrip("\r\n")
        before = self._open.get(sink)
        noise = stream.noise + text.count(_GLOO)
        if noise and _NOISE.fullmatch(text):
            stream.noise = noise - piece.endswith("\n")
            return
        if piece == "\r":
            return
        # End the open line of another member first.
        if before not in (None, stream):
            self._close_line(sink)
        # The piece needs no prefix if it continues this member's own open line.
        goes_on = before is stream and not stream.returned
        self._write(sink, piece if goes_on else f"[{stream.rank}] {piece}")
        stream.returned = piece.endswith("\r")
        if piece.endswith("\n"):
            self._open.pop(sink, None)
        else:
            self._open[sink] = stream

    def _close_line(self, sink: IO[str] | None) -> None:
        del self._open[sink]
        self._write(sink, "\n")

    def _write(self, sink: IO[str] | None, text: str) -> None:
        """Writes text to a sink, and drops it if that fails."""
        # `sys.stdout` is None if the launcher was started without it. If the reader has
        # closed it, the launcher ends the members. Until then, their pipes must not
        # fill up.
        if sink is None or self.broken:
            return
        try:
            try:
                sink.write(text)
            except UnicodeEncodeError:
                known = getattr(sink, "encoding", None) or "ascii"
                sink.write(text.encode(known, "replace").decode(known))
            sink.flush()
        except (BrokenPipeError, ValueError):
            self.broken = True
        except OSError as error:
            # A full disk must not end the training.
            if not self._warned:
                self._warned = True
                with contextlib.suppress(OSError):
                    os.write(2, f"output is lost: {error}\n".encode())
