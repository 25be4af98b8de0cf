"""Three hosts in network namespaces, and the faults of the network between them.

The calling process's own namespace is the router, and holds the clients. It has no link to any other network.
"""

import select
import socket
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import inf
from pathlib import Path
from threading import Event

HOSTS = {f"n{number}": f"10.77.{number}.2" for number in range(3)}
"""The address of each host. Its namespace, and the router's link to it, have the host's name."""

# Without ARP, an interface addresses frames to its own MAC. All share one, so frames can be relayed unchanged.
_MAC = "02:00:00:00:00:01"
_FORWARDING = Path("/proc/sys/net/ipv4/ip_forward")
_NAMES = Path("/run/hosts")
_ETH_P_IP, _SOL_PACKET, _PACKET_VNET_HDR = 0x800, 263, 15
_IP_OFFSET = 10 + 14  # The virtio and Ethernet headers.


class UnavailableError(Exception):
    """This machine cannot run a scenario."""


def _shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True, capture_output=True, text=True)


def inside(host: str) -> list[str]:
    """Return the prefix that runs a command on ``host``."""
    return ["nsenter", f"--net=/run/netns/{host}"]


def create() -> None:
    """Mount a private ``/run``, and create the hosts and their links."""
    try:
        _shell("mount -t tmpfs none /run; ip link set lo up")
        for host, address in HOSTS.items():
            router, there = address.removesuffix("2") + "1", " ".join(inside(host))
            _shell(f"""
                ip netns add {host}
                ip link add name {host} type veth peer name eth0 netns {host}
                ip link set {host} address {_MAC} arp off up
                ip address add {router}/24 dev {host}
                {there} ip link set lo up
                {there} ip link set eth0 address {_MAC} arp off up
                {there} ip address add {address}/24 dev eth0
                {there} ip route add 10.77.0.0/16 via {router}
            """)
        _shell(f"echo 1 >{_FORWARDING}")
    except subprocess.CalledProcessError as error:
        raise UnavailableError(f"cannot create the network: {error.stderr.strip()}") from error


def create_names() -> None:
    """Make ``HOST.test`` resolve to the address of each host, from a private file and nowhere else."""
    _NAMES.write_text("".join(f"{address} {host}.test\n" for host, address in HOSTS.items()))
    try:
        _shell(f"""
            echo 'hosts: files' >/run/nsswitch.conf
            mount --bind /run/nsswitch.conf /etc/nsswitch.conf
            mount --bind {_NAMES} /etc/hosts
        """)
    except subprocess.CalledProcessError as error:
        raise UnavailableError(f"cannot create host names: {error.stderr.strip()}") from error


@contextmanager
def failing_lookups() -> Iterator[None]:
    """Make every lookup of the names from ``create_names`` fail."""
    names = _NAMES.read_text()
    _NAMES.write_text("")
    try:
        yield
    finally:
        _NAMES.write_text(names)


class _Nat:
    """A table of TCP connections that forgets the idle ones. Only a SYN adds a connection again."""

    def __init__(self, idle_seconds: float) -> None:
        self._idle_seconds = idle_seconds
        self._started_at = time.monotonic()
        self._used_at: dict[frozenset[bytes], float] = {}

    def passes(self, packet: bytes) -> bool:
        ends = frozenset([packet[12:16] + packet[20:22], packet[16:20] + packet[22:24]])
        now, is_syn = time.monotonic(), packet[33] & 2
        if not is_syn and now > self._used_at.get(ends, self._started_at) + self._idle_seconds:
            return False
        self._used_at[ends] = now
        return True


@contextmanager
def black_hole(host: str) -> Iterator[None]:
    """Drop every packet to and from ``host``, including those of clients."""
    # Each end now ignores the other's frames. With a link that is down, the senders would get errors.
    _shell(f"ip link set {host} address 02:00:00:00:00:02")
    try:
        yield
    finally:
        _shell(f"ip link set {host} address {_MAC}")


@contextmanager
def degraded(
    delay: float = 0.0,
    drops: Callable[[set[str], int], bool] = lambda hosts, size: False,
    idle_seconds: float = inf,
) -> Iterator[None]:
    """Forward the packets between hosts in user space, which needs neither netem nor a firewall.

    Args:
        delay: The one-way delay in seconds.
        drops: Whether to drop a packet, given its two hosts and its size in bytes.
        idle_seconds: The idle time after which all further packets of a connection are dropped.
    """
    healed = Event()
    with (
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_IP)) as links,
        ThreadPoolExecutor() as pool,
    ):
        # A veth leaves checksums and segmentation undone. This header passes that state on.
        links.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
        links.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        relay = pool.submit(_relay, links, delay, drops, _Nat(idle_seconds), healed)
        try:
            _FORWARDING.write_text("0")
            yield
        finally:
            healed.set()
            _FORWARDING.write_text("1")
            relay.result()


def _relay(
    links: socket.socket, delay: float, drops: Callable[[set[str], int], bool], nat: _Nat, healed: Event
) -> None:
    hosts = {socket.inet_aton(address): host for host, address in HOSTS.items()}
    queue: deque[tuple[float, bytes, str]] = deque()
    while not healed.is_set():
        timeout = max(queue[0][0] - time.monotonic(), 0.0) if queue else 0.1
        if select.select([links], [], [], timeout)[0]:
            frame, (source, *_) = links.recvfrom(1 << 17)
            packet = frame[_IP_OFFSET:]
            destination = hosts.get(packet[16:20])
            if destination and not drops({source, destination}, len(packet)) and nat.passes(packet):
                queue.append((time.monotonic() + delay, frame, destination))
        while queue and queue[0][0] <= time.monotonic():
            _, frame, destination = queue.popleft()
            links.sendto(frame, (destination, _ETH_P_IP))
