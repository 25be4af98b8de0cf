"""What must be so some time after everything has come to rest: short logs, counters at 0, no open question."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ...core.rules.election import LogPosition
from ...core.rules.membership import is_grown_up
from ...core.shared.state import RaftState
from ...errors import EnqueueTimeoutError, RaftError
from ..world.tasks import ServerDownError

if TYPE_CHECKING:
    from ..cluster import SimCluster, SimServer

_WITHIN = 10.0  # virtual seconds; a log may have thousands of entries, of which one goes at a time
_LOOK_EVERY = 0.02
_TAKES_IT_WITHIN = 3.0
_NOTHING_UNAPPLIED: Any = {"max_command_bytes": 1, "max_uncommitted_bytes": 1, "max_uncommitted_entries": 1}


class AtRest:
    """Looks at every member of a cluster that nobody asks for anything."""

    def __init__(self, cluster: SimCluster, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._cluster = cluster
        self._broken = broken

    def check(self) -> None:
        """Wait until all is as it should be, and say what is not if that takes too long."""
        cluster = self._cluster
        deadline = cluster.now + _WITHIN + 2 * cluster.config.election_timeout
        while (wrong := next(self._wrong(), None)) is not None:
            if cluster.now >= deadline:
                self._broken("rest", f"nothing is under way, and {wrong}")
            cluster.run(_LOOK_EVERY)
        self._check_unapplied()

    def _check_unapplied(self) -> None:
        """No leader counts anything as not applied yet, so however little may be, it takes a command."""
        leader = self._cluster.leader()
        context = leader.raft._node.context
        config, context.config = context.config, replace(context.config, **_NOTHING_UNAPPLIED)
        try:
            leader.raft.barrier(_TAKES_IT_WITHIN).result(_TAKES_IT_WITHIN)
        except (TimeoutError, EnqueueTimeoutError):
            if leader.raft.state is RaftState.LEADER:
                self._broken(
                    "rest", f"nothing is under way, and {leader.id} waits for its state machine to get on"
                )
                self._cluster.run(0)
        except (RaftError, ServerDownError):
            pass  # somebody else leads
        finally:
            context.config = config

    def _wrong(self) -> Iterator[str]:
        members = self._cluster.judge.roster.member_servers()
        for server in members:
            if server.is_serving:
                yield from self.wrong_with(server)
        if all(server.is_serving for server in members):
            yield from self._of_new_disks()

    def _of_new_disks(self) -> Iterator[str]:
        """Members that were given a new disk, and do not vote; for that they need all the others, and no command."""
        judge = self._cluster.judge
        for server in judge.roster.member_servers():
            newborn = judge.seen(server.id).ballot.newborn
            if newborn is not None and not newborn.has_joined:
                yield f"{server.id} has lost its disk, and does not vote yet"

    def wrong_with(self, server: SimServer) -> Iterator[str]:
        """All that shows that the server is not at rest."""
        yield from self.left_undone(server)
        yield from self._of_counters(server)
        yield from self.unanswered(server)

    def left_undone(self, server: SimServer) -> Iterator[str]:
        """Writes that are due, for which it needs nobody else."""
        yield from self._of_log(server)
        yield from self._of_its_past(server)

    def unanswered(self, server: SimServer) -> Iterator[str]:
        """What its program waits for."""
        for question in self._cluster.judge.questions.open(server.group):
            yield f"a {question} of {server.id} has no answer"
        if commands := self._cluster.judge.futures.pending(server.group):
            yield f"{commands} commands of {server.id} have no answer"

    def _of_log(self, server: SimServer) -> Iterator[str]:
        """Behind a snapshot there are the trailing entries, and what came since."""
        first, snapshot = server.disk.first_index, server.raft._node.context.state.log.snapshot.index
        if first and first <= snapshot - self._cluster.config.trailing_logs:
            yield f"the log of {server.id} begins at entry {first}, and its snapshot ends at {snapshot}"

    def _of_its_past(self, server: SimServer) -> Iterator[str]:
        """Who came with an empty disk votes like all others as soon as it holds what it has to."""
        state = server.raft._state
        newborn, log = state.ballot.newborn, state.log
        committed = LogPosition(log.term_at(state.commit_index) or 0, state.commit_index)
        if newborn is not None and is_grown_up(newborn, committed, log.last):
            yield f"{server.id} has caught up with its past, and does not vote yet"

    def _of_counters(self, server: SimServer) -> Iterator[str]:
        context = server.raft._node.context
        log, memory = context.state.log, context.state.log._recent
        counters = {
            "bytes of commands that wait": context.proposals.waiting_bytes,
            "bytes of requests that wait": context._waiting_rpc_bytes,
            "entries that somebody waits for": len(context.fsm._awaited),
            "entries too many in memory": log._recent_count - sum([len(chunk.logs) for chunk in memory]),
            "bytes of entries too many in memory": log._recent_size - sum([chunk.size for chunk in memory]),
            **{
                f"requests on their way to {peer}": session.in_flight
                for peer, session in server.sessions.items()
                if self._cluster.judge.members.find(peer) is not None
            },
            **{
                f"bytes on their way to {peer}": session.carries()
                for peer, session in server.sessions.items()
                if self._cluster.judge.members.find(peer) is not None
            },
        }
        for what, count in counters.items():
            if count:
                yield f"{server.id} counts {count} {what}"
