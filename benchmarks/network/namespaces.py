"""Hosts as network namespaces on a bridge, with links limited by `tc tbf`.

This module requires root. All names of devices and namespaces begin with "djx", and all
of them are removed at the end.
"""

import ctypes
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np

BRIDGE = "djxbr"
SUBNET = "10.213.87"
# Maximum time that packets wait for a link, as in the queue of a switch. With 100 ms,
# acknowledgments waited behind data, and TCP lost a quarter of the bandwidth.
QUEUE = "20ms"
# Linux's default, whatever this machine uses. With BBR, gossip with several neighbors
# reached 68 to 85 % of 100 Mbit/s, and with CUBIC 91 to 97 %.
CONGESTION_CONTROL = "cubic"
TWO_PACKETS = 3072  # bytes
# From linux/sched.h: CLONE_NEWNS and CLONE_NEWNET.
OWN_MOUNTS_AND_NETWORK = 0x00020000 | 0x40000000


def burst(megabits: float) -> int:
    """Returns the number of bytes that an idle link transmits without delay.

    If the kernel is late with a packet because the cores are busy, the burst makes up
    for the lost time, up to this size. With a burst of 2 ms at full rate, eight hosts
    on two cores reached 74 % of 100 Mbit/s through plain sockets, and 90 % with 10 ms.
    """
    return int(np.clip(megabits * 1e6 / 8 * 0.01, TWO_PACKETS, 262_144))


def _require_root() -> None:
    if os.geteuid() != 0:
        raise PermissionError(
            "network namespaces need root: run this benchmark as root."
        )


def isolate() -> None:
    """Gives this thread, and all that it starts, an empty network of their own.

    Several processes that have called it can have `Hosts` at the same time.
    """
    _require_root()
    if ctypes.CDLL(None, use_errno=True).unshare(OWN_MOUNTS_AND_NETWORK):
        raise OSError(ctypes.get_errno(), "the kernel has refused new namespaces")
    _run("mount --make-rprivate /")
    _run("mount -t sysfs sysfs /sys")
    for folder in "/run/netns", "/etc/netns":
        Path(folder).mkdir(exist_ok=True)
        _run("mount -t tmpfs tmpfs", folder)
    _run("ip link set lo up")


def _end(*_: object) -> None:
    """Exits by an exception, so that the network is removed; ignores later signals."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(143)


class Hosts:
    """Context manager of hosts on one switch, which SIGTERM removes, too.

    Args:
      number: Number of hosts, at most 200.

    Raises:
      PermissionError: If the process does not run as root.
      FileExistsError: On entry, if another run has hosts, which stay as they are.
    """

    def __init__(self, number: int):
        _require_root()
        self.number = number
        self._last = list(range(1, number + 1))  # last part of each address

    def __enter__(self) -> "Hosts":
        # All runs use the same names. The bridge belongs to one of them.
        added = subprocess.run(["ip", "link", "add", "name", BRIDGE, "type", "bridge"])
        if added.returncode:
            raise FileExistsError(
                f"the bridge {BRIDGE} exists: wait until the other run has ended. If "
                f"there is none, remove what it left: ip link del {BRIDGE}"
            )
        self._handler = signal.signal(signal.SIGTERM, _end)
        try:
            self._make()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _make(self) -> None:
        _run("ip link set", BRIDGE, "up")
        for i in range(self.number):
            name = f"djx{i}"
            outer = f"djxv{i}"
            _run("ip netns add", name)
            _run("ip link add", outer, "type veth peer name eth0 netns", name)
            _run("ip link set", outer, "master", BRIDGE, "up")
            _run("ip -n", name, "link set lo up")
            self._place(i)
        self._name()

    def _place(self, i: int) -> None:
        """Gives a host its address, in place of any other."""
        at = f"ip -n djx{i}"
        _run(at, "addr flush dev eth0")
        _run(at, f"addr add {self.address(i)}/24 dev eth0")
        _run(at, "link set eth0 up")
        _run(
            *(at, f"route change {SUBNET}.0/24 dev eth0 proto kernel"),
            *("scope link src", self.address(i), "congctl", CONGESTION_CONTROL),
        )

    def _name(self) -> None:
        """Makes the names of all hosts known on each of them."""
        names = [f"{self.address(i)} {self.name(i)}" for i in range(self.number)]
        for i in range(self.number):
            hosts = Path("/etc/netns") / f"djx{i}" / "hosts"
            hosts.parent.mkdir(parents=True, exist_ok=True)
            # The name of the machine resolves to this host.
            machine = f"{self.address(i)} {os.uname().nodename}"
            hosts.write_text("\n".join(["127.0.0.1 localhost", machine, *names, ""]))

    def __exit__(self, *_: object) -> None:
        for i in range(self.number):
            # Delete the link too: a namespace exists as long as a process is in it.
            _run("ip link del", f"djxv{i}", check=False)
            _run("ip netns del", f"djx{i}", check=False)
            hosts = Path("/etc/netns") / f"djx{i}" / "hosts"
            hosts.unlink(missing_ok=True)
            if hosts.parent.is_dir():
                hosts.parent.rmdir()
        _run("ip link del", BRIDGE, check=False)
        signal.signal(signal.SIGTERM, self._handler)

    def address(self, i: int) -> str:
        """Returns the IP address of host i."""
        return f"{SUBNET}.{self._last[i]}"

    def name(self, i: int) -> str:
        """Returns the name of host i, which stays if its address changes."""
        return f"djx{i}"

    def move(self, i: int) -> None:
        """Changes the address of host i."""
        self._last[i] = max(set(range(1, 255)) - set(self._last))
        self._place(i)
        self._name()

    def connect(self, i: int, connected: bool) -> None:
        """Cuts the link of host i, or mends it."""
        _run(f"ip link set djxv{i}", "up" if connected else "down")

    def inside(self, i: int, *command: str) -> list[str]:
        """Returns a command line that runs a command on host i."""
        return ["ip", "netns", "exec", f"djx{i}", *command]

    def limit(self, megabits: float | None, queue: str = QUEUE) -> None:
        """Limits each link in both directions, in Mbit/s; None removes the limit."""
        for i in range(self.number):
            ends = ("eth0", ("-n", f"djx{i}")), (f"djxv{i}", ())
            for device, where in ends:
                at = " ".join(("tc", *where, "qdisc"))
                _run(at, "del dev", device, "root", check=False)
                if megabits is not None:
                    _run(
                        *(at, "add dev", device, "root tbf rate"),
                        f"{megabits}mbit burst {burst(megabits)} latency {queue}",
                    )

    def traffic(self) -> np.ndarray:
        """Returns the bytes that each host has sent and received, with headers."""

        def count(i: int, way: str) -> int:
            return int(Path(f"/sys/class/net/djxv{i}/statistics/{way}").read_text())

        numbers = range(self.number)
        return np.array([count(i, "rx_bytes") + count(i, "tx_bytes") for i in numbers])


def _run(*words: str, check: bool = True) -> None:
    subprocess.run(" ".join(words).split(), check=check, capture_output=not check)
