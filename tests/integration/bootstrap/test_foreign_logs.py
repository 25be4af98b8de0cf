"""Tests that a server with another cluster's log is rejected and that both sides report it."""

import logging
import shutil

import pytest

from pyraft import ForeignLogError, Raft
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import (
    SINGLE_SERVER_TIMEOUT,
    WAIT_TIMEOUT,
    Recorder,
    config,
    eventually,
    settle,
    shorten_timers,
)

CONFIG = config()


class Servers:
    """A set of servers, each with its own directory, that can be opened and closed individually."""

    def __init__(self, home):
        self.home = home
        self.network = InmemNetwork()
        self.running = {}

    def open(self, id, folder=None, settings=CONFIG, **options):
        transport = InmemTransport(self.network, id)
        fsm = Recorder()
        raft = Raft.open(
            self.home / (folder or id), id=id, fsm=fsm, transport=transport, config=settings, **options
        )
        self.running[id] = raft
        raft.start()
        return raft, fsm

    def write(self, id, count, folder=None, snapshot=False, **changes):
        """Run ``id`` as a single-server cluster until its directory holds ``count`` commands."""
        raft, _ = self.open(id, folder, config(SINGLE_SERVER_TIMEOUT, **changes), bootstrap={id: id})
        raft.wait_for_leader(WAIT_TIMEOUT)
        for number in range(count):
            raft.apply(b"%d of %s" % (number, id.encode())).result(WAIT_TIMEOUT)
        if snapshot:
            raft.snapshot().result(WAIT_TIMEOUT)
        self.close(id)

    def close(self, id):
        self.running.pop(id).shutdown().result(WAIT_TIMEOUT)


@pytest.fixture
def servers(tmp_path):
    found = Servers(tmp_path)
    yield found
    for id in list(found.running):
        found.close(id)


@pytest.mark.parametrize("add", ["add_voter", "add_nonvoter"])
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(5, 5), (5, 1), (1, 20), (0, 3), (3, 0)],
    ids=["same length", "shorter", "longer", "cluster has no commands", "new server has no commands"],
)
def test_server_that_ran_as_its_own_cluster_cannot_be_added(servers, add, ours, theirs):
    servers.write("shop", ours)
    servers.write("tried", theirs)
    shop, orders = servers.open("shop")
    servers.open("tried")  # this server is its own leader and may be in a later term
    shop.wait_for_leader(WAIT_TIMEOUT)
    term = shop.status().term

    future = getattr(shop, add)("tried", "tried", timeout=WAIT_TIMEOUT)

    with pytest.raises(ForeignLogError, match="another cluster.*move its data directory away"):
        future.result(WAIT_TIMEOUT)
    assert [server.id for server in shop.get_configuration().result().servers] == ["shop"]
    shop.apply(b"one more").result(WAIT_TIMEOUT)
    assert orders.applied[-1] == b"one more" and shop.status().term == term


@pytest.mark.parametrize(
    ("snapshot_of", "ours", "theirs"),
    [
        ("the newcomer", 9, 30),
        ("the newcomer", 30, 9),
        ("the leader", 30, 9),
        ("both", 12, 12),
        ("both", 9, 30),
    ],
)
def test_foreign_log_is_detected_despite_snapshots_on_either_side(servers, snapshot_of, ours, theirs):
    """If one log starts after the other ends, the two have no entry in common to compare."""
    servers.write("shop", ours, snapshot=snapshot_of != "the newcomer", trailing_logs=0)
    servers.write("tried", theirs, snapshot=snapshot_of != "the leader", trailing_logs=0)
    shop, _ = servers.open("shop")
    tried, state = servers.open("tried")
    shop.wait_for_leader(WAIT_TIMEOUT)

    with pytest.raises(ForeignLogError):
        shop.add_voter("tried", "tried", timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

    tried.wait_for_leader(WAIT_TIMEOUT)
    tried.barrier().result(WAIT_TIMEOUT)
    assert len(state.applied) == theirs  # the rejected server keeps its data


def test_both_sides_log_and_count_a_foreign_log(servers, caplog):
    servers.write("shop", 3)
    servers.write("tried", 3)
    shop, _ = servers.open("shop")
    tried, _ = servers.open("tried")
    shop.wait_for_leader(WAIT_TIMEOUT)

    with caplog.at_level(logging.WARNING), pytest.raises(ForeignLogError):
        shop.add_voter("tried", "tried", timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

    logged = {text.rpartition("[id=")[2].split()[0]: text for text in caplog.messages if "'tried'" in text}
    assert logged.keys() == {"shop", "tried"}
    assert "move its data directory away" in logged["shop"] and "another cluster" in logged["tried"]
    assert shop.metrics()["foreign_logs_total"] == tried.metrics()["foreign_logs_total"] == 1


MEMBERS = {id: id for id in ("n1", "n2", "n3")}


def test_member_with_foreign_disk_receives_no_entries_and_is_reported(servers):
    for id in MEMBERS:
        servers.open(id, bootstrap=MEMBERS)
    leader = settle(servers.running.values())
    for number in range(5):
        leader.apply(b"%d" % number).result(WAIT_TIMEOUT)
    away = next(id for id in MEMBERS if id != leader.status().id)
    servers.close(away)
    elsewhere = Servers(servers.home)
    elsewhere.write(away, 40, "elsewhere")  # longer than the cluster's log

    _, state = servers.open(away, "elsewhere")
    eventually(lambda: len(state.applied) == 40, "the server has replayed its log")

    status = eventually(lambda: is_foreign(servers, away), "the leader detects the foreign log")
    assert str(status.state) == "foreign" and status.match == 0
    current_leader(servers).apply(b"after").result(WAIT_TIMEOUT)
    assert b"after" not in state.applied and len(state.applied) == 40
    foreign = servers.running.pop(away)
    eventually(
        lambda: reports(
            current_leader(servers), f"the log of {away!r}", "does not match the log of this cluster"
        ),
        "the problem is reported",
    )
    eventually(
        lambda: reports(foreign, "another cluster"),
        "the foreign server reports it too",
    )

    foreign.shutdown().result(WAIT_TIMEOUT)
    servers.open(away, "new disk", bootstrap=MEMBERS)
    eventually(lambda: reports(current_leader(servers)), "an empty directory clears the problem")


def reports(raft, *words):
    """Return whether ``raft`` reports exactly one problem, containing ``words``, or none if no words are
    given.
    """
    problems = None if raft is None else raft.status().problems
    if not words or not problems:
        return problems == () and not words
    return len(problems) == 1 and all(word in problems[0] for word in words)


def current_leader(servers):
    return next((raft for raft in servers.running.values() if str(raft.state) == "Leader"), None)


def is_foreign(servers, id):
    leader = current_leader(servers)
    peer = None if leader is None else leader.status().peers.get(id)
    return peer if peer is not None and str(peer.state) == "foreign" else None


def test_diverged_copy_of_cluster_does_not_overwrite_the_original(servers):
    """The copy shares the first entries, but its log is longer and has been fully compacted into a snapshot."""
    pair = {id: id for id in ("n1", "n2")}

    def run_cluster(count, word, folder="", settings=CONFIG):
        # One election per run keeps both copies in the same term. With different terms, neither would
        # elect the other or report why.
        leader = settle(servers.open(id, folder + id, settings, bootstrap=pair)[0] for id in pair)
        for number in range(count):
            leader.apply(b"%d %s" % (number, word)).result(WAIT_TIMEOUT)
        settle(servers.running.values())
        for id in pair:
            if settings is not CONFIG:
                servers.running[id].snapshot().result(WAIT_TIMEOUT)
        for id in pair:
            servers.close(id)

    run_cluster(2, b"of both")
    for id in pair:
        shutil.copytree(servers.home / id, servers.home / f"copy-{id}")
    run_cluster(2, b"of ours")  # the second entry's record marks the first as committed
    run_cluster(9, b"of the copy", "copy-", config(trailing_logs=0))

    ours, state = servers.open("n1")
    theirs, _ = servers.open("n2", "copy-n2")
    shorten_timers(ours)
    shorten_timers(theirs)

    eventually(lambda: ours.metrics()["foreign_logs_total"], "n1 detects the foreign log")
    assert b"0 of the copy" not in state.applied
    assert "Leader" not in (str(ours.state), str(theirs.state))
