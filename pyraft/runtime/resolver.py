"""Host name resolution that survives a DNS outage.

DNS often fails together with the leader's machine, which is when everyone needs new connections. The last
known addresses of a name therefore never expire. They may be stale, so the caller must check who responds.
"""

import encodings.idna  # noqa: F401  (otherwise the first lookup imports it on a background thread)
import socket
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from math import inf
from typing import Any

from .process import ForkGuard
from .threads import Runtime, Signal

_PATIENCE = 0.05
"""Seconds after its start at which a lookup counts as slow, so that the last known addresses are used."""
_MAX_NAMES = 1024
_BURST = 4
_INTERVAL = 0.5
"""The rate limit of a name: ``_BURST`` lookups at once, then one per this many seconds. A peer that is down is dialed
far more often than that.
"""


@dataclass
class _Name:
    addresses: tuple[str, ...] = ()
    failure: str = ""  # Why the latest lookup failed.
    started_at: float | None = None  # The start of the lookup in flight.
    allowed_at: float = -inf  # When the rate limit allows the next lookup.
    waiters: set[Signal] = field(default_factory=set)


class Resolver:
    """A resolver that remembers the IP addresses of each host name. Thread-safe.

    A host is a name or an IP address, without brackets or a port. An IP address resolves to itself.

    ``getaddrinfo`` can block for minutes and cannot be interrupted, so it runs on a thread that is never
    joined. A name has at most one lookup in flight, which all callers share.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._fork_guard = ForkGuard()
        self._lock = runtime.lock()
        self._names: dict[str, _Name] = {}  # The least recently used name is first.
        self._is_closed = False

    def known(self, host: str) -> tuple[str, ...]:
        """Return the last known addresses of ``host``, if there are any, without a lookup."""
        if (name := self._names.get(host)) is not None:
            return name.addresses
        return (host,) if is_ip(host) else ()

    def refresh(self, host: str) -> None:
        """Start a lookup of ``host`` unless one is in flight. The call neither blocks nor fails."""
        if not is_ip(host):
            self._start(host)

    def prefer(self, host: str, ip: str) -> bool:
        """Make ``ip`` the first address of ``host``, and return whether that is a change."""
        with self._lock:
            name = self._use(host)
            before, name.addresses = name.addresses, tuple(dict.fromkeys((ip, *name.addresses)))
        return before[:1] != (ip,)

    def resolve(self, host: str, deadline: float, *, fresh: bool = False) -> tuple[str, ...]:
        """Look ``host`` up, and return its addresses. Those that were already known keep their order.

        If the lookup fails or is slow, the last known addresses are returned. A slow lookup continues in the
        background, and later calls use its answer. Calls that exceed the name's rate limit get the latest result.

        Args:
            deadline: The time on the runtime's clock at which to stop waiting.
            fresh: Ignore the rate limit and wait until ``deadline`` for a slow lookup, because the known
                addresses are probably wrong.

        Raises:
            TimeoutError: No address is known, and the lookup did not finish by ``deadline``.
            ConnectionAbortedError: The resolver was closed.
            OSError: No address is known, and the lookup failed.
        """
        if is_ip(host):
            return (host,)
        name, done = self._start(host, is_limited=not fresh), self._runtime.signal()
        # Register before reading the state. The lookup and ``close`` change it before they wake the waiters.
        name.waiters.add(done)
        try:
            started_at = name.started_at
            if started_at is not None and not self._is_closed:
                if name.addresses and not fresh:
                    deadline = min(deadline, started_at + _PATIENCE)
                if not done.wait(max(deadline - self._runtime.now(), 0.0)) and not name.addresses:
                    raise TimeoutError(name.failure or f"DNS lookup of {host!r} timed out")
        finally:
            name.waiters.discard(done)
        if self._is_closed:
            raise ConnectionAbortedError("closed")
        if not name.addresses:
            raise OSError(name.failure)
        return name.addresses

    def close(self) -> None:
        """Wake all waiting callers, and start no further lookups. Takes no lock, so a finalizer may call it."""
        self._is_closed = True
        for name in self._names.copy().values():
            for waiter in name.waiters.copy():
                waiter.set()

    def _start(self, host: str, *, is_limited: bool = False) -> _Name:
        if self._fork_guard.is_child:  # The parent's lookups never finish here, and one may hold the lock.
            self._lock = self._runtime.lock()
            self._names = {key: _Name(name.addresses) for key, name in self._names.items()}
            self._fork_guard = ForkGuard()
        with self._lock:
            name = self._use(host)
            if name.started_at is not None or self._is_closed:
                return name
            now = self._runtime.now()
            if is_limited:
                if now < name.allowed_at:
                    return name
                name.allowed_at = max(name.allowed_at, now - (_BURST - 1) * _INTERVAL) + _INTERVAL
            name.started_at = now
        try:
            self._runtime.spawn(f"pyraft-lookup-{host}", partial(self._look_up, host, name))
        except BaseException as error:
            name.failure = f"cannot start the DNS lookup of {host!r}: {error}"
            self._finish(name)
            if not isinstance(error, RuntimeError):  # RuntimeError means that no thread can be started.
                raise
        return name

    def _use(self, host: str) -> _Name:
        """Return the entry of ``host``, and forget the least recently used name if there are too many."""
        names = self._names.copy()  # ``known`` and ``close`` read the original without the lock.
        name = names.pop(host, None) or _Name()
        if len(names) >= _MAX_NAMES:
            names.pop(next((key for key, other in names.items() if other.started_at is None), host), None)
        names[host] = name
        self._names = names
        return name

    def _look_up(self, host: str, name: _Name) -> None:
        try:
            answers = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
            if not answers:
                raise OSError("the name has no addresses")
            ips = [_ip_of(answer[4]) for answer in answers]
            # Keep the known order: name servers shuffle their answers, and a caller that tries the addresses
            # one after another must not miss any.
            kept = [ip for ip in name.addresses if ip in ips]
            name.addresses = tuple(dict.fromkeys(kept + ips))
        except ValueError as error:  # The name cannot be encoded for DNS.
            name.failure = f"invalid host name {host!r}: {error}"
        except Exception as error:
            name.failure = f"DNS lookup of {host!r} failed: {error}"
        finally:
            self._finish(name)

    def _finish(self, name: _Name) -> None:
        with self._lock:  # Otherwise, this could wake the waiters of the next lookup.
            name.started_at = None
            waiters = name.waiters.copy()
        for waiter in waiters:
            waiter.set()


def is_ip(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def socket_address(ip: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Return the family of a socket for ``ip``, and the argument of its ``connect``.

    Raises:
        OSError: The zone of an IPv6 address is unknown.
    """
    # Under gevent, even a numeric ``getaddrinfo`` queues behind slow lookups, so only a zone goes through it.
    if "%" in ip:
        return socket.AF_INET6, socket.getaddrinfo(ip, port, flags=socket.AI_NUMERICHOST)[0][4]
    return socket.AF_INET6 if ":" in ip else socket.AF_INET, (ip, port)


def _ip_of(address: tuple[Any, ...]) -> str:
    """Return the IP address in a socket address, with the zone that a link-local IPv6 address needs."""
    has_zone = len(address) == 4 and address[3] and "%" not in address[0]
    return f"{address[0]}%{address[3]}" if has_zone else str(address[0])
