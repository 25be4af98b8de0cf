"""What must hold at the end of a run, when nothing is wrong any more: progress, equal states, clean ends.

What must be so some time after everything has come to rest: short logs, counters at 0, no open question.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from ...core.rules.bootstrap import is_grown_up
from ...core.rules.election import LogPosition
from ...core.state.node_state import RaftState
from ...errors import EnqueueTimeoutError, RaftError
from ..checkers.futures import Kind
from ..conformance.common import captured_bytes
from ..harness.cluster import BaseCluster
from ..sim.server import SimServer
from ..sim.tasks import ServerDownError
from ..sim.violation import Violation
from .crash_recovery import HalfDone
from .drill import Drill
from .latency import Crowds
from .leadership import Offices, Survival

_READS_WITHIN = 10.0  # virtual seconds, while nothing is wrong

_WITHIN = 10.0  # virtual seconds; a log may have thousands of entries, of which one goes at a time
_LOOK_EVERY = 0.02
_TAKES_IT_WITHIN = 3.0
_NOTHING_UNAPPLIED: Any = {"max_command_bytes": 1, "max_uncommitted_bytes": 1, "max_uncommitted_entries": 1}


class EndChecks:
    """Runs a cluster, whose faults have ended, and looks at what becomes of it."""

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster
        self._judge = cluster.judge
        self._at_rest = AtRest(cluster, cluster.judge.broken)
        self._survival = Survival(cluster, cluster.judge.broken)
        self._offices = Offices(cluster, cluster.judge.broken)
        self._crowds = Crowds(cluster, cluster.judge.broken)
        self._half_done = HalfDone(cluster)
        self._drill = Drill(cluster, cluster.judge.broken)

    def check_liveness(self, timeout: float) -> None:
        """I14: somebody leads and new commands succeed.

        Raises:
            Violation: not within ``timeout``.
        """
        cluster = self._cluster
        cluster.run(min(cluster.held_for(), timeout))
        deadline = cluster.now + timeout
        while cluster.now < deadline:
            cluster.revive_all()  # a damaged record may be met only now
            leader = cluster.current_leader()
            if leader is not None and leader.raft is not None:
                try:
                    leader.raft.barrier(1.0).result(2.0)
                    self._judge.calm_since = cluster.now
                    return
                except (RaftError, TimeoutError, ServerDownError):
                    pass  # a fault that struck before may still crash somebody
            cluster.run(0.05)
        raise Violation(
            "I14",
            f"no new command succeeded within {timeout:g} s after the faults ended\n{cluster.describe()}",
        )

    def check_latency(self) -> None:
        """Check that requests to a healthy cluster complete within a few round trips."""
        self._drill.check_latency()

    def check_equal_states(self, timeout: float) -> None:
        """I14, I5: every server applies the whole log, and all end in the same state.

        Raises:
            Violation: they do not.
        """
        cluster = self._cluster
        try:
            cluster.run_until(self._all_caught_up, timeout)
        except TimeoutError as error:
            raise Violation("I14", "not every server caught up after the faults ended") from error
        states: dict[bytes, str] = {}
        for server in self._judge.roster.member_servers():
            if server.fsm is not None:
                states.setdefault(captured_bytes(server.fsm.snapshot()), server.id)
        if len(states) > 1:
            raise Violation("I5", f"the states of {' and '.join(states.values())} differ after the same log")

    def _all_caught_up(self) -> bool:
        self._cluster.revive_all()
        leader = self._cluster.current_leader()
        if leader is None or leader.raft is None:
            return False
        if self._cluster.network.has_dead_snapshots:
            return False  # who has it all may still be as good as lost to a leader that waits for its answer
        last = leader.raft.last_index
        return all(
            server.is_serving and server.raft is not None and server.raft.applied_index == last
            for server in self._judge.roster.member_servers()
        )

    def check_reads(self) -> None:
        """I13, I14: every member can read.

        Raises:
            Violation: it cannot.
        """
        for server in self._judge.roster.member_servers():
            if server.raft is None:
                continue
            asked = self._judge.questions.asking(server, Kind.READ)
            future = server.raft.read_index(_READS_WITHIN)
            self._judge.questions.asked(asked, future)
            try:
                future.result(_READS_WITHIN + 1.0)
            except (RaftError, TimeoutError, ServerDownError) as error:
                raise Violation("I14", f"nothing is wrong, and {server.id} cannot read: {error!r}") from error

    def check_rest(self) -> None:
        """Nobody asks for anything any more: see at_rest.py."""
        self._at_rest.check()

    def check_half_done(self) -> None:
        """Servers die in the middle of a snapshot: see half_done.py."""
        self._half_done.check()

    def check_survival(self) -> None:
        """A minority is lost, and does not come back: see survival.py."""
        self._survival.check_without_hearing()
        self._survival.check_without_the_dead()

    def check_waking(self) -> None:
        """A leader sleeps for long: see crowds.py."""
        self._crowds.check_waking()

    def check_offices(self) -> None:
        """Nobody leads without a need, or is kept from it: see offices.py.  Some may be lost to the cluster then."""
        self._offices.check()

    def check_shutdown(self) -> None:
        """I12: every server ends when it is asked to, and leaves no thread and no future.

        Raises:
            Violation: it does not.
        """
        cluster = self._cluster
        self._drill.check_end_at_work()
        for server in cluster.servers.values():
            if server.raft is None or not server.is_up:
                continue
            self._judge.ends.check_failure(server)
            server.raft.shutdown().result(60.0)
            self._judge.ends.check_stopped(server, server.group)


class AtRest:
    """Looks at every member of a cluster that nobody asks for anything."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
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
