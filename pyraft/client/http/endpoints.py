"""Whom to ask: the servers that were named, those that they name, and the leader; and how long to pause in between.

Whether the server at an address is the member that others name there.

What a member says of itself is right where it is.  Here, at the near end of a tunnel or outside of its container,
127.0.0.1:7100 may be a member of another cluster, and commands would be done there.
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
"""Between two looks for other members, if none is said to have come or gone."""
_SOON_SECONDS = 1.0
"""Between two looks in any case."""
_MOST_DIGITS = 19
_AVOID_SECONDS, _LONGEST_AVOID_SECONDS = 5.0, 60.0
"""So long nobody is sent to a place again that could not be reached from here: at first, and after many attempts."""

_SECONDS = 1.0


class Servers:
    """The places that a client knows.  Any thread.

    Attributes:
        follow: whether it goes where servers send it.
        seen: the highest log index of any answer: no later one may be older.
        scout: called with a place that works, when it is time to ask for the members; it must not block.
    """

    def __init__(
        self, given: str | Iterable[str], follow: bool, runtime: Runtime, *, in_order: bool = False
    ) -> None:
        """Read the places.

        Args:
            in_order: Start with the first server instead of a random one.

        Raises:
            ConfigError: there is none, or one is not host:port.
        """
        self.follow = follow
        self.seen = 0
        self.scout: Callable[[Place], None] | None = None
        self._look_at = self._looked_at = -inf
        self._members = 0  # the greatest number that servers have given a list of them
        self._given = places_of(given)
        self._found: list[Place] = []
        self._leader: Place | None = None
        self._avoided: dict[Place, tuple[float, float]] = {}  # until when, and for how long that was
        self._now = runtime.now
        self._start = 0 if in_order else runtime.random("client").randrange(len(self._given))

    @property
    def all(self) -> list[Place]:
        """Those that were named first."""
        return [*self._given, *(place for place in self._found if place not in self._given)]

    def first(self) -> Place:
        """Where to begin."""
        return self._leader or self._given[self._start % len(self._given)]

    def after(self, place: Place) -> Place:
        """Whom to ask after ``place`` did not help."""
        if place == self._leader:
            self._leader = None
        if self._leader is not None:
            return self._leader
        places = self.all
        here = places.index(place) if place in places else -1
        behind = places[here + 1 :] + places[: here + 1]
        return next((one for one in behind if not self._is_avoided(one)), behind[0])

    def see(self, place: Place, index: Any = None) -> None:
        """The server at ``place`` gave an answer, which has all up to ``index``."""
        now = self._now()
        if place in self._avoided and not self._is_avoided(place):
            self._avoided.pop(place, None)
        if self.follow and self.scout is not None and now >= self._look_at:
            self._looked_at, self._look_at = now, now + _LOOK_SECONDS
            self.scout(place)
        if type(index) is int:
            self.seen = max(self.seen, index)

    def note_members(self, version: str | None) -> bool:
        """A server says which list of members it has, if it is new enough; return whether we know of no later one.

        All that we know may be replaced one after the other, so we look for the new ones as they come.
        """
        if version is None or not version.isascii() or not version.isdecimal() or len(version) > _MOST_DIGITS:
            return True
        if int(version) > self._members:
            self._members = int(version)
            self.look_soon()
        return int(version) == self._members

    def look_soon(self) -> None:
        """With the next answer ask for the members, unless we have just done so."""
        self._look_at = min(self._look_at, self._looked_at + _SOON_SECONDS)

    def avoid(self, place: Place) -> None:
        """It cannot be reached, or does not want us: each time it is found so once more, for twice as long."""
        if not self._is_avoided(place):
            _, before = self._avoided.get(place, (0.0, _AVOID_SECONDS / 2))
            seconds = min(2 * before, _LONGEST_AVOID_SECONDS)
            self._avoided[place] = self._now() + seconds, seconds

    def note_leader(self, address: str | None) -> None:
        """A server says that the leader listens at ``address``; None: it does not know.

        Only a place that we know is believed: for us it may be another cluster's.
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
        """Where it was last."""
        return self._leader

    def learn(self, members: Any) -> None:
        """Take in the places out of a list of members."""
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
    """``"host:port,host:port"``, or a list of such; errors call the setting ``name``.

    Raises:
        ConfigError: there is none, or one is not host:port.
    """
    if isinstance(given, str):
        given = re.split(r"[\s,;]+", given)
    if isinstance(given, bytes) or not isinstance(given, Iterable):
        raise ConfigError(f"servers={given!r:.200} names no servers: use 'host:port,host:port', or a list")
    texts = [text.strip() if isinstance(text, str) else text for text in given]
    places = [Place(*split_address(text, name)) for text in texts if text != ""]
    if not places:
        raise ConfigError(f"{name} names no server: use the host:port of one member at least")
    for place in places:
        if not place.host or not place.port:
            raise ConfigError(f"{name}: {str(place)!r} is no place to connect to: it needs a host and a port")
    return list(dict.fromkeys(places))


def place_of(address: Any) -> Place | None:
    """What a server wrote, if it is of use."""
    try:
        place = Place(*split_address(address, "clients"))
    except ConfigError:
        return None
    return None if is_everywhere(place.host) or not place.port else place


class Meeting:
    """Remembers who was met where.  One thread."""

    def __init__(self) -> None:
        self._met: dict[Place, str] = {}

    def without_strangers(self, members: Any, wire: Wire) -> Any:
        """The list of ``members``, but for those at whose address somebody else answers."""
        if not isinstance(members, list):
            return members
        return [one for one in members if not (isinstance(one, dict) and self._is_other(one, wire))]

    def _is_other(self, member: dict[str, Any], wire: Wire) -> bool:
        place, run = place_of(member.get("clients")), member.get("run")
        if place is None or not isinstance(run, str) or self._met.get(place) == run:
            return False  # an older one does not say which run it is
        try:
            told = json.loads(wire.ask(place, Question("GET", "/v1/status?alone"), _SECONDS).body)
        except (TransportError, ValueError):
            return False  # nobody is sent there for now
        if not isinstance(told, dict) or "run" not in told:
            return False
        if told["run"] == run:
            self._met[place] = run
        return bool(told["run"] != run)
