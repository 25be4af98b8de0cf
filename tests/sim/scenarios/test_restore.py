"""Stories of a state that is replaced from outside, each a few virtual seconds long."""

from __future__ import annotations

import io
import json
import random
from dataclasses import replace

import pytest

from pyraft.config import Config
from pyraft.configuration import Configuration
from pyraft.core import rpc_handlers
from pyraft.core.leader.append import Appending
from pyraft.errors import CorruptStoreError, LeadershipLostError, LogNotFoundError, ReadTimeoutError
from pyraft.snapshots import SnapshotMeta
from pyraft.testing import SimCluster, Violation
from pyraft.testing.faults.disk import DamagedSnapshot, LostDisk
from pyraft.testing.faults.replication import TwoLogs
from pyraft.testing.faults.restore import Restores, restore
from pyraft.testing.sim.disk import StoredSnapshot
from pyraft.testing.sim_kv import encode_command
from tests.support.compiled_core import replaces_a_part

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)
OUTSIDE = json.dumps({"x": "outside"}).encode()


@pytest.fixture
def start():
    clusters = []

    def start_cluster(*args, config=QUICK, **kwargs):
        clusters.append(SimCluster(*args, config=config, **kwargs))
        return clusters[-1]

    yield start_cluster
    for cluster in clusters:
        cluster.close()


def put(cluster, key, value):
    return cluster.apply(encode_command(key, ("put", value)))


def get(cluster, key):
    return cluster.apply(encode_command(key, ("get",)))


def others(cluster, *servers):
    return [server for server in cluster.servers.values() if server not in servers]


@pytest.mark.parametrize("is_the_same", [True, False])
def test_a_state_may_be_restored_in_another_form_than_the_state_machine_writes(start, is_the_same):
    """Whoever writes a file for a restore may use other white space, or another order."""
    cluster = start(servers=3, seed=1)
    put(cluster, "k0", "inside")
    server = cluster.leader()
    assert restore(cluster, server, b'{"k1": "outside",\n "k0": "outside"}').error is None
    its_own = server.fsm.snapshot() if is_the_same else b'{"k0": "outside"}'

    meta = server.disk.snapshots[-1].meta
    again = replace(meta, id=f"{meta.term}-{meta.index}-999", size=len(its_own))
    server.disk.keep_snapshot(StoredSnapshot(again, its_own))

    if is_the_same:
        cluster.check()
    else:
        with pytest.raises(Violation, match="I5: .* differs from the user restore"):
            cluster.check()


@pytest.mark.parametrize("seed", range(3))
def test_clients_see_a_restore_as_one_write_of_every_key(start, seed):
    cluster = start(servers=3, seed=seed)
    cluster.client(rate=50, keys=3)
    cluster.client(rate=50, keys=3)
    cluster.run(1)

    for number in range(3):
        reply = restore(
            cluster, cluster.leader(), json.dumps({"k0": f"outside {number}"}).encode(), number * 100
        )
        assert reply.error is None
        cluster.run(0.5)

    cluster.check()
    assert cluster.judge.coverage["state restored from outside"] == 3


def test_the_judge_misses_a_restore_that_clients_saw_and_nobody_made(start):
    cluster = start(servers=1, seed=1)
    cluster.client(rate=50, keys=1)
    cluster.run(1)
    restore(cluster, cluster.leader(), json.dumps({"k0": "outside"}).encode())
    cluster.run(1)
    cluster.restores.clear()

    with pytest.raises(AssertionError, match="is not linearizable"):
        cluster.check()


def compact(cluster, server):
    """Take a snapshot, and forget the entries in memory, too."""
    server.raft.snapshot().result(5)
    cluster.crash(server)
    cluster.restart(server)
    cluster.run(0.5)


def strand(cluster, old):
    """Let ``old`` restore a state that only it has, and the others go on without."""
    cluster.partition([old])
    reply = restore(cluster, old, OUTSIDE, index=50)
    assert isinstance(reply.error, LeadershipLostError)
    assert old.fsm.data == {"x": "outside"}
    cluster.run_until(lambda: cluster.current_leader() not in (None, old))
    put(cluster, "y", "2")


def test_a_leader_that_is_lost_with_its_restore_says_so_and_stops_when_it_meets_the_others(start):
    cluster = start(servers=3, seed=2)
    put(cluster, "y", "1")
    old = cluster.leader()
    strand(cluster, old)

    cluster.heal()
    cluster.run_until(lambda: not old.is_serving)

    assert isinstance(old.raft.failure, CorruptStoreError)
    assert "fails during a restore" in str(old.raft.failure)
    assert get(cluster, "y") == "2"
    cluster.check()  # whose disk is replaced
    assert old.fsm.data == {"y": "2"}
    assert cluster.judge.coverage["stopped by a snapshot from outside"] == 1


def test_it_is_shown_the_end_of_a_log_that_is_still_shorter_than_its_own(start):
    """The others have compacted what it could be asked for, and nobody writes any more."""
    cluster = start(servers=3, seed=2, config=replace(QUICK, snapshot_threshold=10**6, trailing_logs=0))
    old = cluster.leader()
    put(cluster, "y", "1")
    put(cluster, "y", "2")
    cluster.run(0.5)
    for server in others(cluster, old):
        compact(cluster, server)
    assert cluster.leader() is old
    cluster.partition([old])
    restore(cluster, old, OUTSIDE, index=50)

    cluster.run_until(lambda: cluster.current_leader() not in (None, old))
    cluster.heal()

    cluster.run_until(lambda: not old.is_serving)
    assert "fails during a restore" in str(old.raft.failure)
    cluster.check()


def soon(cluster, condition):
    """As ``run_until``, in steps that are shorter than a message's way."""
    deadline = cluster.now + 20
    while not condition():
        assert cluster.now < deadline, cluster.describe()
        cluster.run(0.0002)


def elect_another_during_a_restore(cluster, is_compacted=False):
    """The old leader stands alone on a snapshot from outside, and the new one has just been elected; and the third."""
    old = cluster.leader()
    put(cluster, "y", "1")
    put(cluster, "y", "2")
    cluster.run(0.5)
    for server in others(cluster, old) if is_compacted else ():
        compact(cluster, server)
    assert cluster.leader() is old
    cluster.partition([old])
    restore(cluster, old, OUTSIDE, index=50)
    soon(cluster, lambda: cluster.current_leader() not in (None, old))
    new = cluster.current_leader()
    return old, new, *others(cluster, old, new)


def test_a_majority_that_took_a_restore_is_not_given_up_for_one_entry_that_nobody_has(start):
    """Figure 8 with a snapshot: one that was elected in between has the latest term, and a no-op of its own."""
    cluster = start(servers=3, seed=2)
    old, new, third = elect_another_during_a_restore(cluster)
    cluster.partition([old], [third], [new])  # before the no-op of the new one has reached anybody
    cluster.run(0.5)
    cluster.partition([new])
    soon(cluster, lambda: third.raft.status().snapshot_index >= 50)
    cluster.partition([old], [third], [new])  # before the no-op behind the snapshot
    cluster.run(0.5)
    cluster.partition([old])
    cluster.run(5)  # the third votes for the new one, and takes nothing from it

    cluster.heal()

    cluster.run_until(lambda: [one.fsm.data for one in cluster.servers.values()] == [{"x": "outside"}] * 3)
    assert all(server.incarnation == 1 for server in cluster.servers.values())
    cluster.check()


@pytest.mark.parametrize("is_compacted", [True, False])
def test_it_does_not_stop_for_what_is_not_committed(start, is_compacted):
    cluster = start(servers=3, seed=2, config=replace(QUICK, snapshot_threshold=10**6, trailing_logs=0))
    old, new, third = elect_another_during_a_restore(cluster, is_compacted)
    cluster.partition([third])  # before the no-op of the new leader has reached it
    cluster.run(3)
    assert old.is_serving

    cluster.crash(new)
    cluster.heal()

    cluster.run_until(lambda: third.fsm.data == {"x": "outside"})
    cluster.check()


def test_it_serves_no_reads_meanwhile(start):
    cluster = start(servers=3, seed=3)
    put(cluster, "y", "1")
    old = cluster.leader()
    strand(cluster, old)
    # Heartbeats reach it, entries do not.
    cluster.scheduler.hold("streams", lambda task: task.name.endswith(f"-repl-{old.id}"))
    cluster.heal()
    cluster.run_until(lambda: old.raft.leader_id == cluster.current_leader().id != old.id)

    assert isinstance(old.raft.read_index(1.0).exception(5), ReadTimeoutError)

    cluster.scheduler.unhold("streams")
    cluster.check()


@pytest.mark.parametrize("fault", [Restores(), LostDisk(), DamagedSnapshot()], ids=lambda fault: fault.name)
def test_no_operator_loses_a_second_server_while_one_stands_on_a_lost_restore(start, fault):
    cluster = start(servers=3, seed=7)
    put(cluster, "y", "1")
    old = cluster.leader()
    strand(cluster, old)
    assert cluster.judge.is_lost(old)

    fault.begin(cluster, random.Random(1))
    for number in range(10):
        fault.strike(cluster, random.Random(number))
        cluster.run(2.0)
        fault.relent(cluster, random.Random(number))

    assert [server for server in cluster.servers.values() if cluster.judge.is_lost(server)] == [old]
    assert len(cluster.restores) == 1
    assert cluster.judge.coverage.get("disk wiped", 0) == 0
    cluster.heal()
    cluster.run_until(lambda: not old.is_serving)
    cluster.revive(old)
    assert cluster.judge.is_lost(old)  # its disk is empty
    cluster.run_until(lambda: not cluster.judge.is_lost(old))
    restore(cluster, cluster.leader(), OUTSIDE)
    assert len(cluster.restores) == 2
    cluster.check()


@replaces_a_part
def test_who_gives_up_for_what_is_not_committed_is_blamed(start, monkeypatch):
    real = rpc_handlers.refuse_stranded
    monkeypatch.setattr(rpc_handlers, "refuse_stranded", lambda node, request, _: real(node, request, True))
    cluster = start(servers=3, seed=2)
    old, _, third = elect_another_during_a_restore(cluster)
    cluster.partition([third])  # before the no-op of the new leader has reached it
    cluster.run_until(lambda: not old.is_serving)

    with pytest.raises(Violation, match="stopped itself"):
        cluster.check()


def test_a_leader_whose_no_op_comes_late_shows_it_all_the_same(start, monkeypatch):
    """Its probes have gone back to the first entry by then, where they look like heartbeats."""
    cluster = start(servers=1, seed=2)
    old = cluster.leader()
    for _ in range(2):  # who has joined has the whole log in memory, and sends it in one request
        server = cluster.add_server()
        old.raft.add_voter(server.id, server.address).result(5)
    cluster.run(0.5)
    cluster.partition([old])
    restore(cluster, old, OUTSIDE, index=50)
    append, late = Appending.append, []

    def append_late(self, logs, futures):
        if self._node.id != old.id and not late:  # the no-op of the next leader
            late.append(self)
            cluster.heal()
            cluster.scheduler.sleep(0.015)
        return append(self, logs, futures)

    monkeypatch.setattr(Appending, "append", append_late)
    cluster.run_until(lambda: cluster.current_leader() not in (None, old))
    put(cluster, "y", "2")

    cluster.run_until(lambda: not old.is_serving)


def test_no_majority_is_made_to_take_what_figure_8_takes_back_while_that_is_a_snapshot(start):
    cluster = start(servers=5, seed=9)
    cluster.client(rate=50, keys=3)
    cluster.run(1)
    strand(cluster, cluster.leader())
    lives = [server.incarnation for server in cluster.servers.values()]
    fault = TwoLogs()
    fault.begin(cluster, random.Random(1))
    for number in range(5):
        fault.strike(cluster, random.Random(number))
        cluster.run(2.0)
        fault.relent(cluster, random.Random(number))
        cluster.partition([one for one in cluster.servers.values() if cluster.judge.is_lost(one)])

    assert [server.incarnation for server in cluster.servers.values()] == lives
    cluster.heal()
    cluster.check()


def overtake(cluster):
    """A leader's restore becomes durable at a follower only after that one follows another leader."""
    put(cluster, "y", "1")
    old = cluster.leader()
    slow, third = others(cluster, old)
    cluster.partition([third])
    cluster.slow_disk(slow, 5.0)
    old.raft.restore(*outside(OUTSIDE))
    cluster.run_until(lambda: slow.disk.closing)
    cluster.slow_disk(slow, 0.0)
    cluster.partition([old])
    cluster.run_until(lambda: cluster.current_leader() not in (None, old))
    put(cluster, "y", "2")
    assert slow.disk.closing
    cluster.run_until(lambda: not slow.disk.closing)
    cluster.run(1)
    assert slow.disk.snapshots
    return slow, third


def outside(state):
    return SnapshotMeta("outside", 0, 1, Configuration(), 0, len(state)), io.BytesIO(state)


def test_a_restore_that_was_overtaken_while_it_travelled_does_not_take_a_restart_back(start):
    cluster = start(servers=3, seed=4)
    slow, _ = overtake(cluster)

    cluster.restart(slow)

    assert slow.raft.last_index > 4  # what it has acknowledged
    assert get(cluster, "y") == "2"
    cluster.check()


def test_such_a_snapshot_is_sent_to_nobody(start):
    cluster = start(servers=3, seed=5, config=replace(QUICK, trailing_logs=0))
    put(cluster, "y", "0")
    for server in cluster.servers.values():
        cluster.run_until(lambda s=server: s.raft.applied_index == cluster.leader().raft.last_index)
        server.raft.snapshot().result(5)
    slow, _ = overtake(cluster)
    while cluster.leader() is not slow:
        cluster.leader().raft.leadership_transfer(slow.id).exception(5)
    put(cluster, "z", "3")
    new = cluster.add_server()

    slow.raft.add_nonvoter(new.id, new.address).result(5)

    cluster.run_until(lambda: new.fsm.data == {"y": "2", "z": "3"}, 20)


def test_a_read_that_a_restore_overtakes_ends_at_its_own_deadline_if_nobody_leads_any_more(start):
    cluster = start(3, 5)
    server = others(cluster, cluster.leader())[0]
    cluster.scheduler.hold("busy", lambda task: task.group is server.group and task.name.endswith("-fsm"))
    read = server.raft.read_index(timeout=1.0)
    cluster.run(0.1)
    for other in others(cluster, server):
        cluster.crash(other)

    server.raft._node.reader.ask_again([read])
    cluster.run(1.5)

    assert isinstance(read.exception(0), ReadTimeoutError)


def test_old_entries_may_be_read_while_the_leader_drops_them_for_a_restore(start):
    """The log ends with the snapshot by then, so a replicator asks the store for more than it ever held."""
    cluster = start(servers=3, seed=1)
    put(cluster, "x", "1")
    leader = cluster.leader()
    log, answers = leader.raft._state.log, []
    leader.disk.conditions.commit_time = 0.05

    def read_as_a_replicator():
        while log.last.index < 50:
            cluster.scheduler.sleep(0.0005)
        with pytest.raises(LogNotFoundError):
            log.read(2, log.last.index, 1 << 20)
        answers.append(leader.disk.last_index)

    cluster.scheduler.spawn("reader", read_as_a_replicator)
    assert restore(cluster, leader, OUTSIDE, index=50).error is None

    assert answers == [3]  # the old log was still there
    with pytest.raises(LogNotFoundError):
        log._store.get_logs(2, log.last.index + 1, 1 << 20)
    with pytest.raises(Violation, match=r"I9: n\d requested entry \d+ from its log store before writing it"):
        cluster.run(0)


@pytest.mark.parametrize("fault", ["full", "io_error"])
def test_a_start_that_must_drop_the_old_log_waits_for_a_disk_that_can_be_written(start, fault):
    cluster = start(servers=3, seed=1)
    put(cluster, "x", "1")
    leader = cluster.leader()
    server = others(cluster, leader)[0]
    cluster.crash(server)
    assert restore(cluster, leader, OUTSIDE, index=50).error is None
    server.disk.keep_snapshot(leader.disk.snapshots[0])  # as if it had died right after it came
    setattr(server.disk.conditions, fault, 1.0)

    cluster.revive(server)

    assert not server.is_serving
    assert server.disk.snapshots  # nobody took the disk for lost
    setattr(server.disk.conditions, fault, 0.0)
    cluster.revive(server)
    cluster.run_until(lambda: server.is_serving and server.fsm.data == {"x": "outside"})
