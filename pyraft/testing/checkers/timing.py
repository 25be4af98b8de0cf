"""Whether servers do in time what they must: step down, stand for election, answer.

True virtual time is compared with what servers say and do.  Time in which a server could not act,
because its threads were held back or its disk wrote, does not count.

A leader whose disk does not come back from a write lets the others elect a new one: it says nothing more.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Protocol

from ...core.rules.election import majority
from ...core.state.node_state import RaftState
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteResponse,
)
from ..sim.disk import Transaction
from ..sim.server import SimServer
from ..sim.tasks import Group, SimTask
from .availability import Availability
from .coverage import Scout
from .futures import QuestionWatch
from .membership import StrangerWatch
from .shutdown import Ends
from .state import ClusterView, Instant, Observations

_TICK = 0.05  # virtual seconds between two looks; there are none while nobody sends anything
_SLACK = 0.2  # for late looks, a clock that runs slow, and threads that others keep waiting
_SLOWEST_CLOCK = 0.9
_LITTLE_SLACK = 0.01  # where no fault touches clocks, disks or lines
_ANSWERS_WITHIN = 2.0  # seconds more
_CUTS_WITHIN = 1.0  # seconds for each step
_STOPS_WITHIN = 3.0  # seconds from the moment at which a server gives up until its threads are gone

_IN_TOUCH = re.compile(r"-main$|-repl-|-beat-|^net-")


@lru_cache(maxsize=4096)
def _is_in_touch(thread: str) -> bool:
    return _IN_TOUCH.search(thread) is not None


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout
    questions: QuestionWatch
    strangers: StrangerWatch
    ends: Ends


class Timekeeper:
    """Looks at every server now and then.

    Attributes:
        is_strict: nothing slows a server down without the scheduler's knowledge.
    """

    def __init__(self, judge: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._broken = broken
        self._excused: dict[str, float] = {}
        self._was_excused: dict[str, bool] = {}
        self._signs: dict[str, Instant] = {}  # of life: reasons not to stand for election yet
        self._answers: dict[str, dict[str, Instant]] = {}  # leader -> who answered it in its term
        self._down: dict[str, tuple[Group, Instant]] = {}  # who stopped by itself
        self._availability = Availability(judge, cluster, broken)
        self._stalled_disks = StalledDisks(cluster, broken)
        self._held_for: dict[str, dict[int, float]] = {}  # seconds in all, of each thread
        self._turns: dict[str, dict[int, int]] = {}  # of threads that could have run at the last look
        self._outvoted: dict[str, Instant] = {}  # leaders that are no voters, since when
        # (leader, peer) -> its clock at the latest request.
        self._asked_at: dict[tuple[Group, str], float] = {}
        self._contacts: dict[tuple[Group, str], tuple[object, float]] = {}  # what it said of that before
        # Where a log begins that is to be cut, and since when.
        self._uncut: dict[str, tuple[int, Instant]] = {}
        self.is_strict = False
        self._due = 0.0
        self._looked_at = 0.0

    # -- what happens ------------------------------------------------------------------------------

    def sign_of_life(self, server: str) -> None:
        """The server began, changed its role, or has a reason to wait for a leader."""
        self._signs[server] = self.instant(server)

    def elected(self, server: str) -> None:
        """A leader gets one lease to reach its peers."""
        self._answers[server] = {}
        self.voters_changed(server)

    def voters_changed(self, leader: str) -> None:
        """It gets one more when others count."""
        answers = self._answers.get(leader)
        if answers is not None:
            voters = self._judge.seen(leader).disk.members.voters
            answers.update({voter.id: self.instant(leader) for voter in voters})

    def gave_up(self, server: SimServer) -> None:
        """The server is about to stop."""
        self._down[server.id] = (server.group, self.instant(server.id))

    def died(self, server: SimServer) -> None:
        """Its process is gone."""
        self._look_for_leftovers(server)
        self._down.pop(server.id, None)

    def request_sent(self, src: SimServer, dst: SimServer, request: AnyRequest) -> None:
        """``src`` asks ``dst``."""
        self._stalled_disks.request_sent(src, dst.id, request)
        if isinstance(request, AppendEntriesRequest):
            self._check_contact(src, dst.id)
            self._asked_at[src.group, dst.id] = src.clock.read()

    def _check_contact(self, leader: SimServer, peer: str) -> None:
        """An answer proves nothing about the time after its question was sent (dissertation §6.4)."""
        leadership = leader.raft._node.context.leadership if leader.raft is not None else None
        session = leadership.sessions.get(peer) if leadership is not None else None
        if session is None:
            return
        link = leader.group, peer
        known, before = self._contacts.get(link, (None, 0.0))
        contact = session.contact
        self._contacts[link] = session, contact
        if known is session and contact != before and contact > self._asked_at.get(link, contact):
            late = contact - self._asked_at[link]
            self._broken(
                "lease",
                f"{leader.id} counts an answer of {peer} from {late:.6f} s after the latest question on",
            )

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """``src`` answers ``dst``; both are ids."""
        if isinstance(response, InstallSnapshotResponse) and isinstance(request, InstallSnapshotRequest):
            if response.term == request.term:
                self.sign_of_life(src)
        elif isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            if response.term == request.term:
                self.sign_of_life(src)
                answers = self._answers.get(dst)
                if answers is not None:
                    answers[src] = self.instant(dst)
        elif isinstance(response, RequestVoteResponse) and response.granted:
            self.sign_of_life(src)

    # -- looking -----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Look, if it is time to."""
        now = self._cluster.scheduler.time
        if now < self._due:
            return
        self._due = now + _TICK
        passed, self._looked_at = now - self._looked_at, now
        gap = max(2 * _TICK, self._cluster.config.heartbeat_timeout / 2)  # leaders send more often
        self._judge.scout.tick(self._cluster.scheduler.is_holding)
        for server in self._cluster.servers.values():
            tasks = self._cluster.scheduler.tasks(server.group)
            # Without these it does not hear from others, or cannot act on it.
            needed = [task for task in tasks if task.was_ever_held and _is_in_touch(task.name)]
            excused = min(self._held_meanwhile(server, needed), passed)
            is_excused = self._is_held(tasks, needed) or self._is_passed_over(server, tasks)
            if is_excused or self._was_excused.get(server.id) or passed > gap:
                excused = passed
            self._excused[server.id] = self._excused.get(server.id, 0.0) + excused
            self._was_excused[server.id] = is_excused
            if server.is_up and server.raft is not None:
                self._look_at(server)
        self._availability.tick(passed, self._excused)

    def silence(self, leader: str) -> float:
        """For how long ``leader`` has had no answer of a majority, by what it could know."""
        answers = self._answers.get(leader)
        if answers is None:
            return 0.0
        voters = [voter.id for voter in self._judge.seen(leader).disk.members.voters]
        silences = sorted(
            self._since(leader, answers[voter]) if voter != leader and voter in answers else 0.0
            for voter in voters
        )
        return silences[majority(len(silences)) - 1] if silences else 0.0

    def could_act_for(self, server: str, since: float) -> float:
        """Seconds since ``since``, or since threads were last let go; none if the server was held back lately."""
        if self._was_excused.get(server) or self._cluster.scheduler.is_holding:
            return 0.0
        return self._cluster.scheduler.time - max(since, self._cluster.scheduler.held_until)

    def _look_at(self, server: SimServer) -> None:
        config, id = self._cluster.config, server.id
        seen = self._judge.seen(id)
        if seen.role is RaftState.LEADER:
            self._check_in_office(server)
            silence = self.silence(id)
            if silence > config.leader_lease_timeout / _SLOWEST_CLOCK + _SLACK:
                self._broken(
                    "lease", f"{id} leads term {seen.led_in}, and no majority answered for {silence:.3f} s"
                )
        elif seen.role is RaftState.FOLLOWER:
            if not self._should_stand(server):
                self.sign_of_life(id)  # what it waits for is not a leader; its time begins when that is over
            idle = self._since(id, self._signs.get(id, Instant()))
            slack = _LITTLE_SLACK if self.is_strict else _SLACK
            if idle > 2 * config.heartbeat_timeout / _SLOWEST_CLOCK + slack:
                self._broken(
                    "campaign", f"{id} hears from nobody for {idle:.3f} s and does not stand for election"
                )
        elif seen.role is RaftState.SHUTDOWN:
            self._look_for_leftovers(server)
            return
        self._check_is_cut(server)
        self._check_transfers(server)

    def _check_is_cut(self, server: SimServer) -> None:
        """Entries go, step by step, once a snapshot covers them, whoever took it."""
        first, snapshot = server.disk.first_index, server.raft._state.log.snapshot.index
        if not first or first > snapshot - self._cluster.config.trailing_logs:
            self._uncut.pop(server.id, None)
            return
        known, since = self._uncut.get(server.id, (0, None))
        if known != first or since is None:
            self._uncut[server.id] = first, self.instant(server.id)
        elif self._since(server.id, since) > _CUTS_WITHIN:
            self._broken(
                "rest", f"the log of {server.id} begins at entry {first}, and its snapshot ends at {snapshot}"
            )

    def _check_transfers(self, server: SimServer) -> None:
        """Whoever asks for one hears within two election timeouts what became of it, whoever leads by then."""
        longest = 2 * self._cluster.config.election_timeout / _SLOWEST_CLOCK + _ANSWERS_WITHIN
        for asked in self._judge.questions.transfers(server.group):
            if (waited := self._since(server.id, asked.at)) > longest:
                self._broken(
                    "transfer", f"who asked {server.id} to hand over has no answer after {waited:.3f} s"
                )

    def _check_in_office(self, server: SimServer) -> None:
        """Who is no voter any more, and has committed that, leads no longer (dissertation §4.2.2)."""
        seen = self._judge.seen(server.id)
        is_over = seen.commit >= seen.disk.members_index and not seen.disk.members.is_voter(server.id)
        if not is_over:
            self._outvoted.pop(server.id, None)
        elif self._since(server.id, self._outvoted.setdefault(server.id, self.instant(server.id))) > _SLACK:
            self._broken(
                "lease", f"{server.id} leads term {seen.led_in}, and has committed that it votes no more"
            )

    def _look_for_leftovers(self, server: SimServer) -> None:
        """A server that stopped by itself must not leave threads of its own, or futures."""
        group, down = self._down.get(server.id, (None, None))
        if group is None or down is None or group is not server.group or group.dead:
            return
        if any(task.is_ours and task.is_held for task in self._cluster.scheduler.tasks(group)):
            self._down[server.id] = group, self.instant(server.id)  # it counts from when that is over
            return
        slow = server.fsm_delay + self._cluster.config.election_timeout
        if self._since(server.id, down) < _STOPS_WITHIN + slow:
            return
        self._down.pop(server.id)
        left = self._judge.ends.leftovers(group)
        if left is not None:
            self._broken("I12", f"{server.id} stopped by itself and left {left}")

    def _held_meanwhile(self, server: SimServer, needed: list[SimTask]) -> float:
        """Seconds since the last look in which a thread that it needs was held up."""
        now, before = self._cluster.scheduler.time, self._held_for.get(server.id, {})
        held = {task.number: task.held_for(now) for task in needed}
        self._held_for[server.id] = held
        return max((seconds - before.get(number, 0.0) for number, seconds in held.items()), default=0.0)

    def _is_held(self, tasks: list[SimTask], needed: list[SimTask]) -> bool:
        """Whether a thread that it needs is held up now, or any by a rule: it may have a lock that those need."""
        if self._cluster.scheduler.is_holding and any([task.holds for task in tasks]):
            return True
        return any([task.is_held for task in needed])

    def _is_passed_over(self, server: SimServer, tasks: list[SimTask]) -> bool:
        """Whether its main thread, or one that takes messages in, could run and never has since the last look.

        A policy may let others go first for long, the more so if one of them never waits.
        """
        before, turns = self._turns.get(server.id, {}), {}
        for task in tasks:
            if task.slot >= 0 and (task.name.endswith("-main") or task.name.startswith("net-")):
                turns[task.number] = task.turns
        self._turns[server.id] = turns
        return any(before.get(number) == count for number, count in turns.items())

    def _should_stand(self, server: SimServer) -> bool:
        """Whether it is a voter with a past; while a snapshot comes in, the sender's word may be newer."""
        seen = self._judge.seen(server.id)
        if seen.ballot.newborn is not None or not seen.disk.members.is_voter(server.id):
            return False
        return not self._cluster.network.is_snapshot_coming_to(server.address)

    def instant(self, server: str) -> Instant:
        """Now, as far as ``server`` could act until then."""
        return Instant(self._cluster.scheduler.time, self._excused.get(server, 0.0))

    def _since(self, server: str, instant: Instant) -> float:
        excused = self._excused.get(server, 0.0) - instant.excused
        return self._cluster.scheduler.time - instant.at - excused


class StalledDisks:
    """Looks at what leaders send."""

    def __init__(self, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._cluster = cluster
        self._broken = broken
        # What each leader's disk is busy with, and when that was seen first, by the leader's own clock.
        self._writes: dict[str, tuple[Transaction | None, float]] = {}
        self._late: dict[tuple[Group, str, bool], Transaction] = {}  # during which a thread spoke late before

    def request_sent(self, leader: SimServer, peer: str, request: AnyRequest) -> None:
        """``leader`` speaks to ``peer``."""
        if not isinstance(request, AppendEntriesRequest):
            return
        write, now = leader.disk.in_flight, leader.clock.read()
        known, since = self._writes.get(leader.id, (None, 0.0))
        if write is not known:
            self._writes[leader.id] = write, now
            return
        if write is None or not (write.logs or write.delete):
            return
        if now - since <= self._cluster.config.election_timeout:
            return
        thread = leader.group, peer, request.is_heartbeat
        if self._late.get(thread) is not write:
            self._late[thread] = write  # it may have been held up since it looked
            return
        self._broken(
            "lease",
            f"{leader.id} has been writing to its log for {now - since:.3f} s, and still tells {peer} that it leads",
        )
