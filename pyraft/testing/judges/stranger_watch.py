"""Servers that hold another log than the cluster: what they say and do is judged apart."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ...core.rules.lineage import decode_lineage
from ...log import Log
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotResponse,
    RequestPreVoteResponse,
    RequestVoteResponse,
)
from ..world.sim_disk import Transaction

_EXPECTED = ("are not one log", "is not the log of this cluster")


class StrangerWatch:
    """I15: logs that are not one log never meet.

    Attributes:
        here: up to which entry each one's log is the cluster's.
    """

    def __init__(self, broken: Callable[[str, str], None], reached: Callable[[str], None]) -> None:
        self._broken = broken
        self._reached = reached
        self.here: dict[str, int] = {}
        self._agreed: set[tuple[str, str, int]] = set()
        """Who took an entry that both have, from whom, in which term."""
        self._were_there = False

    def comes(self, server: str, same: int = 0) -> None:
        """``server`` has another log from now on, in which the first ``same`` entries are the cluster's."""
        self.here[server] = same
        self._were_there = True

    def leaves(self, server: str) -> None:
        """``server`` has an empty disk."""
        self.here.pop(server, None)

    def is_one(self, server: str) -> bool:
        return server in self.here

    def expects(self, error: str) -> bool:
        """Whether a logged error is about one of them."""
        return self._were_there and any(part in error for part in _EXPECTED)

    def look(
        self, what: str, args: tuple[Any, ...], known: Mapping[tuple[int, int], tuple[bytes, int]]
    ) -> None:
        """One of them did ``what``, as the judge calls it."""
        if what == "disk_changed":
            self._disk_changed(args[0], args[1], known)
        elif what == "response_sent":
            self.response_sent(*args)

    def _disk_changed(
        self, server: str, transaction: Transaction, known: Mapping[tuple[int, int], tuple[bytes, int]]
    ) -> None:
        """Nothing of the cluster's log may get there."""
        for log in transaction.logs:
            if _is_known(log, known):
                self._broken("I15", f"{server} has another log, and takes {log!r} of the cluster's")

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Nothing that depends on the log may be granted from one side to the other."""
        if not self.here:
            return
        src, dst = src.split(":")[0], dst.split(":")[0]
        if self.is_one(src) == self.is_one(dst):
            return
        if isinstance(response, AppendEntriesResponse | InstallSnapshotResponse):
            self._reached("another log refused" if response.foreign else "another log asked")
            if response.success and not self._may_agree(src, dst, request):
                self._broken("I15", f"{src} accepts {request} of {dst}, and they have two logs")
        elif isinstance(response, RequestVoteResponse | RequestPreVoteResponse) and response.granted:
            self._broken("I15", f"{src} votes for {dst}, and they have two logs")

    def _may_agree(self, src: str, dst: str, request: AnyRequest) -> bool:
        """Whether all that ``request`` names is the same in both logs: its receiver cannot know better yet."""
        if not isinstance(request, AppendEntriesRequest):
            return False
        pair = (src, dst, request.term)
        same = max(self.here.get(src, 0), self.here.get(dst, 0))
        if request.is_heartbeat:
            return pair in self._agreed or 0 < _last_mark(request) <= same
        if request.prev_log_entry + len(request.entries) > same:
            return False
        self._agreed.add(pair)
        return True


def _last_mark(heartbeat: AppendEntriesRequest) -> int:
    """How far it tells of its leader's log, which is as that was when the first one was sent; 0: not at all."""
    lineage = decode_lineage(heartbeat.lineage)
    return 0 if lineage is None else max((mark.entry for mark in lineage.marks), default=0)


def _is_known(log: Log, known: Mapping[tuple[int, int], tuple[bytes, int]]) -> bool:
    found = known.get((log.index, log.term))
    return found is not None and found[0] == log.encoded
