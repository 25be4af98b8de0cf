"""Small exercises while nothing is wrong: whoever waits is woken at once, and whoever was away catches up.

Exercises with many who ask at once, while nothing is wrong: everybody is answered, truly and in time.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from ...errors import EnqueueTimeoutError, LeadershipTransferInProgressError, RaftError
from ...futures import ApplyFuture
from ...log import LogType
from ...raft import Raft
from ..checkers.futures import Kind, leads_in
from ..harness.cluster import BaseCluster
from ..sim.server import SimServer
from ..sim_kv import KvFsm, encode_command

_LATENCY = 0.02  # virtual seconds until a thread that is woken goes on, others first
_LOOK_EVERY = 0.00002
_RETURNS = 2
_REPLAY = 0.2  # seconds that a server takes to apply what it has missed
_SHORT_LOG = 500  # entries that a server gets soon, a few at a time
_AT_WORK = 6  # commands that a server has when it is asked to end
_SNAPSHOT_TAKES = 0.1
_PATIENCE = 2.0  # and what a leader needs to notice that a stream leads nowhere any more

_CROWD = 15  # reads, one after the other
_READ_EVERY = 0.002  # virtual seconds
_SLOW_ANSWER = 0.01  # virtual seconds
_STEADY = 60  # questions while the first ones wait
_HASTE = 0.004  # virtual seconds; no answer comes so soon
_TOO_MANY = 40  # questions of one program, at once
_AS_MANY_AS_MAY_BE = 32
_NEW_PORT = 7009
_ELECTIONS = 15  # election timeouts within which another one leads


class Exercises:
    """What the drill does besides asking for barriers."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._cluster = cluster
        self._broken = broken
        self._waiting = 0

    def await_applied(self, server: SimServer, index: int) -> None:
        """Let a thread of the server's program wait until ``index`` is applied, from its commit on."""
        raft = server.raft
        if raft is None or not server.is_serving:
            return
        self._waiting += 1
        self._cluster.scheduler.spawn(
            f"user-{server.id}-waits", partial(self._wait, server, raft, index), server.group
        )

    def check_woken(self) -> None:
        """Everybody who waits goes on by now, although nothing more is applied."""
        deadline = self._cluster.now + 4 * _LATENCY
        while self._waiting and self._cluster.now < deadline:
            self._cluster.run(0.002)

    def _wait(self, server: SimServer, raft: Raft, index: int) -> None:
        """On a thread of the server's process."""
        scheduler = self._cluster.scheduler
        deadline = scheduler.time + _LATENCY
        try:
            while raft.commit_index < index and scheduler.time < deadline:
                scheduler.sleep(_LOOK_EVERY)
            if raft.commit_index < index:
                return
            began = scheduler.time
            with suppress(TimeoutError, RaftError):
                raft.wait_applied(index, 3 * _LATENCY)
            took = scheduler.time - began
        finally:
            self._waiting -= 1
        if took > 2 * _LATENCY and raft.applied_index >= index:
            self._broken(
                "latency",
                f"who waited for entry {index} on {server.id} went on {took:.3f} s after its commit",
            )

    def check_barrier(self, leader: SimServer) -> None:
        """A barrier is through once everything before it is applied, and not when that is committed."""
        raft = leader.raft
        if raft is None or not isinstance(leader.fsm, KvFsm):
            return
        leader.fsm_delay = 0.002
        before = self._give_work(leader, raft)
        try:
            raft.barrier(_PATIENCE).result(_PATIENCE)
        except (RaftError, TimeoutError):
            return  # somebody else leads
        finally:
            leader.fsm_delay = 0.0
        open_ = sum(not future.done() for future in before)
        if open_:
            self._broken(
                "I11", f"a barrier of {leader.id} was through before {open_} commands that came before it"
            )
            self._cluster.run(0)

    def check_catching_up(self, leader: SimServer) -> None:
        """A server comes back, and one command comes while it applies what it has missed; then none."""
        cluster = self._cluster
        rng = cluster.scheduler.random("returns")
        for _ in range(_RETURNS):
            others = [one for one in cluster.servers.values() if one is not leader and one.is_serving]
            raft = leader.raft
            if not others or raft is None:
                return
            server = rng.choice(others)
            if not raft.get_configuration().result(_PATIENCE).is_voter(server.id):
                continue
            if rng.random() < 0.5 and self._may_miss_one(raft):
                self._check_idle_return(server, raft, misses_one=rng.random() < 0.5)
                continue
            server.fsm_delay = _REPLAY / max(1, self._commands_to_replay(server))
            cluster.crash(server)
            cluster.revive(server)
            cluster.run(rng.random() * _REPLAY)
            try:
                raft.barrier(_PATIENCE).result(_PATIENCE)
            except (RaftError, TimeoutError):
                return  # somebody else leads: what comes next brings everybody up to date
            self._check_returned(server, raft)
            server.fsm_delay = 0.0

    @staticmethod
    def _may_miss_one(leader: Raft) -> bool:
        """Whether it goes on leading without one of the voters."""
        return len(leader.get_configuration().result(_PATIENCE).voters) > 2

    def _check_idle_return(self, server: SimServer, leader: Raft, misses_one: bool) -> None:
        """No command comes once a server is back: it gets, or hears that it may apply, everything all the same."""
        cluster, term = self._cluster, leader.term
        # Without pre-votes it would come back from a later term, and what it held before it still knows.
        ways = ["crash", "cut", "freeze"] if cluster.config.pre_vote and misses_one else ["crash"]
        way = cluster.scheduler.fresh_random("idle return").choice(ways)
        if way == "crash":
            cluster.crash(server, power_loss=True)
        elif way == "cut":
            cluster.partition([server])
        else:
            cluster.freeze(server)
        if misses_one:
            with suppress(RaftError, TimeoutError):
                leader.barrier(_PATIENCE).result(_PATIENCE)
        cluster.run(4 * cluster.config.heartbeat_timeout)  # heartbeats fail, so the leader knows
        is_in_office = leader.term == term  # else one of the others had to wait too long meanwhile
        if way == "crash":
            cluster.revive(server)
        elif way == "cut":
            cluster.heal()
        else:
            cluster.thaw(server)
        self._check_returned(server, leader)
        if cluster.config.pre_vote and is_in_office:
            self._check_office(leader, term, f"{server.id} was away, and {leader} was well")

    def _commands_to_replay(self, server: SimServer) -> int:
        """How many commands lie behind the server's snapshot."""
        judge = self._cluster.judge
        snapshot = judge.seen(server.id).disk.snapshot
        logs = judge.committed[1 if snapshot is None else snapshot.index + 1 :]
        return sum(log.type is LogType.COMMAND for log in logs)

    def check_failed_transfer(self, leader: SimServer) -> None:
        """A leader that could not hand over, because the target is down, goes on taking commands."""
        cluster, raft = self._cluster, leader.raft
        if raft is None:
            return
        voters = raft.get_configuration().result(_PATIENCE).voters
        ids = [voter.id for voter in voters if voter.id != leader.id and voter.id in cluster.servers]
        if len(voters) < 3 or not ids:
            return  # without the target it would not lead any longer
        rng = cluster.scheduler.random("failed transfer")
        target, term = cluster.servers[rng.choice(ids)], raft.term
        is_held = rng.random() < 0.5  # the thread that is to tell the target; or else that one is down
        if is_held:
            group = leader.group
            cluster.scheduler.hold(self, lambda task: task.group is group and "-transfer-" in task.name)
        else:
            cluster.crash(target)
        future = raft.leadership_transfer(target.id)
        deadline = cluster.now + 4 * cluster.config.election_timeout + _PATIENCE
        while not future.done() and cluster.now < deadline:
            cluster.run(0.02)
        if is_held:
            cluster.scheduler.unhold(self)
            self._check_stays(leader, raft, term)
        else:
            cluster.revive(target)
        try:
            raft.barrier(_PATIENCE).result(_PATIENCE)
        except LeadershipTransferInProgressError as error:
            self._broken("I14", f"{leader.id} could not hand over, and takes no commands any more: {error}")
            cluster.run(0)
        except (RaftError, TimeoutError):
            pass  # somebody else leads

    def _check_stays(self, leader: SimServer, raft: Raft, term: int) -> None:
        """Whoever heard that the transfer has failed may rely on the leader."""
        self._cluster.run(2 * self._cluster.config.election_timeout)
        self._check_office(raft, term, f"{leader.id} could not hand over")

    def _check_office(self, raft: Raft, term: int, why: str) -> None:
        """What has happened is no reason for an election."""
        if raft.term != term:
            self._broken("office", f"{why} in term {term}, and now it is term {raft.term}")
            self._cluster.run(0)

    def check_needless_candidate(self, leader: SimServer) -> None:
        """With pre-votes nobody is elected as long as the others hear from a leader."""
        cluster, raft = self._cluster, leader.raft
        rng = cluster.scheduler.random("needless candidate")
        others = [
            one for one in cluster.judge.roster.member_servers() if one is not leader and one.is_serving
        ]
        if raft is None or not others or not cluster.config.pre_vote or rng.random() < 0.5:
            return
        cluster.run(cluster.config.heartbeat_timeout)  # until those who have just started hear from it
        term, candidate = raft.term, rng.choice(others)
        with suppress(RaftError, TimeoutError):
            candidate.raft.campaign().result(_PATIENCE)
        cluster.run(2 * cluster.config.election_timeout)
        self._check_office(raft, term, f"{candidate.id} stood for election, and {leader.id} was well")

    def check_readmission(self, leader: SimServer) -> None:
        """A server that was removed, while entries went on coming, is a voter again as soon as it is added."""
        cluster, raft = self._cluster, leader.raft
        rng = cluster.scheduler.random("readmission")
        if raft is None or rng.random() < 0.5:
            return
        voters = raft.get_configuration().result(_PATIENCE).voters
        others = [voter for voter in voters if voter.id != leader.id and voter.id in cluster.servers]
        if len(voters) < 3 or not others:
            return
        if not cluster.judge.may_lose_one():
            return  # a damaged record may be met when old entries are sent: of two voters none can be spared
        member = rng.choice(others)
        server, seconds = cluster.servers[member.id], _PATIENCE + 4 * cluster.config.election_timeout
        try:
            term = raft.term
            raft.remove_server(member.id).result(seconds)
            raft.barrier(_PATIENCE).result(_PATIENCE)
            cluster.run(rng.choice([0.0, 0.1, 2 * cluster.config.election_timeout]))
            self._check_office(raft, term, f"{leader.id} removed {member.id}")
            is_short = raft.last_index < _SHORT_LOG  # or it would not be there again in time
            if is_short and rng.random() < 0.5 and cluster.judge.roster.is_forgotten(server.id):
                self._begin_anew(leader, raft, server)
            if not server.is_serving:
                cluster.revive(server)
            raft.add_voter(member.id, member.address, timeout=seconds).result(2 * seconds)
        except EnqueueTimeoutError as error:
            self._broken("I14", f"{leader.id} removed {member.id}, and cannot add it again: {error}")
            cluster.run(0)
        except (RaftError, TimeoutError):
            return  # somebody else leads
        cluster.crash(server)  # by what its log says of the members it goes from now on
        cluster.revive(server)
        self._check_returned(server, raft)

    def _begin_anew(self, leader: SimServer, raft: Raft, server: SimServer) -> None:
        """The removed server gets an empty disk, and is cut off as soon as it has some entries: it may not stand."""
        cluster = self._cluster
        cluster.renew(server)
        raft.add_voter(server.id, server.address, timeout=_PATIENCE)
        deadline = cluster.now + _PATIENCE
        while server.disk.last_index < 1 and cluster.now < deadline:
            cluster.run(0.0002)
        cluster.partition([server])
        cluster.run(4 * cluster.config.election_timeout)
        cluster.heal()

    def check_end_at_work(self, server: SimServer) -> None:
        """I12: a server that is asked to end while commands wait in its queue, or are half applied, answers all."""
        cluster, raft, group = self._cluster, server.raft, server.group
        if raft is None or not isinstance(server.fsm, KvFsm):
            return
        is_half_applied = cluster.scheduler.random("end at work").random() < 0.5
        cluster.scheduler.hold(self, lambda task: task.group is group and task.name.endswith("-main"))
        if is_half_applied:
            server.fsm_delay = 0.005
            self._give_work(server, raft)
            before = raft.last_index
            cluster.scheduler.unhold(self)
            deadline = cluster.now + _PATIENCE
            while raft.applied_index <= before and cluster.now < deadline:
                cluster.run(0.001)
            future = raft.shutdown()
            snapshot = None
        else:
            snapshot = raft.snapshot()  # is taken meanwhile; the main thread finds the order to end first
            future = raft.shutdown()
            self._give_work(server, raft)
            cluster.run(_SNAPSHOT_TAKES)
            cluster.scheduler.unhold(self)
        future.result(60.0)
        server.fsm_delay = 0.0
        cluster.judge.ends.check_stopped(server, group)
        if snapshot is not None and not snapshot.done():
            self._broken("I12", f"{server.id} has ended, and who asked it for a snapshot has no answer")
            cluster.run(0)

    def _give_work(self, server: SimServer, raft: Raft) -> list[ApplyFuture]:
        """Leave commands in the server's queue, in one go; they change nothing."""
        futures = []
        for number in range(_AT_WORK):
            command = encode_command(f"{server.id}.{number}", ("get",))
            with suppress(RaftError):
                led_in = leads_in(server)
                futures.append(raft.apply(command, 0.0))
                self._cluster.judge.asked(server, server.group, command, futures[-1], led_in)
        return futures

    def _check_returned(self, server: SimServer, leader: Raft) -> None:
        cluster, last = self._cluster, leader.last_index
        patience = _PATIENCE + 4 * cluster.config.election_timeout
        deadline = cluster.now + patience
        while cluster.now < deadline:
            if server.raft is not None and server.raft.applied_index >= last:
                return
            cluster.run(0.01)
        if leader.last_index == last and leader.leader_id is not None:
            self._broken(
                "latency", f"{server.id} came back, and has not applied entry {last} after {patience:g} s"
            )
            cluster.run(0)


class Crowds:
    """Lets many ask one server."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._cluster = cluster
        self._broken = broken

    def check_crowd(self, leader: SimServer) -> None:
        """Many read at a follower that hears the leader late, while entries are committed; each answer is judged."""
        cluster, raft = self._cluster, leader.raft
        rng = cluster.scheduler.random("crowd")
        others = [
            one for one in cluster.judge.roster.member_servers() if one is not leader and one.is_serving
        ]
        others = self._caught_up(leader, others)
        if raft is None or not others:
            return
        if rng.random() < 0.5:
            self._check_steady_questions(leader, others)
            return
        server = rng.choice(others)
        cluster.network.slow(leader.address, server.address, _SLOW_ANSWER)
        reader = cluster.scheduler.spawn(
            f"user-{server.id}-crowd", partial(self._crowd, server), server.group
        )
        while not reader.ended:
            raft.barrier(0.0)
            cluster.run(_READ_EVERY)
        cluster.network.slow(leader.address, server.address, 0.0)

    def _caught_up(self, leader: SimServer, others: list[SimServer]) -> list[SimServer]:
        """Those of ``others`` that hold what is committed, once those that came back a moment ago had time for it.

        How long that may take is for others to judge.
        """
        cluster = self._cluster
        until = cluster.now + _PATIENCE

        def is_behind(one: SimServer) -> bool:
            if one.raft is None or leader.raft is None:
                return False
            return one.raft.applied_index < leader.raft.commit_index

        while cluster.now < until and any(map(is_behind, others)):
            cluster.run(_READ_EVERY)
        return [one for one in others if not is_behind(one)]

    def _crowd(self, server: SimServer) -> None:
        """On a thread of the server's process."""
        questions = self._cluster.judge.questions
        for _ in range(_CROWD):
            asked = questions.asking(server, Kind.READ)
            questions.asked(asked, server.raft.read_index(_PATIENCE))
            self._cluster.scheduler.sleep(_READ_EVERY)

    def _check_steady_questions(self, leader: SimServer, others: list[SimServer]) -> None:
        """Questions go on coming while peers hear the leader late, and the first ones are answered all the same."""
        cluster, peer = self._cluster, others[0]
        for one in others:
            cluster.network.slow(leader.address, one.address, _SLOW_ANSWER)
        whether_it_leads, patient_read = [], self._ask(peer, Kind.READ, _PATIENCE)
        for _ in range(_STEADY):
            whether_it_leads.append(self._ask(leader, Kind.VERIFY))
            self._ask(peer, Kind.READ, _HASTE)
            cluster.run(_READ_EVERY)
        for one in others:
            cluster.network.slow(leader.address, one.address, 0.0)
        seconds = _STEADY * _READ_EVERY
        if not any(future.done() for future in whether_it_leads[:_CROWD]):
            self._broken(
                "latency",
                f"{leader.id} was asked whether it leads, again and again, and no answer came for {seconds} s",
            )
        elif not patient_read.done():
            self._broken(
                "latency",
                f"{peer.id} was asked for reads again and again, and the first waits for {seconds} s",
            )
        cluster.run(0)

    def _ask(self, server: SimServer, kind: Kind, patience: float = 0.0) -> Future[Any]:
        """Ask for a read, or whether it leads; does not wait."""
        questions, raft = self._cluster.judge.questions, server.raft
        asked = questions.asking(server, kind)
        future: Future[Any] = raft.read_index(patience) if kind is Kind.READ else raft.verify_leader()
        questions.asked(asked, future)
        return future

    def check_snapshots(self, leader: SimServer) -> None:
        """Whoever asks for a snapshot is answered, also if others ask at the same time."""
        cluster = self._cluster
        server = cluster.scheduler.random("snapshots").choice(
            [one for one in cluster.judge.roster.member_servers() if one.is_serving] or [leader]
        )
        if server.raft is None:
            return
        futures = [server.raft.snapshot()]
        cluster.run(0.0001)
        futures += [server.raft.snapshot() for _ in range(2)]
        if waiting := self._wait_for(futures):
            self._broken("I11", f"{waiting} of 3 who asked {server.id} for a snapshot have no answer")
            cluster.run(0)

    def check_programs(self, leader: SimServer) -> None:
        """Programs ask each other more than there is room for, in haste; then there is as much room as before."""
        cluster, raft = self._cluster, leader.raft
        others = [
            one for one in cluster.judge.roster.member_servers() if one is not leader and one.is_serving
        ]
        if raft is None or not others:
            return
        other = cluster.scheduler.random("programs").choice(others)
        other.raft.answer_with(lambda question: question)
        self._wait_for([raft.ask(other.id, b"in haste", _HASTE) for _ in range(_TOO_MANY)])
        cluster.run(_SLOW_ANSWER)  # until their answers have come, too
        futures = [
            raft.ask(other.id, str(number).encode(), _PATIENCE) for number in range(_AS_MANY_AS_MAY_BE)
        ]
        self._wait_for(futures)
        for number, future in enumerate(futures):
            said: object = "no answer"
            if future.done():
                said = future.exception(0) or future.result(0)
            if said != str(number).encode():
                self._broken(
                    "I11",
                    f"{leader.id} asked {other.id} question {number} of {len(futures)}, and got {said!r}",
                )
                cluster.run(0)

    def check_waking(self) -> None:
        """A leader sleeps until another one has committed something, and is asked for the present as it wakes."""
        cluster, leader = self._cluster, self._cluster.leader()
        judge, term = cluster.judge, leader.raft.term
        voters = [cluster.servers[voter.id] for voter in judge.members.voters]
        if len(voters) < 3 or not all(one.is_serving for one in voters):
            return
        futures = [
            self._ask(leader, Kind.VERIFY),
            self._ask_to_move(leader, voters),
        ]  # they are in the middle
        cluster.run(cluster.scheduler.random("waking").choice([0.0005, 0.001, 0.002]))
        cluster.freeze(leader)
        deadline = cluster.now + _PATIENCE + _ELECTIONS * cluster.config.election_timeout
        while judge.known.committed_in[-1] <= term and cluster.now < deadline:
            cluster.run(_SLOW_ANSWER)
        for _ in range(2):
            futures += [self._ask(leader, Kind.READ, _PATIENCE), self._ask(leader, Kind.VERIFY)]
        cluster.thaw(leader)
        if waiting := self._wait_for(futures):
            self._broken(
                "I11", f"{leader.id} woke up, and {waiting} questions that it was asked have no answer"
            )
            cluster.run(0)

    def _ask_to_move(self, leader: SimServer, voters: list[SimServer]) -> Future[Any]:
        """Tell it another address of somebody; it looks first who is there."""
        moved = next(one for one in voters if one is not leader)
        questions = self._cluster.judge.questions
        asked = questions.asking(leader, Kind.CHANGE)
        future = leader.raft.add_voter(moved.id, f"{moved.id}:{_NEW_PORT}", timeout=_PATIENCE)
        questions.asked(asked, future)
        return future

    def _wait_for(self, futures: list[Any]) -> int:
        """Give them some time; return how many are not done."""
        deadline = self._cluster.now + 2 * _PATIENCE
        while not all(future.done() for future in futures) and self._cluster.now < deadline:
            self._cluster.run(_READ_EVERY)
        return sum(not future.done() for future in futures)
