"""The `Wires` of `_routes`, made of ZeroMQ's sockets.

One socket listens, and each dialed connection has its own. ZeroMQ sends, receives, and
encrypts in a thread of its own, and notices if the other side falls silent.
"""

import contextlib
import dataclasses
import functools
import heapq
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from decentral_jax._processes._environment import KEY
from decentral_jax.peers import _addresses
from decentral_jax.peers._key import key_pair, protect_client, protect_server
from decentral_jax.peers._routes import Arrived, Closed, Connection, Opened, WireEvent
from decentral_jax.peers._warnings import warn_of_refusal
from decentral_jax.peers._wire import FRAME, Data

try:
    import zmq  # pyright: ignore[reportMissingImports]
    from zmq.utils import monitor  # pyright: ignore[reportMissingImports]
except ImportError as error:
    raise ImportError(
        'peers need pyzmq: run pip install "decentral_jax[peers]".'
    ) from error

SILENCE = 5.0  # seconds without a whole frame, after which a connection is dead
BATCH = 64  # messages that one socket gives before the others have their turn
# Seconds after the end of an accepted connection at which to look which one it was.
PROBES = 0.002, 0.02, 0.2, 2.0
# Plain integers, because combining pyzmq's flags takes longer than sending.
_NOW = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_DIAL_EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CONNECT_RETRIED
)
_FIRST_FRAME = threading.Lock()


@dataclasses.dataclass(eq=False)
class _Dialed:
    """A connection that this side has begun. An accepted one is its routing id."""

    address: str
    socket: Any = None  # None while the name is looked up, and after the end
    monitor: Any = None
    is_open: bool = False


class Sockets:
    """Only one thread at a time may use this object, but any may call `wake`.

    Args:
      index: The number of this peer, for warnings.
      max_bytes: Most bytes of a frame that arrives. A larger one ends its connection.

    Attributes:
      turned_away: Addresses that accept connections, but end them in the handshake.
    """

    def __init__(self, index: int, max_bytes: int = FRAME):
        # For its first frame without a copy, pyzmq opens a socket, but takes no lock.
        # If two peers in one process did so at once, one would use a closed socket.
        with _FIRST_FRAME:
            zmq.Frame(b"first", copy=False, copy_threshold=0)
        self.key = key_pair()
        self.turned_away: set[str] = set()
        self._index = index
        self._context = zmq.Context()
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.MAXMSGSIZE, max_bytes + 64),  # encryption adds 33
            # The protocol bounds what is on its way. With a full queue, a heartbeat on
            # a broken connection would abort the process, by an assertion of ZeroMQ.
            (zmq.RCVHWM, 0),
            # In milliseconds.
            (zmq.HEARTBEAT_IVL, 1000),
            (zmq.HEARTBEAT_TIMEOUT, int(1000 * SILENCE)),
            (zmq.HANDSHAKE_IVL, int(1000 * SILENCE)),
            (zmq.CONNECT_TIMEOUT, 2000),
        ):
            self._context.setsockopt(option, value)
        self._poller = zmq.Poller()
        self._readers: dict[Any, Callable[[], Any]] = {}
        self._events: list[WireEvent] = []
        self._server: Any = None
        self._accepted: dict[bytes, tuple[int, str]] = {}  # file descriptors and hosts
        self._probes: list[tuple[float, int]] = []  # a heap of times and descriptors
        self._resolved: queue.SimpleQueue[tuple[_Dialed, str]] = queue.SimpleQueue()
        self._dialed: set[_Dialed] = set()
        self._has_warned_of_key = False
        woken = self._context.socket(zmq.PAIR)
        woken.bind("inproc://wake")
        self._watch(woken, woken.recv)
        self._waker = self._context.socket(zmq.PAIR)
        self._waker.connect("inproc://wake")
        self._waker_lock = threading.Lock()

    def listen(self, address: str, *, ipv6: bool = False) -> str:
        """Listens at a further address, and returns it with its IP address and port.

        Raises:
          zmq.ZMQError: If the port is taken, or the host is not this machine.
        """
        if self._server is None:
            self._server = server = self._context.socket(zmq.ROUTER)
            server.setsockopt(zmq.ROUTER_MANDATORY, 1)
            self._watch(*protect_server(server, self.key))
            self._watch(server, self._read_server)
            events = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_DISCONNECTED
            watcher = server.get_monitor_socket(events)
            self._watch(watcher, functools.partial(self._read_server_event, watcher))
        self._server.ipv6 = ipv6 or "[" in address
        self._server.bind(f"tcp://{address}")
        return self._server.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")

    def dial(self, address: str) -> Connection:
        connection = _Dialed(address)
        self._dialed.add(connection)
        if _addresses.is_numeric(address):
            self._connect(connection, address)
        else:
            # ZeroMQ would look up the name in the thread that serves all connections.
            name = "decentral_jax name lookup"
            look_up = functools.partial(self._look_up, connection)
            threading.Thread(target=look_up, name=name, daemon=True).start()
        return connection

    def send(self, connection: Connection, frames: Sequence[Data]) -> None:
        if not isinstance(connection, _Dialed):
            self._try_send(self._server, [connection, *frames])
        elif connection.socket:
            self._try_send(connection.socket, frames)

    def close(self, connection: Connection) -> None:
        assert isinstance(connection, _Dialed)
        self._dialed.discard(connection)
        if connection.socket:
            connection.socket.disable_monitor()
            for socket in connection.monitor, connection.socket:
                del self._readers[socket]
                self._poller.unregister(socket)
                socket.close()
            connection.socket = None

    def close_all(self, seconds: float) -> None:
        """Ends everything. Messages that are not sent yet get some seconds."""
        for connection in [x for x in self._dialed if not x.is_open]:
            self.close(connection)
        with self._waker_lock:
            self._context.destroy(linger=int(1000 * seconds))

    def wake(self) -> None:
        """Ends a `poll` at once."""
        with self._waker_lock:
            if not self._waker.closed:
                self._try_send(self._waker, [b""])

    def poll(self, seconds: float) -> list[WireEvent]:
        """Waits until something has happened, for some seconds at most."""
        if self._probes:
            seconds = min(seconds, self._probes[0][0] - time.monotonic())
        milliseconds = 0 if self._events else max(0, math.ceil(1000 * seconds))
        for socket, _ in self._poller.poll(milliseconds):
            if socket in self._readers:
                self._readers[socket]()
        while not self._resolved.empty():
            connection, numeric = self._resolved.get()
            if connection in self._dialed:
                self._connect(connection, numeric)
        while self._probes and self._probes[0][0] <= time.monotonic():
            self._probe(heapq.heappop(self._probes)[1])
        events = self._events
        self._events = []
        return events

    def _watch(self, socket: Any, read: Callable[[], Any]) -> None:
        self._readers[socket] = read
        self._poller.register(socket, zmq.POLLIN)

    @staticmethod
    def _try_send(socket: Any, frames: Sequence[Any]) -> bool:
        """Drops a message if the queue is full. Returns False if the other has gone."""
        try:
            for frame in frames[:-1]:
                socket.send(frame, _MORE)
            socket.send(frames[-1], _NOW, copy=False)  # It copies small ones.
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                raise
            return error.errno == zmq.EAGAIN
        return True

    # Dialed connections.

    def _look_up(self, connection: _Dialed) -> None:
        numeric = ""
        with contextlib.suppress(OSError):
            numeric = _addresses.resolve(connection.address)
        self._resolved.put((connection, numeric))
        self.wake()

    def _connect(self, connection: _Dialed, numeric: str) -> None:
        with contextlib.ExitStack() as undo:
            try:
                socket = undo.enter_context(self._context.socket(zmq.DEALER))
                protect_client(socket, self.key)
                socket.ipv6 = "[" in numeric
                watcher = undo.enter_context(socket.get_monitor_socket(_DIAL_EVENTS))
                undo.callback(socket.disable_monitor)
                socket.connect(f"tcp://{numeric}")
            except zmq.ZMQError:  # The name has no address, or no more files may open.
                self._dialed.discard(connection)
                self._events.append(Closed(connection))
                return
            undo.pop_all()
        connection.socket = socket
        connection.monitor = watcher
        self._watch(socket, functools.partial(self._read_dialed, connection, BATCH))
        self._watch(watcher, functools.partial(self._read_event, connection))

    def _read_dialed(self, connection: _Dialed, count: int | None) -> None:
        for frames in _messages(connection.socket, count):
            data = [frame.buffer for frame in frames]
            self._events.append(Arrived(connection, data, connection.address))

    def _read_event(self, connection: _Dialed) -> None:
        described = monitor.recv_monitor_message(connection.monitor)
        event = described["event"]
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            connection.is_open = True
            self.turned_away.discard(connection.address)
            self._events.append(Opened(connection))
            return
        if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self._warn_of_key(described["value"])
        if event != zmq.EVENT_CONNECT_RETRIED and not connection.is_open:
            self.turned_away.add(connection.address)
        self._read_dialed(connection, None)
        self.close(connection)
        self._events.append(Closed(connection))

    # Accepted connections.

    def _read_server(self, count: int | None = BATCH) -> None:
        for first, *frames in _messages(self._server, count):
            routing_id = first.bytes
            if routing_id not in self._accepted:
                host = frames[0].get("Peer-Address").removeprefix("::ffff:")
                self._accepted[routing_id] = frames[0].get(zmq.SRCFD), host
            _, host = self._accepted[routing_id]
            data = [frame.buffer for frame in frames]
            self._events.append(Arrived(routing_id, data, host))

    def _read_server_event(self, watcher: Any) -> None:
        described = monitor.recv_monitor_message(watcher)
        if described["event"] != zmq.EVENT_DISCONNECTED:
            self._warn_of_key(described["value"])
            return
        # The event names only a file descriptor, which a new connection may have by
        # now. An ended connection refuses messages, but only after a moment.
        for seconds in PROBES:
            probe = time.monotonic() + seconds, int(described["value"])
            heapq.heappush(self._probes, probe)

    def _probe(self, descriptor: int) -> None:
        suspects = [x for x, (fd, _) in self._accepted.items() if fd == descriptor]
        for routing_id in suspects:
            if not self._try_send(self._server, [routing_id, b""]):
                self._read_server(None)  # its last messages
                del self._accepted[routing_id]
                self._events.append(Closed(routing_id))

    def _warn_of_key(self, error_code: int) -> None:
        """Warns once if a handshake fails because the other side has another key."""
        of_keys = (
            zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH,
            zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC,
        )
        if error_code not in of_keys or self._has_warned_of_key:
            return
        self._has_warned_of_key = True
        if self.key:
            problem = (
                f"the other side does not have its {KEY}: start all peers with the "
                "same one"
            )
        else:
            problem = f"only others have a {KEY}: start all peers with the same one"
        warn_of_refusal(f"a connection of peer {self._index}", problem)


def _messages(socket: Any, count: int | None) -> Iterator[list[Any]]:
    """Yields the frames of the messages that have arrived; of `count` at most."""
    while count is None or (count := count - 1) >= 0:
        try:
            frames = [socket.recv(_NOW, copy=False)]
        except zmq.Again:
            return
        while frames[-1].more:
            frames.append(socket.recv(copy=False))
        yield frames
