"""``HistoryAware`` is told of each restore and recovery exactly once, and every member gets the result."""

from dataclasses import replace
from io import BytesIO

import pytest

from pyraft import Sessions, SnapshotFailedError
from pyraft.testing.faults.recovering import recover
from tests.support.epochs import Epochs
from tests.support.simulated import QUICK, check_outcome, roles


@pytest.fixture(params=["alone", "with sessions", "beside a store"])
def new_fsm(request):
    if request.param == "alone":
        return Epochs
    return lambda: Sessions(Epochs(), store=request.param == "beside a store")


@pytest.fixture
def cluster(start, new_fsm):
    return start(3, 1, new_fsm, replace(QUICK, trailing_logs=0))


def own(fsm):
    return fsm.fsm if isinstance(fsm, Sessions) else fsm


def state(fsm):
    return own(fsm).state()


def backup_and_lost_epoch(cluster):
    """Return a backup, and the highest epoch that was handed out after it."""
    cluster.apply(b"move")
    cluster.leader().raft.backup(file := BytesIO()).result(5)
    return BytesIO(file.getvalue()), max(cluster.apply(b"move") for _ in range(5))


def common_state(cluster):
    first, *others = [server.raft.read(state, 10).result() for server in cluster.servers.values()]
    assert all(other == first for other in others)
    return first


def calls(cluster):
    return sum(own(server.fsm).calls for server in cluster.servers.values())


@pytest.mark.parametrize("is_new", [False, True], ids=["the same cluster", "another cluster"])
def test_a_restore_begins_an_epoch_above_every_lost_one(cluster, start, new_fsm, is_new):
    backup, lost = backup_and_lost_epoch(cluster)
    if is_new:
        cluster.close()
        cluster = start(3, 2, new_fsm, QUICK)
    leader = cluster.leader()
    leader.raft.barrier().result(5)

    leader.raft.restore(backup).result(10)

    epoch, replaced_at = common_state(cluster)
    assert epoch > lost
    assert replaced_at == [epoch]
    assert calls(cluster) == own(leader.fsm).calls == 1
    assert cluster.apply(b"move") > epoch
    check_outcome(cluster)


def test_no_read_sees_the_backup_without_the_new_epoch(cluster):
    backup, lost = backup_and_lost_epoch(cluster)
    for server in cluster.servers.values():
        server.restore_delay = 0.02
    restored, reads = cluster.leader().raft.restore(backup), []
    while not restored.done():
        reads += [server.raft.read(lambda fsm: own(fsm).epoch, 10) for server in cluster.servers.values()]
        cluster.run(0.005)

    assert min(read.result() for read in reads) >= lost
    assert reads[-1].result() > lost


def test_a_restore_whose_method_raises_changes_nothing(cluster):
    backup, lost = backup_and_lost_epoch(cluster)
    leader = cluster.leader()
    own(leader.fsm).is_broken = True

    with pytest.raises(SnapshotFailedError, match=r"^Epochs.history_replaced .*a bug.*Nothing was changed"):
        leader.raft.restore(backup).result(10)

    assert common_state(cluster) == (lost, [])
    assert cluster.apply(b"move") == lost + 1
    own(leader.fsm).is_broken = False
    leader.raft.restore(BytesIO(backup.getvalue())).result(10)
    assert len(common_state(cluster)[1]) == 1


@pytest.mark.parametrize("has_snapshot", [False, True], ids=["from the log", "from a snapshot"])
def test_a_recovery_begins_an_epoch_before_the_first_command(cluster, has_snapshot):
    last = cluster.apply(b"move")
    for server in cluster.servers.values() if has_snapshot else ():
        server.raft.read_index(5).result()
        server.raft.snapshot().result(5)
    survivor = recover(cluster)

    first = cluster.apply(b"move")

    [index] = own(survivor.fsm).replaced_at
    assert last + 1000 < index < first  # A lost leader may have handed out further epochs.
    for server in cluster.servers.values():
        if server is not survivor:
            survivor.raft.add_voter(server.id, server.address).result(10)
    cluster.restart(survivor)
    assert common_state(cluster) == (first, [index])
    assert calls(cluster) == 0


def test_a_recovery_whose_method_raises_holds_the_commands_and_keeps_trying(cluster):
    last = cluster.apply(b"move")
    survivor = recover(cluster)
    own(survivor.fsm).is_broken = True
    command = cluster.leader().raft.apply(b"move")
    cluster.run_until(lambda: own(survivor.fsm).calls == 3)

    assert not command.done()
    assert survivor.raft.read(state, 5).result() == (last, [])
    assert any("a bug" in text for text in survivor.raft.status().problems)
    own(survivor.fsm).is_broken = False
    epoch = command.result(10)
    [index] = own(survivor.fsm).replaced_at
    assert last < index < epoch


def test_neither_a_restart_nor_a_snapshot_from_the_leader_replaces_the_history(cluster):
    leader, lagging, empty = roles(cluster)
    cluster.crash(lagging)
    last = max(cluster.apply(b"move") for _ in range(3))
    for server in leader, empty:
        server.raft.read_index(5).result()
        server.raft.snapshot().result(5)
        cluster.restart(server)  # Otherwise it could send the entries from its cache.
    cluster.restart(lagging)
    assert common_state(cluster) == (last, [])
    cluster.wipe(empty)
    cluster.restart(empty)
    assert common_state(cluster) == (last, [])
    assert all(cluster.checker.seen(server.id).restores for server in (lagging, empty))

    for server in cluster.servers.values():
        cluster.restart(server)

    assert common_state(cluster) == (last, [])
