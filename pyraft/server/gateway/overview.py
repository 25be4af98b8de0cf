"""The data that the dashboard displays: members, health, throughput, leader history, locks and queues.

Members are polled only while there is a viewer, and all viewers share one poll. An unresponsive member does
not delay an update, which is built from the latest response of each member.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from typing import Any, NamedTuple, Protocol

from ..._addresses import reachable
from ...errors import ConfigError, RaftError, UnsupportedProtocolError
from ...fsm import FSM
from ...futures import RaftFuture
from ...metrics import quantile
from ...observers import LeaderObservation, Observer
from ...raft import Raft
from ...runtime import Runtime
from ...store import Sessions, Store
from ...store.codec import pack, unpack
from .health import judge
from .proposals import VERSION

MOST_LOOKING = 200
PERIOD = 0.5
"""Seconds between updates."""
_ELECTION_PERIOD = 0.1
"""Seconds between updates while there is no leader, because elections are short."""
_PATIENCE = 1.0
_ANSWER_SECONDS = 0.1
"""Seconds that an update waits for the members' responses. Later responses go into the next update."""
_FIRST_SECONDS = 0.5
_LOOK_SECONDS = 0.005
_RATE_SECONDS = 10.0
_MOST_SHOWN = 50
_MOST_PEOPLE = 10
_MOST_LETTERS = 200
_MOST = 50
_HISTOGRAM = "commit_seconds"

Numbers = Mapping[str, int | float]


class _LocalMember(Protocol):
    """The parts of ``Gateway`` that the overview reads."""

    raft: Raft
    fsm: FSM
    store: Store | None

    def describe(self) -> dict[str, Any]: ...

    def compared(self, member: dict[str, Any]) -> dict[str, Any]: ...


class Overview:
    """The cluster overview that all dashboard viewers of one member share.

    ``describe`` and ``close`` may be called from any thread. The other methods must run on the event loop.
    """

    def __init__(self, gateway: _LocalMember, runtime: Runtime) -> None:
        """Start recording leader changes."""
        self._gateway = gateway
        self._raft = gateway.raft
        self._runtime = runtime
        self._id = gateway.raft.status().id
        self._leaders = Leaders(gateway.raft, runtime)
        self._known: dict[str, dict[str, Any]] = {}
        self._asked: dict[str, RaftFuture[bytes]] = {}
        self._paces: dict[str, Pace] = {}
        self._looking = 0
        self._is_over = False
        self._is_drawing = False
        self._period = PERIOD
        self._drawn_at = -inf
        self._event = b""

    def close(self) -> None:
        """End all event streams and stop recording leader changes."""
        self._is_over = True
        self._leaders.close()

    def describe(self) -> dict[str, Any]:
        """Return the detailed description of this member that dashboards request."""
        status = self._raft.status()
        numbers = self._raft.metrics()
        return {
            **self._gateway.describe(),
            "first_index": status.first_index,
            "snapshot_index": status.snapshot_index,
            "leaders": self._leaders.tell(),
            "peers": {
                peer.id: {"match": peer.match, "state": str(peer.state)} for peer in status.peers.values()
            },
            "numbers": {name: value for name, value in numbers.items() if name.startswith(_HISTOGRAM)},
        }

    @property
    def accepts_viewers(self) -> bool:
        """Whether another event stream may be opened."""
        return self._looking < MOST_LOOKING and not self._is_over

    async def events(self) -> AsyncGenerator[bytes, None]:
        """Yield server-sent events that each contain the full overview, until ``close`` is called."""
        self._looking += 1
        try:
            while not self._is_over:
                yield await self._picture()
                await asyncio.sleep(self._period)
        finally:
            self._looking -= 1

    async def _picture(self) -> bytes:
        """Return the latest update as an event. The first viewer to find it outdated builds the next one."""
        while self._is_drawing:
            await asyncio.sleep(_LOOK_SECONDS)
        age = self._runtime.now() - self._drawn_at
        if age < 0.9 * self._period:
            return self._event
        self._is_drawing = True
        try:
            if age > _RATE_SECONDS:  # There has been no viewer for a while, so the cached data is stale.
                self._known.clear()
                self._paces.clear()
            # Sample this member at the same time as the others, or some members would appear to lag.
            me = self.describe()
            self._ask_all()
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_SECONDS if self._known else _FIRST_SECONDS):
                    while self._asked:
                        await asyncio.sleep(_LOOK_SECONDS)
            self._drawn_at = self._runtime.now()
            self._event = f"data: {json.dumps(self.draw(me))}\n\n".encode()
        finally:
            self._is_drawing = False
        return self._event

    # -- members -------------------------------------------------------------------------------------

    def _ask_all(self) -> None:
        question = pack([VERSION, "who", "closely"])
        for member in self._raft.status().configuration.servers:
            if member.id == self._id or member.id in self._asked:
                continue
            try:
                answer = self._raft.ask(member.id, question, _PATIENCE)
            except RaftError as error:
                self._miss(member.id, error)
                continue
            self._asked[member.id] = answer
            answer.add_done_callback(partial(self._take_answer, member.id, answer))

    def _take_answer(self, id: str, answer: RaftFuture[bytes], _: object) -> None:
        """Record a member's response. This callback may run on any thread."""
        try:
            found = unpack(answer.result())
            if not isinstance(found, dict):
                raise ConfigError("the member sent an unexpected response")
            self._known[id] = {**self._gateway.compared(found), "answers": True}
        except Exception as error:
            self._miss(id, error)
        finally:
            self._asked.pop(id, None)

    def _miss(self, id: str, error: Exception) -> None:
        """Record a failed poll. A member that does not support the RPC may still be healthy."""
        answers = None if isinstance(error, UnsupportedProtocolError) else False
        self._known[id] = {**self._known.get(id, {}), "answers": answers, "error": str(error)}

    def _members(self, me: dict[str, Any]) -> list[dict[str, Any]]:
        found = []
        for member in self._raft.status().configuration.servers:
            about = dict(self._known.get(member.id, {"answers": None}))
            if member.id == self._id:
                about = {**me, "answers": True}
            clients = about.pop("clients", None)
            with suppress(ConfigError):
                about["clients"] = reachable(str(clients), member.address)
            found.append(
                {
                    **about,
                    "id": member.id,
                    "address": member.address,
                    "suffrage": member.suffrage.name.lower(),
                }
            )
        return found

    # -- overview --------------------------------------------------------------------------------------

    def draw(self, me: dict[str, Any]) -> dict[str, Any]:
        """Build the overview from the latest responses and from ``me``, this member's own description."""
        members = self._members(me)
        for member in members:
            numbers = member.pop("numbers", None)
            if numbers and member["answers"]:
                self._paces.setdefault(member["id"], Pace()).add(self._runtime.now(), numbers)
        works = {id: pace.tell() for id, pace in self._paces.items()}
        rate = max((one["rate"] for one in works.values()), default=0.0)
        verdict = judge(self._id, members, me["problems"], rate, me["unreachable"])
        self._period = PERIOD if verdict.leader else _ELECTION_PERIOD
        leader = next((one for one in members if one["id"] == verdict.leader), None)
        history = (leader or me).get("leaders") or me["leaders"]
        followed = (leader or me).get("peers", {})
        for member in members:
            if "last_index" not in member and member["id"] in followed:
                member["last_index"] = followed[member["id"]]["match"]  # A lower bound.
            for name in ("leaders", "peers", "problems", "unreachable"):
                member.pop(name, None)
        return {
            "asked": self._id,
            "member": any(one["id"] == self._id for one in members),
            **verdict.as_dict(),
            "leaders": history[:_MOST_PEOPLE],
            "members": members,
            "work": works.get(verdict.leader or ""),
            **self._state(),
        }

    def _state(self) -> dict[str, Any]:
        """Return the sessions, keys, locks and queues in the local state machine, if it has them."""
        found: dict[str, Any] = {}
        store, fsm = self._gateway.store, self._gateway.fsm
        if isinstance(fsm, Sessions):
            found["sessions"] = _sessions(fsm, store)
        if store is not None:
            sizes = store.sizes()
            found["keys"] = {"count": sizes.keys, "bytes": sizes.bytes}
            shelves = [
                {
                    "name": shown_text(one.shelf),
                    "slots": one.slots,
                    "free": one.free,
                    "lent": one.lent,
                    "waiting": one.waiting,
                    "holders": [
                        {"session": who.session, "note": shown_text(who.note)} for who in one.holders
                    ],
                    "line": [{"session": who.session, "note": shown_text(who.note)} for who in one.line],
                }
                for one in store.busiest(2 * _MOST_SHOWN, _MOST_PEOPLE)
            ]
            found["locks"] = [one for one in shelves if one["slots"]][:_MOST_SHOWN]
            found["queues"] = [one for one in shelves if not one["slots"]][:_MOST_SHOWN]
        return found


def _sessions(fsm: Sessions, store: Store | None) -> dict[str, Any]:
    everybody = fsm.open
    some = []
    for id, ttl in islice(everybody.items(), _MOST_SHOWN):
        has = [] if store is None else [shown_text(loan.shelf) for loan in store.grants(id)[:_MOST_PEOPLE]]
        some.append({"id": id, "ttl": round(ttl, 3), "has": has})
    return {"count": len(everybody), "some": some}


def shown_text(text: str | bytes) -> str:
    r"""Truncate a user-supplied value for display, escaping invalid UTF-8 as ``\x..``."""
    if isinstance(text, bytes):
        text = text[: 4 * _MOST_LETTERS].decode(errors="backslashreplace")
    return text if len(text) <= _MOST_LETTERS else f"{text[:_MOST_LETTERS]}…"


class Pace:
    """A member's commit rate and commit latency over a sliding window."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, Numbers]] = deque()

    def add(self, now: float, numbers: Numbers) -> None:
        """Add a sample of the member's histogram. A lower count means that the member restarted, and resets
        the window.
        """
        if self._seen and numbers[f"{_HISTOGRAM}_count"] < self._seen[-1][1][f"{_HISTOGRAM}_count"]:
            self._seen.clear()
        self._seen.append((now, numbers))
        while len(self._seen) > 2 and self._seen[1][0] <= now - _RATE_SECONDS:
            self._seen.popleft()

    def tell(self) -> dict[str, Any]:
        """Return the commands per second and the p50 and p99 latencies, which are None if there were no
        commands.
        """
        (began, first), (now, last) = self._seen[0], self._seen[-1]
        lately = {name: value - first.get(name, 0) for name, value in last.items()}
        return {
            "rate": round(lately[f"{_HISTOGRAM}_count"] / max(now - began, PERIOD), 1),
            "p50": quantile(lately, _HISTOGRAM, 0.5),
            "p99": quantile(lately, _HISTOGRAM, 0.99),
        }


class Reign(NamedTuple):
    """A period with the same leader and term, which lasts until the next period starts."""

    since: float
    leader: str | None
    """None if this member knew of no leader."""
    term: int


class Leaders:
    """The most recent leader changes that this member observed. Its methods may be called from any thread."""

    def __init__(self, raft: Raft, runtime: Runtime) -> None:
        self._raft = raft
        self._runtime = runtime
        self._reigns = deque([self._reign(raft.leader_id)], _MOST)
        self._observer = Observer(self._note, capacity=1)
        raft.register_observer(self._observer)

    def close(self) -> None:
        """Stop observing leader changes."""
        self._raft.deregister_observer(self._observer)

    def tell(self) -> list[dict[str, Any]]:
        """Return the changes, newest first. Times are given as seconds ago, because clocks differ between
        machines.
        """
        now = self._runtime.now()
        return [
            {"ago": round(max(now - one.since, 0.0), 1), "leader": one.leader, "term": one.term}
            for one in reversed(list(self._reigns))
        ]

    def _reign(self, leader: str | None) -> Reign:
        return Reign(self._runtime.now(), leader, self._raft.term)

    def _note(self, observation: object) -> bool:
        """Record a leader change on the notifier thread. Return False so that the observer queues nothing."""
        if isinstance(observation, LeaderObservation):
            reign = self._reign(observation.leader_id)
            latest = self._reigns[-1]
            if (reign.leader, reign.term) != (latest.leader, latest.term):
                self._reigns.append(reign)
        return False
