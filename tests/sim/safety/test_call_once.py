"""Clients repeat keys of ``call_once`` through crashes, snapshots, a wiped disk, a migration and a restore.

The class lists every run in its state, and each outcome is checked against that list instead of the key table.
Each start of a member draws the length of its error texts, so members displace different answers.

A ``SqliteFSM`` undoes a command that raises, so its list of runs is a ``Witness`` outside the members.
"""

import sqlite3
from bisect import bisect_right
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import NamedTuple

import pytest

from pyraft import Config, KeyReusedError, Replicated, command, command_context
from pyraft.store import Sessions, SqliteFSM
from pyraft.store._encoding.codec import unpack
from pyraft.store._retries import call_keys as key_table
from pyraft.store._sessions.dispatch import class_versions
from pyraft.store.domain.machine import holder_of
from pyraft.store.sqlite import keys
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.faults.restore import restore
from pyraft.testing.harness.calls import call_api
from pyraft.testing.harness.on_disk import comparable_state, restored_copy
from tests.fuzz.service.actors import EXPECTED_ERRORS, Actor
from tests.fuzz.service.cluster import ServiceCluster
from tests.fuzz.service.faults import BadClientLinks

MAX_KEYS, MAX_TOTAL_BYTES = 12, 3000
TEXT_LENGTHS = 1, 150, 400
CONFIG = Config(heartbeat_timeout=0.5, election_timeout=0.5, leader_lease_timeout=0.25, trailing_logs=0)

SITUATIONS = {
    "replay after a crash",
    "start from a snapshot",
    "snapshot installed on a wiped member",
    "repeated result",
    "repeated exception",
    "other arguments",
    "forgotten key",
    "displaced answer",
    "answer displaced on only some members",
    "repeat across the migration",
    "repeat of a key in the backup",
    "second run of a key that the backup lacks",
}


class DeclinedError(Exception):
    """The exception of the run at position ``number``."""

    number: int


class Request(NamedTuple):
    """The arguments of a call. ``size`` is the length of its result, or 0 if it raises an exception."""

    caller: str
    key: str
    size: int

    @property
    def max_answer_bytes(self):
        """An upper bound on the stored answer. An exception holds its text twice."""
        return self.size + 20 if self.size else 2 * max(TEXT_LENGTHS) + 150


@cache
def journal_class(version, text_length=1):
    """Return a class version whose exceptions have a text of the given length."""

    class Journal(Replicated, types=[DeclinedError]):
        def __init__(self):
            self.runs, self.migrated_at = [], -1

        @command
        def run(self, caller: str, key: str, size: int) -> list:
            self.runs.append([caller, key, size])
            if size:
                return [len(self.runs) - 1, "r" * size]
            error = DeclinedError("e" * text_length)
            error.number = len(self.runs) - 1
            raise error

    class JournalV2(Journal, version=2, previous=Journal, compatible_with=1):
        def migrate(self, old):
            self.migrated_at = len(self.runs)

    return Journal if version == 1 else JournalV2


class Witness:
    """The runs of a ``SqliteFSM``. An entry counts as a run as soon as any member runs its command."""

    def __init__(self):
        self.runs, self.indexes, self._positions = [], [], {}

    def position_of(self, index, run):
        if index not in self._positions:
            assert index > max(self._positions, default=0), f"only some members ran entry {index}"
            self._positions[index] = len(self.runs)
            self.runs.append(run)
            self.indexes.append(index)
        return self._positions[index]

    def until(self, index):
        return self.runs[: bisect_right(self.indexes, index)]

    def forget_after(self, index):
        kept = len(self.until(index))
        del self.runs[kept:], self.indexes[kept:]


@cache
def sqlite_journal_class(version, text_length=1):
    """Like ``journal_class``, but its table has only the runs that returned."""

    class Journal(SqliteFSM, types=[DeclinedError]):
        __transient__ = ("SqliteJournalCluster.witness",)
        schema = (
            "CREATE TABLE runs (position INTEGER PRIMARY KEY, caller, key, size); CREATE TABLE migration (at)"
        )

        @command
        def run(self, caller: str, key: str, size: int) -> list:
            position = SqliteJournalCluster.witness.position_of(command_context().index, [caller, key, size])
            self.db.execute("INSERT INTO runs VALUES (?, ?, ?, ?)", (position, caller, key, size))
            if size:
                return [position, "r" * size]
            if position % 2:
                with suppress(sqlite3.IntegrityError):  # SQLite discards the earlier keys of the batch too.
                    self.db.execute("INSERT OR ROLLBACK INTO runs (position) VALUES (?)", (position,))
            error = DeclinedError("e" * text_length)
            error.number = position
            raise error

    class JournalV2(Journal, version=2, previous=Journal, compatible_with=1):
        def migrate(self, old):
            self.db.execute("INSERT INTO migration VALUES (?)", (command_context().index,))

    return Journal if version == 1 else JournalV2


def journal_of(server):
    """Return the object that holds the state, which has the older class until the migration."""
    return holder_of(server.fsm.fsm)


@dataclass
class Call:
    """A call that was answered, and the number of runs when it started and when it returned."""

    request: Request
    outcome: object
    started: int
    returned: int


class Visitor(Actor):
    """A client that sends new requests, and repeats those of any client."""

    role = "visitor"

    def operate(self, rng):
        cluster = self._cluster
        if not cluster.is_paused:
            self.send(cluster.draw_request(rng), rng.randint(1, cluster.version))

    def send(self, request, version):
        cluster, method = self._cluster, self._cluster.journal_class(version).run
        started = cluster.most_runs
        cluster.pending += 1
        try:
            outcome = self.client.call_once(request.caller, request.key, method, *request).result()
        except (DeclinedError, KeyReusedError) as error:
            outcome = error
        except EXPECTED_ERRORS:
            return
        finally:
            cluster.pending -= 1
        cluster.calls.append(Call(request, outcome, started, cluster.most_runs))


class JournalCluster(ServiceCluster):
    """Three members that serve the journal. The simulator fails the run if any of them reports a divergence.

    Attributes:
        version: The newest class version that clients use.
        requests: The requests that clients may repeat, oldest first.
        calls: The calls that were answered since the start or the restore.
        most_runs: The most runs that any member has applied, counting only those that the restore has kept.
        reached: How often each situation has occurred.
    """

    _has_mixed_code = True
    _roles = (Visitor,)
    journal_class = staticmethod(journal_class)

    def __init__(self, seed):
        self.rng = Random(seed)
        self.version, self.pending, self.is_paused = 1, 0, False
        self.requests, self.calls, self.reached = [], [], Counter()
        self.most_runs, self._keys = 0, 0
        self._versions, self._has_answer = {}, defaultdict(set)
        super().__init__(3, seed, CONFIG, [BadClientLinks(2.0, 0.5)])
        self._check_applied, self.checker.applied = self.checker.applied, self._applied

    def _new_fsm(self, server):
        length = TEXT_LENGTHS[(int(server.id[1:]) + server.incarnation) % len(TEXT_LENGTHS)]
        return Sessions(self.journal_class(self._versions.get(server.id, 1), length)())

    def written_anew(self, state):
        with restored_copy(Sessions(journal_class(2)()), state) as copy:
            return repr(holder_of(copy.fsm).runs).encode()

    def runs_of(self, server):
        return journal_of(server).runs

    def runs_before_migration(self, server):
        return journal_of(server).migrated_at

    def _applied(self, server, log, result):
        self._check_applied(server, log, result)
        self.most_runs = max(self.most_runs, self._count_runs(server))
        if isinstance(result, bytes) and key_table.REPEAT.encode() in result:
            match unpack(result):
                case [1, key_table.REPEAT, _, [_, answer, _, _]]:
                    self._has_answer[log.index].add(answer is not None)

    def _count_runs(self, server):
        return len(self.runs_of(server))

    def draw_request(self, rng):
        """Return a new request, or one whose key is remembered or was recently forgotten."""
        size, kind = rng.choice([0, 0, 0, 5, 5, 5, 40, 1200]), rng.random()
        if kind < 0.35 or not self.requests:
            self._keys += 1  # Two callers use each key.
            self.requests.append(Request(f"user{self._keys % 2}", f"{self._keys // 2:016}", size))
            return self.requests[-1]
        request = rng.choice(self.requests[-MAX_KEYS - 2 :])
        return request._replace(size=size) if kind > 0.9 else request

    def serve(self, calls=8):
        """Run until the clients have received this many more answers."""
        target = len(self.calls) + calls
        self.run_until(lambda: len(self.calls) >= target, 60)

    def pause(self):
        self.is_paused = True
        self.run_until(lambda: not self.pending)

    def runs_again(self, run):
        """Repeat ``run`` until it is answered, and return whether it ran. The clients must be paused."""
        visitor, answered, request = self.rng.choice(self.actors), len(self.calls), Request(*run)
        count = self.most_runs
        while len(self.calls) == answered:
            task = self.scheduler.spawn("send", lambda: visitor.send(request, 1), visitor.runtime.group)
            self.run_until(lambda task=task: task.ended)
        return [*request] in self.runs_of(self.leader())[count:]

    def take_snapshot(self, server):
        """Return the newest snapshot of ``server``, after it has taken one."""
        self.serve(1)
        call_api(self, server, ApiCallKind.SNAPSHOT, lambda raft: raft.snapshot(), 5.0)
        return max(server.disk.snapshots, key=lambda stored: stored.sort_key)

    def catch_up(self):
        """Run until every member has applied what is now committed."""
        index = len(self.checker.committed) - 1
        self.run_until(lambda: all(s.raft.applied_index >= index for s in self.servers.values()))

    def crash_some(self):
        """Crash the leader, any member or all members, of which one has a snapshot and later entries."""
        everyone = list(self.servers.values())
        victims = self.rng.choice([[self.leader()], [self.rng.choice(everyone)], everyone])
        self.take_snapshot(victims[0])
        self.serve()
        applied = victims[0].raft.applied_index
        for server in victims:
            self.crash(server, power_loss=self.loses_power())
        self.run(self.rng.uniform(0, 0.5))
        self.revive_all()
        self.catch_up()
        seen = self.checker.seen(victims[0].id)
        self.reached["start from a snapshot"] += seen.restores
        self.reached["replay after a crash"] += any(index <= applied for index in seen.results)

    def loses_power(self):
        return self.rng.random() < 0.5

    def wipe_one(self):
        """Replace the disk of a member after the others have compacted their logs."""
        for server in self.servers.values():
            self.take_snapshot(server)
        self.run_until(self.checker.can_lose_disk)
        victim = self.rng.choice(list(self.servers.values()))
        self.wipe(victim)
        self.serve()
        self.revive(victim)
        self.catch_up()
        self.run_until(self.checker.can_lose_disk)
        self.reached["snapshot installed on a wiped member"] += self.checker.seen(victim.id).restores

    def roll_out(self):
        """Restart each member with class version 2, and wait for the migration."""
        for id in self.rng.sample(list(self.servers), len(self.servers)):
            self.serve(2)
            self._versions[id] = 2
            self.restart(id)
            self.catch_up()
        self.version = 2
        self.wait_for_migration()
        self.pause()
        last = self.runs_of(self.leader())[self.runs_before_migration(self.leader()) - 1]
        self.reached["repeat across the migration"] += not self.runs_again(last)
        self.is_paused = False

    def wait_for_migration(self):
        """Run until a call with class version 2 has migrated the state on every member."""
        self.run_until(lambda: all(class_versions(s.fsm)[0] == 2 for s in self.servers.values()), 10)

    def restore_backup(self, backup):
        """Restore ``backup`` on all members, and return its number of runs. The clients must be paused."""
        self.run_until(self.checker.can_lose_disk)
        assert restore(self, self.leader(), backup.data, as_backup=True).error is None
        self.catch_up()
        self.calls, self.most_runs = [], self._count_runs(self.leader())
        return self.most_runs

    def verify(self):
        self.catch_up()
        verification = self.leader().raft.verify_state(5.0).result()
        assert (verification.outcome, verification.unchecked) == ("equal", {})

    def agreed_runs(self):
        """Pause the clients, assert that the members agree and report nothing, and return the runs."""
        self.pause()
        self.verify()
        members = self.servers.values()
        self.run_until(lambda: len({server.raft.applied_index for server in members}) == 1)
        runs, migrated_at = self.runs_of(self.leader()), self.runs_before_migration(self.leader())
        for server in members:
            status = server.raft.status()
            assert (server.raft.failure, status.divergences, status.changed_replay) == (None, (), None)
            assert (self.runs_of(server), self.runs_before_migration(server)) == (runs, migrated_at)
            assert server.fsm.fsm.digest()() == self.leader().fsm.fsm.digest()()
        is_split = [len(kinds) > 1 for kinds in self._has_answer.values()]
        self.reached["answer displaced on only some members"] = sum(is_split)
        return [Request(*run) for run in runs]

    def crash(self, server, power_loss=False):
        """Assert that the member has neither failed nor reported a changed replay, and then kill it."""
        if (raft := self._server(server).raft) is not None:
            assert (raft.failure, raft.status().changed_replay) == (None, None)
        super().crash(server, power_loss)


class SqliteJournalCluster(JournalCluster):
    """The same members with their journal in SQLite."""

    journal_class = staticmethod(sqlite_journal_class)
    witness = None

    def __init__(self, seed):
        SqliteJournalCluster.witness = Witness()
        super().__init__(seed)

    def written_anew(self, state):
        with restored_copy(Sessions(sqlite_journal_class(2)()), state) as copy:
            return comparable_state(copy.fsm)

    def runs_of(self, server):
        """Return the runs that the member has applied, after comparing them with its table."""
        rows = server.fsm.fsm.db.run("SELECT * FROM runs")
        runs = self.witness.until(server.raft.applied_index)
        assert rows == [(position, *run) for position, run in enumerate(runs) if run[2]]
        return runs

    def runs_before_migration(self, server):
        [(index,)] = server.fsm.fsm.db.run("SELECT at FROM migration")
        return len(self.witness.until(index - 1))

    def _count_runs(self, server):
        return len(self.witness.runs)

    def loses_power(self):
        """A crash alone keeps every commit of the database, and causes no replay."""
        return not self.reached["replay after a crash"] or super().loses_power()

    def restore_backup(self, backup):
        super().restore_backup(backup)
        self.witness.forget_after(backup.meta.index)
        self.most_runs = len(self.witness.runs)
        return self.most_runs


def remembered_run(runs, count, request):
    """Return the position of the run with the key of ``request`` among the ``MAX_KEYS`` before ``count``."""
    recent = range(max(count - MAX_KEYS, 0), count)
    return next((position for position in recent if runs[position][:2] == request[:2]), None)


def is_answer_of(outcome, position, request):
    if request.size:
        return outcome == [position, "r" * request.size]
    texts = [("e" * length,) for length in TEXT_LENGTHS]
    return isinstance(outcome, DeclinedError) and outcome.number == position and outcome.args in texts


def explain(call, runs, count):
    """Return what happened to ``call`` if it can have been applied after ``count`` runs, and otherwise None."""
    request, is_refused = call.request, isinstance(call.outcome, KeyReusedError)
    first = remembered_run(runs, count, request)
    if first is None:
        has_run = count < call.returned and runs[count] == request
        return "run" if has_run and is_answer_of(call.outcome, count, request) else None
    if runs[first] != request:
        return "other arguments" if is_refused else None
    if is_refused:
        may_be_displaced = sum(run.max_answer_bytes for run in runs[first:count]) > MAX_TOTAL_BYTES
        return "displaced answer" if may_be_displaced else None
    if is_answer_of(call.outcome, first, request):
        return "repeated result" if request.size else "repeated exception"
    return None


def check_history(cluster):
    """Assert that no key ran twice within the limit and that every outcome is right, and return the runs."""
    runs, reached = cluster.agreed_runs(), cluster.reached
    for position, request in enumerate(runs):
        assert remembered_run(runs, position, request) is None, f"{request} ran again at {position}"
        reached["forgotten key"] += request in runs[:position]
    for call in cluster.calls:
        counts = range(call.started, call.returned + 1)
        explanations = [kind for count in counts if (kind := explain(call, runs, count))]
        assert explanations, f"no order of the runs explains {call}"
        reached[explanations[0]] += 1
    return runs


def simulate(kind, seed):
    """Run the scenario of ``seed``, and return how often each situation occurred."""
    with kind(seed) as cluster:
        for _ in range(3):
            cluster.client(rate=20)
        cluster.serve(30)
        steps = [cluster.crash_some, cluster.wipe_one, cluster.roll_out]
        cluster.rng.shuffle(steps)
        backups = []
        for step in steps:
            backups.append(cluster.take_snapshot(cluster.leader()))
            step()
            cluster.serve()
            cluster.verify()
        before = check_history(cluster)

        kept = cluster.restore_backup(cluster.rng.choice(backups))
        cluster.reached["repeat of a key in the backup"] += not cluster.runs_again(before[kept - 1])
        cluster.reached["second run of a key that the backup lacks"] += cluster.runs_again(before[kept])
        cluster.requests, cluster.is_paused = before[: kept + 3], False
        cluster.wait_for_migration()
        for _ in range(5):  # A database that happens to have synced its commits replays nothing.
            cluster.crash_some()
            if cluster.reached["replay after a crash"]:
                break
        cluster.serve()
        assert check_history(cluster)[:kept] == before[:kept]
        return +cluster.reached


@pytest.mark.parametrize(
    "seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 11))]
)
def test_no_key_runs_twice_within_the_limit_and_members_agree(seed, monkeypatch):
    monkeypatch.setattr(key_table, "MAX_KEYS", MAX_KEYS)
    monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", MAX_TOTAL_BYTES)

    assert SITUATIONS - simulate(JournalCluster, seed).keys() == set()


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 4))]
)
def test_no_key_of_a_sqlite_fsm_runs_twice_within_the_limit_and_members_agree(seed, monkeypatch):
    monkeypatch.setattr(keys, "MAX_KEYS", MAX_KEYS)
    monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", MAX_TOTAL_BYTES)

    assert SITUATIONS - simulate(SqliteJournalCluster, seed).keys() == {
        "start from a snapshot"
    }  # It has a database.
