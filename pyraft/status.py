"""One server at one moment, for people and programs that look after it."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine, Generator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, NoReturn

from .configuration import Configuration, Suffrage
from .errors import NodeFailedError, WouldDeadlockError


class RaftState(Enum):
    """The role a server is in."""

    FOLLOWER = "Follower"
    CANDIDATE = "Candidate"
    LEADER = "Leader"
    SHUTDOWN = "Shutdown"

    def __str__(self) -> str:
        return self.value


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """A server: its id, and the address where it is reached."""

    id: str
    address: str

    def __await__(self) -> Generator[Any, None, ServerInfo]:
        """Itself, so that ``await raft.wait_for_leader()`` is right whether the leader is known already or not."""
        return self
        yield


class LeaderToCome(ServerInfo):
    """What ``wait_for_leader`` returns in a coroutine as long as nobody is known to lead: it has to be awaited."""

    __slots__ = ("_is_awaited", "_wait")
    _is_awaited: bool
    _wait: Callable[[], Coroutine[Any, Any, ServerInfo]]

    def __init__(self, wait: Callable[[], Coroutine[Any, Any, ServerInfo]]) -> None:
        object.__setattr__(self, "_wait", wait)  # the base class is frozen
        object.__setattr__(self, "_is_awaited", False)

    def __await__(self) -> Generator[Any, None, ServerInfo]:
        object.__setattr__(self, "_is_awaited", True)
        return self._wait().__await__()

    def _refuse(self) -> NoReturn:
        object.__setattr__(self, "_is_awaited", True)  # one complaint is enough
        raise WouldDeadlockError(
            "no leader is known yet, and this thread, where an asyncio loop runs, cannot wait for one: write "
            "`await raft.wait_for_leader(...)`"
        )

    @property
    def id(self) -> str:
        self._refuse()

    @property
    def address(self) -> str:
        self._refuse()

    def __repr__(self) -> str:
        return "<a leader that is not known yet: await it>"

    def __del__(self) -> None:
        if not self._is_awaited:
            warnings.warn(
                "wait_for_leader() was never awaited, so nobody waited", RuntimeWarning, stacklevel=2
            )


class PeerState(Enum):
    """How a leader replicates to a peer."""

    PROBE = "probe"
    """It asks where their logs agree; or the peer does not answer."""
    REPLICATE = "replicate"
    """Entries stream."""
    SNAPSHOT = "snapshot"
    """A snapshot is on its way."""
    FOREIGN = "foreign"
    """Its log is not this cluster's, or is damaged: it takes nothing, and counts for nothing."""

    def __str__(self) -> str:
        return self.value


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """One peer, as its leader sees it."""

    id: str
    address: str
    suffrage: Suffrage | None
    """None: it is no member (being caught up before it is added, or just removed)."""
    state: PeerState
    match: int
    """Highest index known to be durable there."""
    next: int
    """Index of the next entry to send."""
    last_contact: float
    """Seconds since the latest request was sent that it answered."""
    in_flight: int
    """Requests with entries that it has not answered yet."""


@dataclass(frozen=True, slots=True)
class Status:
    """What ``Raft.status()`` returns.  Each value is exact; together they may span a moment."""

    id: str
    address: str
    state: RaftState
    term: int
    leader_id: str | None
    leader_address: str | None
    last_contact: float | None
    """Seconds since a leader was heard, without those in which the machine slept; 0 on a leader; None if never."""
    first_index: int
    """Of the oldest entry in the log; 0 if it is empty."""
    last_index: int
    last_term: int
    commit_index: int
    applied_index: int
    snapshot_index: int
    """0: no snapshot yet."""
    snapshot_term: int
    configuration: Configuration
    configuration_index: int
    proposals_waiting: int
    """Commands accepted by apply() and not yet in the log; at most Config.max_proposals."""
    proposals_waiting_bytes: int
    uncommitted_entries: int
    """Entries of a leader that are not committed; from Config.max_uncommitted_entries on it takes no more commands."""
    unapplied_entries: int
    """Committed entries that the FSM has not applied yet."""
    peers: Mapping[str, PeerStatus]
    """By id; empty unless it leads."""
    failure: NodeFailedError | None
    """Why it stopped by itself."""
    problems: tuple[str, ...] = ()
    """What is wrong, in plain words: who is missing, since when and why.  Empty if all is well."""
    core: str = "source"
    """What runs here: ``source``, or ``compiled`` to machine code (docs/reference/performance.md)."""
