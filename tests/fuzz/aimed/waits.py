"""Applications that wait for leaderships, states and stops, and check when they are woken."""

from collections.abc import Iterator
from typing import Any

from pyraft._raft.leaderships import Leadership
from pyraft.core.state.problems import WAS_REMOVED
from pyraft.errors import RaftShutdownError
from pyraft.futures import RaftFuture
from pyraft.log import LogType
from pyraft.raft import RaftInternals
from pyraft.testing.checkers.futures import leader_term, visible_commit
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.server import SimServer


class WaitingApplication:
    """The waits of one incarnation. None has a timeout, and the read accepts no result."""

    def __init__(self, cluster: BaseCluster, server: SimServer, read_seconds: float) -> None:
        """Start the waits. A read that takes ``read_seconds`` makes the server defer the next one."""
        self._cluster, self._checker, self._server = cluster, cluster.checker, server
        self._raft, self._group, self._read_seconds = server.raft, server.group, read_seconds
        self._leaderships = self._raft.leaderships()
        self._led: list[tuple[int, Leadership]] = []  # Each has its term.
        self._futures: dict[str, RaftFuture[Any]] = {}
        self._visible = visible_commit(cluster, self._checker.observed)
        self._awaited, self._read_at = self._visible + 2, -1
        self._was_outside = self._checker.members.find(server.id) is None
        self._is_refused = False  # Whether the read has failed at once, because the server was removed.
        self._task = cluster.scheduler.spawn(f"user-{server.id}-waits", self._run, self._group)

    def missed(self) -> Iterator[str]:
        """Yield the waits that should have been woken by now, provided that the cluster is idle."""
        if self._group.dead:
            return
        term, applied = leader_term(self._server), self._raft.applied_index
        pending = [name for name, future in self._futures.items() if not future.done()]
        current = [each for led, each in self._led if (led, each.token) == (term, self._token())]
        if any(not each.lost.done() for _, each in self._led if each not in current):
            yield "Leadership.lost"
        if not self._server.is_serving:
            yield from pending if self._task.ended else ["leaderships"]
        elif self._server in self._checker.voter_sets.member_servers():
            if term and not current:
                yield "leaderships"
            if self._read_at < applied and not self._is_refused:
                yield "read(until=...)"
            if self._awaited <= applied and "when_applied" in pending:
                yield "when_applied"

    def close(self) -> None:
        """End the waits, because later checks expect a server without callers."""
        self._cluster.scheduler.spawn(f"user-{self._server.id}-waits", self._close, self._group)

    def _close(self) -> None:
        self._leaderships.close()
        for name in "read", "when_applied":
            if name in self._futures:
                self._futures[name].try_set_exception(TimeoutError())

    def _run(self) -> None:
        raft, futures = self._raft, self._futures
        futures["when_stopped"] = raft.when_stopped()
        try:
            futures["when_applied"] = raft.when_applied(self._awaited)
            futures["read"] = raft.read(self._read, until=bool)
        except RaftShutdownError:
            return
        futures["when_stopped"].add_done_callback(self._check_stopped)
        futures["when_applied"].add_done_callback(self._check_applied)
        futures["read"].add_done_callback(self._check_refusal)
        for leadership in self._leaderships:
            self._check_leadership(leadership)

    def _check_stopped(self, future: Any) -> None:
        if self._server.is_serving or future.exception() is not self._raft.failure:
            self._violate("I11", "completed when_stopped early or with the wrong outcome")

    def _check_applied(self, future: Any) -> None:
        if future.exception() is None and self._raft.applied_index < self._awaited:
            self._violate("I11", f"resolved when_applied({self._awaited}) early")

    def _check_refusal(self, future: Any) -> None:
        self._is_refused = WAS_REMOVED in str(future.exception())
        if self._is_refused and not self._may_be_removed():
            self._violate("I11", f"failed a read although it is a member: {future.exception()}")

    def _may_be_removed(self) -> bool:
        """Return whether the server is no member, or its log does not show that it has returned after a removal."""
        id, checker = self._server.id, self._checker
        if self._was_outside or checker.members.find(id) is None:
            return True
        own = checker.seen(id).disk
        return checker.membership.removed_at.get(id, 0) > (own.members_index if own.members.find(id) else 0)

    def _check_leadership(self, leadership: Leadership) -> None:
        token, committed = leadership.token, self._checker.committed
        if token >= len(committed) or self._lacks_commands(token):
            self._violate("I13", f"yielded a leadership before it applied entry {token}")
            return
        # Tokens rise from leader to leader if each is the first committed index of its own term, or the
        # first after a restore in that term.
        term = committed[token].term
        is_own = term <= self._checker.seen(self._server.id).last_led_term
        is_first = committed[token - 1].term < term or self._checker.restores.is_user_restore(token - 1, term)
        if not is_own or not is_first:
            self._violate("I11", f"yielded the token {token}, which starts no term or restore of its own")
        if self._led and token <= self._led[-1][1].token:
            self._violate("I11", f"yielded the token {token} after {self._led[-1][1].token}")
        if leadership.lost.done() and (leader_term(self._server), self._token()) == (term, token):
            self._violate("I11", f"reported the loss of term {term}, which it still leads")
        self._led.append((term, leadership))

    def _token(self) -> int:
        return RaftInternals(self._raft).token

    def _read(self) -> None:
        checker, self._read_at = self._checker, self._raft.applied_index
        seen = checker.seen(self._server.id)
        if self._lacks_commands(self._visible):
            self._violate("I13", f"ran a waiting read before it applied entry {self._visible}")
        is_staged = seen.applied > self._read_at
        if is_staged or checker.restores.has_uncommitted_restore(seen.disk, checker.committed, self._read_at):
            self._violate("I13", "ran a waiting read on a restored state that is not committed")
        if self._read_seconds:
            self._cluster.scheduler.delay(self._read_seconds)

    def _lacks_commands(self, index: int) -> bool:
        missing = self._checker.committed[self._checker.seen(self._server.id).applied + 1 : index + 1]
        return any(log.type is LogType.COMMAND for log in missing)

    def _violate(self, invariant: str, text: str) -> None:
        if not self._group.dead:
            self._checker.violate(invariant, f"{self._server.id} {text}")
