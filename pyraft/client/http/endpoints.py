"""The choice of a server: the configured endpoints, the discovered ones, and the leader.

A member advertises an address that is valid on its own host. Through a tunnel, or from outside its container,
the same address (127.0.0.1:7100, for example) may lead to a member of another cluster, which would apply this
client's commands. ``IdentityCheck`` therefore checks discovered addresses before they are used.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from math import inf
from typing import TYPE_CHECKING, Any

from ..._addresses import is_everywhere, split_address
from ...errors import ConfigError, TransportError
from .transport import Place, Question, Wire

if TYPE_CHECKING:
    from ...runtime import Runtime

_LOOK_SECONDS = 30.0
"""Seconds between member discoveries while no server reports a membership change."""
_SOON_SECONDS = 1.0
"""The minimum number of seconds between member discoveries."""
_MOST_DIGITS = 19
_AVOID_SECONDS, _LONGEST_AVOID_SECONDS = 5.0, 60.0
"""Seconds for which a failed endpoint is skipped: after the first failure, and at most."""

_SECONDS = 1.0


class Servers:
    """The endpoints that a client knows. Thread-safe.

    Attributes:
        follow: Whether the client uses discovered members and leader hints.
        max_seen_index: The highest log index in any response. Later reads must be at least this recent.
        discover: Called with a working endpoint when member discovery is due. It must not block.
    """

    def __init__(
        self, given: str | Iterable[str], follow: bool, runtime: Runtime, *, in_order: bool = False
    ) -> None:
        """Parse the configured addresses.

        Args:
            in_order: Start with the first server instead of a random one.

        Raises:
            ConfigError: No address is given, or an address is not ``host:port``.
        """
        self.follow = follow
        self.seen = 0
        self.scout: Callable[[Place], None] | None = None
        self._look_at = self._looked_at = -inf
        self._members = 0  # The highest version of the member list that a server has reported.
        self._given = places_of(given)
        self._found: list[Place] = []
        self._leader: Place | None = None
        # For each skipped endpoint: until when it is skipped, and the length of that period.
        self._avoided: dict[Place, tuple[float, float]] = {}
        self._now = runtime.now
        self._start = 0 if in_order else runtime.random("client").randrange(len(self._given))

    @property
    def all(self) -> list[Place]:
        """All known endpoints, with the configured ones first."""
        return [*self._given, *(place for place in self._found if place not in self._given)]

    def first(self) -> Place:
        """Return the endpoint to try first."""
        return self._leader or self._given[self._start % len(self._given)]

    def after(self, place: Place) -> Place:
        """Return the endpoint to try after ``endpoint`` has failed."""
        if place == self._leader:
            self._leader = None
        if self._leader is not None:
            return self._leader
        places = self.all
        here = places.index(place) if place in places else -1
        behind = places[here + 1 :] + places[: here + 1]
        return next((one for one in behind if not self._is_avoided(one)), behind[0])

    def see(self, place: Place, index: Any = None) -> None:
        """Record a response from ``endpoint`` that reflects the log up to ``index``, and start discovery if
        it is due.
        """
        now = self._now()
        if place in self._avoided and not self._is_avoided(place):
            self._avoided.pop(place, None)
        if self.follow and self.scout is not None and now >= self._look_at:
            self._looked_at, self._look_at = now, now + _LOOK_SECONDS
            self.scout(place)
        if type(index) is int:
            self.seen = max(self.seen, index)

    def note_members(self, version: str | None) -> bool:
        """Record a server's version of the member list, and return whether it is the latest one known.

        A newer version schedules discovery, because all known members may be replaced one after another.
        Older servers send no version.
        """
        if version is None or not version.isascii() or not version.isdecimal() or len(version) > _MOST_DIGITS:
            return True
        if int(version) > self._members:
            self._members = int(version)
            self.look_soon()
        return int(version) == self._members

    def look_soon(self) -> None:
        """Schedule member discovery for the next response, subject to the minimum interval."""
        self._look_at = min(self._look_at, self._looked_at + _SOON_SECONDS)

    def avoid(self, place: Place) -> None:
        """Skip an endpoint that is unreachable or denies access.

        The period doubles with each repeated failure.
        """
        if not self._is_avoided(place):
            _, before = self._avoided.get(place, (0.0, _AVOID_SECONDS / 2))
            seconds = min(2 * before, _LONGEST_AVOID_SECONDS)
            self._avoided[place] = self._now() + seconds, seconds

    def note_leader(self, address: str | None) -> None:
        """Record a server's hint that the leader listens at ``address``, which is None if the leader is
        unknown.

        Only known endpoints are accepted: from this host, an unchecked address may lead to another cluster.
        """
        place = place_of(address) if self.follow and address else None
        if place is None or self._is_avoided(place):
            return
        if place in self._given or place in self._found:
            self._leader = place
        else:
            self.look_soon()

    @property
    def leader(self) -> Place | None:
        """The endpoint of the last known leader."""
        return self._leader

    def learn(self, members: Any) -> None:
        """Replace the discovered endpoints with those in a member list."""
        if not self.follow or not isinstance(members, list):
            return
        found = [place_of(member.get("clients")) for member in members if isinstance(member, dict)]
        self._found = [place for place in found if place is not None][:100] or self._found
        if self._leader not in self.all:
            self._leader = None

    def _is_avoided(self, place: Place) -> bool:
        until, _ = self._avoided.get(place, (-inf, 0.0))
        return until > self._now()


def places_of(given: Any, name: str = "servers") -> list[Place]:
    """Parse ``"host:port,host:port"`` or a list of addresses. ``name`` identifies the setting in errors.

    Raises:
        ConfigError: No address is given, or an address is not ``host:port``.
    """
    if isinstance(given, str):
        given = re.split(r"[\s,;]+", given)
    if isinstance(given, bytes) or not isinstance(given, Iterable):
        raise ConfigError(f"servers must be 'host:port,host:port' or a list of addresses, got {given!r:.200}")
    texts = [text.strip() if isinstance(text, str) else text for text in given]
    places = [Place(*split_address(text, name)) for text in texts if text != ""]
    if not places:
        raise ConfigError(f"{name} is empty: specify the host:port of at least one member")
    for place in places:
        if not place.host or not place.port:
            raise ConfigError(f"{name}: an address needs a host and a port, got {str(place)!r}")
    return list(dict.fromkeys(places))


def place_of(address: Any) -> Place | None:
    """Parse an address that a server advertises, or return None if a client cannot connect to it."""
    try:
        place = Place(*split_address(address, "clients"))
    except ConfigError:
        return None
    return None if is_everywhere(place.host) or not place.port else place


class Meeting:
    """A check that an advertised address leads to the member that advertises it. Not thread-safe."""

    def __init__(self) -> None:
        self._met: dict[Place, str] = {}

    def without_strangers(self, members: Any, wire: Wire) -> Any:
        """Return ``members`` without those at whose address a different server responds."""
        if not isinstance(members, list):
            return members
        return [one for one in members if not (isinstance(one, dict) and self._is_other(one, wire))]

    def _is_other(self, member: dict[str, Any], wire: Wire) -> bool:
        place, run = place_of(member.get("clients")), member.get("run")
        if place is None or not isinstance(run, str) or self._met.get(place) == run:
            return False  # Older servers report no run id, so they cannot be checked.
        try:
            told = json.loads(wire.ask(place, Question("GET", "/v1/status?alone"), _SECONDS).body)
        except (TransportError, ValueError):
            return False  # Nothing usable responds there, so commands cannot reach the wrong cluster for now.
        if not isinstance(told, dict) or "run" not in told:
            return False
        if told["run"] == run:
            self._met[place] = run
        return bool(told["run"] != run)
