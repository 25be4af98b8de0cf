"""A purge changes nothing unless every member is ready, and succeeds only if no member can have the data."""

from io import BytesIO

import pytest

from pyraft import Config
from pyraft.raft import RaftInternals
from pyraft.store import SqliteFSM
from pyraft.testing.sim.disk import CRASH_POINTS
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm
from tests.fuzz.purges import purge
from tests.support.simulated import check_outcome, get, put, roles

FSMS = pytest.mark.parametrize("fsm", [KvFsm, OnDiskKvFsm])


@pytest.fixture
def filled(start):
    """A function that starts a cluster whose logs and snapshots have an overwritten value."""

    def filled(fsm=KvFsm, servers=3, **settings):
        cluster = start(servers, 1, fsm=fsm, config=Config(**settings))
        put(cluster, "x", "secret")
        cluster.run(0.2)
        for server in cluster.servers.values():
            server.raft.snapshot().result(5)
        put(cluster, "x", "public")
        return cluster

    return filled


def begin(server, seconds=60.0):
    return RaftInternals(server.raft).purge(seconds)


def assert_refused(cluster, asked, id, reason):
    result = purge(cluster, asked, 60.0)

    assert reason in result.failed[id]
    assert (result.started, result.purged) == (False, {})
    assert {server.disk.first_index for server in cluster.servers.values()} == {1}
    return result


def hold_until_purged(cluster, first, held):
    """Start a purge that has finished ``first`` and waits for ``held``. Return it, and the way to go on."""
    rule = object()
    cluster.scheduler.hold(rule, lambda task: task.group is held.group and task.name.endswith("-snap"))
    future = begin(cluster.leader())
    cluster.run_until(lambda: first.disk.first_index != 1)
    cluster.run(0.5)
    assert not future.done()
    return future, lambda: cluster.scheduler.unhold(rule)


@FSMS
def test_a_purge_leaves_no_old_entry_or_snapshot_and_two_new_snapshots(filled, fsm):
    cluster = filled(fsm)
    cluster.client(rate=50)

    result = purge(cluster, roles(cluster)[1], 60.0)

    assert (result.failed, len(result.purged)) == ({}, 3)
    for server in cluster.servers.values():
        assert len(server.disk.snapshots) == (2 if fsm is KvFsm else 0)
        assert not server.raft._state.log.is_in_memory(result.index)
    assert get(cluster, "x") == "public"
    check_outcome(cluster)


class Numbers(SqliteFSM):
    schema = "CREATE TABLE numbers (number)"

    def execute(self, log):
        return self.db.execute("INSERT INTO numbers VALUES (?)", [log.data]).lastrowid

    @staticmethod
    def draw_command(rng):
        return b"%d" % rng.randrange(100)


@pytest.mark.parametrize("cut_after", [None, 0.02, 0.1], ids=["no cut", "early cut", "late cut"])
def test_databases_are_replaced_while_commands_run(start, cut_after):
    cluster = start(3, 1, fsm=Numbers)
    leader, follower, _ = roles(cluster)
    cluster.client(rate=100)
    if cut_after is not None:
        begin(follower, 5.0)
        cluster.run(cut_after)
        cluster.crash(leader, power_loss=True)
        cluster.restart(leader)
        cluster.run(0.2)

    assert not purge(cluster, follower, 60.0).failed

    assert not [*follower.disk.state.path.glob("state-1.*")]
    cluster.stop_clients()
    assert cluster.leader().raft.verify_state(5).result().outcome == "equal"


def test_an_idle_member_writes_both_snapshots_anew(filled):
    cluster = filled(servers=1)
    [server] = cluster.servers.values()
    server.raft.snapshot().result(5)
    earlier = [*server.disk.snapshots]

    assert not purge(cluster, server, 60.0).failed

    assert [stored in earlier for stored in server.disk.snapshots] == [False, False]


def test_a_nonvoter_that_is_down_is_named(filled):
    leader, _, nonvoter = roles(cluster := filled())
    leader.raft.demote_voter(nonvoter.id).result(5)
    cluster.crash(nonvoter)

    assert [*assert_refused(cluster, leader, nonvoter.id, "").failed] == [nonvoter.id]


def test_without_a_quorum_the_members_that_are_down_are_named_soon(filled):
    leader, *others = roles(cluster := filled())
    for server in others:
        cluster.crash(server)
    started_at = cluster.now

    result = assert_refused(cluster, leader, leader.id, "cannot read the latest state")

    assert len(result.failed) == 3
    assert cluster.now < started_at + 21


def test_a_member_that_is_far_behind_is_named(filled):
    leader, slow, _ = roles(cluster := filled())
    slow.fsm_delay = 30.0
    put(cluster, "y", "late")

    assert_refused(cluster, leader, slow.id, "has not applied entry")


def test_a_member_whose_state_is_wrong_unnoticed_is_named(filled):
    leader, wrong, _ = roles(cluster := filled())
    cluster.run(0.2)
    cluster.checker.expects_divergence = True
    wrong.fsm.data["x"] = "secret"

    assert [*assert_refused(cluster, leader, wrong.id, "diverged").failed] == [wrong.id]


def test_a_known_divergence_is_enough_to_refuse(filled):
    leader, wrong, _ = roles(cluster := filled())
    cluster.run(0.2)
    cluster.checker.expects_divergence = True
    wrong.fsm.data["x"] = "secret"
    leader.raft.verify_state(5).result()
    for server in cluster.servers.values():
        server.fsm.digest = None  # Nothing can be compared from here on.

    assert_refused(cluster, leader, wrong.id, "")


def test_a_member_whose_state_cannot_be_compared_is_named(filled, monkeypatch):
    leader, unknown, _ = roles(cluster := filled())
    monkeypatch.setattr(KvFsm, "digest", lambda fsm: None if fsm is unknown.fsm else b"equal")

    assert_refused(cluster, leader, unknown.id, "its state was not compared, because its digest() failed")


def test_a_member_that_gets_the_old_log_again_fails_the_purge(filled):
    leader, first, last = roles(cluster := filled())
    future, go_on = hold_until_purged(cluster, first, last)
    leader.raft.leadership_transfer(last.id).result(5)
    cluster.wipe(first)
    cluster.restart(first)
    cluster.run_until(lambda: first.is_serving and first.raft.applied_index == last.raft.applied_index)
    go_on()

    result = future.result(60)

    assert first.disk.first_index == 1
    assert result.failed == {first.id: "it has restarted or received a snapshot during the purge"}
    assert first.id not in result.purged


def test_a_member_that_receives_a_snapshot_fails_the_purge(filled):
    _, first, last = roles(cluster := filled())
    future, go_on = hold_until_purged(cluster, first, last)
    with first.raft._node.snapshotter.received.transfer():
        go_on()
        cluster.run(2)
        assert not future.done()

    assert "received a snapshot" in future.result(60).failed[first.id]


def test_a_member_that_is_added_meanwhile_fails_the_purge(filled):
    leader, first, last = roles(cluster := filled())
    future, go_on = hold_until_purged(cluster, first, last)
    new = cluster.add_server()
    leader.raft.add_nonvoter(new.id, new.address).result(10)
    go_on()

    assert "membership has changed" in future.result(60).failed[leader.id]


def test_a_restore_meanwhile_fails_the_purge(filled):
    leader, first, last = roles(cluster := filled())
    leader.raft.backup(backup := BytesIO()).result(5)
    future, go_on = hold_until_purged(cluster, first, last)
    leader.raft.restore(BytesIO(backup.getvalue())).result(10)
    go_on()

    assert leader.id in future.result(60).failed


def test_a_hung_member_ends_the_purge_in_time_and_the_later_members_are_left_alone(filled):
    leader, hung, last = roles(cluster := filled())
    cluster.scheduler.hold(object(), lambda task: task.group is hung.group and task.name.endswith("-snap"))

    result = begin(leader, 20.0).result(20)

    assert (result.failed, [*result.purged]) == ({hung.id: "it has not saved its state in time"}, [leader.id])
    assert last.disk.first_index == 1


STEPS = {KvFsm: ["snapshot", "compaction"], OnDiskKvFsm: ["commit", "sync", "checkpoint", "snapshot removal"]}


@pytest.mark.parametrize(
    ("fsm", "point"),
    [(fsm, point) for fsm in STEPS for point in CRASH_POINTS if point.split(" ", 1)[1] in STEPS[fsm]],
)
def test_a_power_cut_at_any_step_loses_nothing_and_a_repetition_succeeds(filled, fsm, point):
    cluster = filled(fsm, servers=1)
    [server] = cluster.servers.values()
    cluster.crash_at(server, point, power_loss=True)
    cluster.scheduler.spawn("operator", lambda: begin(server), server.group)
    cluster.run_until(lambda: not server.is_up)
    cluster.restart(server)

    assert get(cluster, "x") == "public"
    assert not purge(cluster, server, 60.0).failed
    check_outcome(cluster)
