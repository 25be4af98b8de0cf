"""Who is a member, as the committed configurations say, and whether each change of them may be made.

Servers that hold another log than the cluster: what they say and do is judged apart.

Who counts on which server, by what is committed and by what is in anybody's log.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ...configuration import Configuration, Server, Suffrage, decode_configuration
from ...core.rules.log_checksum import decode_lineage
from ...core.state.foreign_logs import ADVICE
from ...core.state.node_state import RaftState
from ...errors import CorruptStoreError
from ...log import Log, LogType
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotResponse,
    RequestPreVoteResponse,
    RequestVoteResponse,
)
from ..sim.disk import Transaction
from ..sim.server import SimServer
from .state import ClusterView, Seen


class MemberWatch:
    """Knows the latest committed configuration.

    Attributes:
        members: that configuration.
        index: of its entry, 0 before the bootstrap's is committed.
        before: for the index of each committed configuration, that of the one before it.
    """

    def __init__(
        self, members: Configuration, broken: Callable[[str, str], None], reached: Callable[[str], None]
    ) -> None:
        """``members``: the bootstrap's; ``broken`` is told of every promise that does not hold."""
        self.members = members
        self.index = 0
        self._broken = broken
        self._reached = reached
        self.before: dict[int, int] = {}
        self._gone: dict[str, None] = {}  # who was removed, and is no member now

    def stored(self, server: str, seen: Seen, log: Log, committed: list[Log]) -> list[Server]:
        """I10: ``log`` is a configuration, about to be durable at ``server``; return the voters that it adds.

        The one before it is committed; a leader proposes one only after it has committed an entry
        of its own term; it differs from the one before by at most one voter (§4.1).
        """
        for index in range(len(seen.logs) - 1, len(committed) - 1, -1):
            if seen.logs[index].type is LogType.CONFIGURATION:
                self._broken("I10", f"{server} stores configuration {log.index} before {index} is committed")
        if seen.role is RaftState.LEADER and seen.logs[seen.commit].term != seen.led_in:
            self._broken(
                "I10",
                f"{server} proposes configuration {log.index} in term {seen.led_in}, and has committed no entry of it",
            )
        try:
            after = decode_configuration(log.data)
        except CorruptStoreError:
            return []  # the server is to complain about that
        before = seen.disk.members
        joined = [voter for voter in after.voters if not before.is_voter(voter.id)]
        left = [voter for voter in before.voters if not after.is_voter(voter.id)]
        if before.servers and len(joined) + len(left) > 1:
            changed = ", ".join(voter.id for voter in (*joined, *left))
            self._broken("I10", f"{server} stores configuration {log.index}, which changes {changed} at once")
        return joined

    def stands(self, server: str, seen: Seen, configuration: Configuration) -> None:
        """I10: a server that begins to stand for election, or to lead, goes by the latest in its log."""
        if configuration != seen.disk.members:
            self._broken(
                "I10",
                f"{server} goes by {configuration}, and its log says {seen.disk.members} since "
                f"entry {seen.disk.members_index}",
            )

    def dropped(self, logs: list[Log]) -> None:
        """A server drops ``logs``, which are not committed."""
        if any(log.type is LogType.CONFIGURATION for log in logs):
            self._reached("configuration rolled back")

    def recovered(self, configuration: Configuration, index: int) -> None:
        """An operator puts ``configuration`` in force behind the entry at ``index``."""
        self.members, self.index = configuration, index

    def committed(self, leader: str, log: Log) -> None:
        """A leader has committed ``log``."""
        if log.type is not LogType.CONFIGURATION:
            return
        try:
            after = decode_configuration(log.data)
        except CorruptStoreError:
            return
        before, is_first = self.members, not self.index
        self.before[log.index] = self.index
        self.members, self.index = after, log.index
        if not is_first:
            self._reached("configuration changed")
            self._tell(leader, before, after)

    def _tell(self, leader: str, before: Configuration, after: Configuration) -> None:
        """Count what kind of change it was."""
        for server in before.servers:
            now = after.find(server.id)
            if now is None:
                self._gone[server.id] = None
                self._reached("leader removed itself" if server.id == leader else "server removed")
            elif now.address != server.address:
                self._reached("address changed")
            elif server.suffrage is Suffrage.VOTER and now.suffrage is not Suffrage.VOTER:
                self._reached("leader demoted itself" if server.id == leader else "voter demoted")
            elif now.suffrage is Suffrage.VOTER and server.suffrage is not Suffrage.VOTER:
                self._reached("nonvoter promoted")
        for server in after.servers:
            if before.find(server.id) is None:
                self._reached("server added")
                if server.id in self._gone:
                    del self._gone[server.id]
                    self._reached("removed server added again")
        voters = len(after.voters)
        self._reached("even number of voters" if voters % 2 == 0 else "odd number of voters")
        if voters == 1:
            self._reached("one voter left")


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
        return self._were_there and ADVICE in error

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


class Roster:
    """Answers questions about members; it judges nothing."""

    def __init__(
        self, cluster: ClusterView, seen: Mapping[str, Seen], watch: Callable[[], MemberWatch]
    ) -> None:
        """``watch`` knows the committed configuration, ``seen`` what is on each server's disk."""
        self._cluster = cluster
        self._seen = seen
        self._watch = watch

    @property
    def members(self) -> Configuration:
        """The latest committed configuration; the bootstrap's before any is committed."""
        return self._watch().members

    def member_servers(self) -> list[SimServer]:
        """The servers of the latest committed configuration."""
        return [server for server in self._cluster.servers.values() if self.members.find(server.id)]

    def is_counted_on(self, id: str) -> bool:
        """Whether the server is a member by the committed configuration, or by one in anybody's log."""
        logs = [self._seen[other].disk for other in self._seen]
        return self.members.find(id) is not None or any(log.members.find(id) is not None for log in logs)

    def sought_at(self, id: str, address: str) -> str:
        """Where the others look for a server that is at ``address``.

        If they disagree, what counts is where the one looks who can win whatever the others do:
        of those who have a vote by their own log the one whose log is the latest.
        """
        logs = {other: seen.disk for other, seen in self._seen.items() if seen.ballot.newborn is None}
        voters = [log for other, log in logs.items() if log.members.is_voter(other)]
        winner = max(voters, key=lambda log: (log.logs[-1].term, len(log.logs)), default=None)
        configurations = [] if winner is None else [winner.members]
        configurations.append(self.members)
        configurations += [log.members for log in logs.values() if log.members_index > self._watch().index]
        found = [configuration.find(id) for configuration in configurations]
        return next((server.address for server in found if server is not None), address)

    def is_forgotten(self, id: str) -> bool:
        """Whether everybody who may yet stand for election knows that the server is no member, and nobody is adding it.

        Only then may its disk be replaced: a server that lags would take the votes of the empty
        disks of all that were removed meanwhile, and a majority of its old configuration knows nothing.
        And a leader that brings it up to date, to add it, counts it for what it has acknowledged.
        """
        if self.members.find(id) is not None:
            return False
        if any(id in server.sessions for server in self._cluster.servers.values()):
            return False
        logs = {other: self._seen[other].disk for other in self._seen if other != id}
        return not any(
            self._may_stand(other)
            and (log.members_index < self._watch().index or log.members.find(id) is not None)
            for other, log in logs.items()
        )

    def _may_stand(self, id: str) -> bool:
        """By its own log; one that gave its vote back stands until it knows that to be committed (§4.2.2)."""
        seen = self._seen[id]
        return seen.disk.members.is_voter(id) or seen.disk.members_index > seen.commit

    def has_left(self, server: SimServer) -> bool:
        """Whether the server was removed and has shut down, without a failure."""
        raft = server.raft
        if raft is None or not server.is_up or raft.state is not RaftState.SHUTDOWN:
            return False
        return raft.failure is None and not self.is_counted_on(server.id)
