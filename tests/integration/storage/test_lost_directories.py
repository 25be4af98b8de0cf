"""Tests for deleting, moving or replacing the data directory of a running server."""

import shutil

from pyraft import Config, Raft, StorageError
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import Recorder, eventually, settle
from tests.support.state_machines import Stateless

PATIENCE = 60


def delete(path):
    """Remove ``path`` in one step, so that the server can neither add a file to it nor find a part of it."""
    shutil.rmtree(path.rename(path.with_name("deleted")), ignore_errors=True)


def move(path):
    path.rename(path.with_name("elsewhere"))


def replace(path):
    shutil.copytree(path, path.with_name("copy"))
    path.rename(path.with_name("original"))  # the server might notice the gap that a deletion leaves
    path.with_name("copy").rename(path)


def open_servers(home, *ids):
    network, members = InmemNetwork(), {id: id for id in ids}
    return {
        id: Raft.open(
            home / id,
            id=id,
            fsm=Stateless(),
            transport=InmemTransport(network, id),
            bootstrap=members,
            config=Config(heartbeat_timeout=2, election_timeout=2),
        )
        for id in ids
    }


def test_single_server_stops_and_reports_deleted_directory(tmp_path):
    """The server detects the loss while idle."""
    (server,) = open_servers(tmp_path, "n1").values()
    with server:
        server.wait_for_leader(PATIENCE)
        delete(tmp_path / "n1")

        assert server.wait_stopped(PATIENCE)

        assert isinstance(server.failure, StorageError)
        assert f"{tmp_path / 'n1'} was deleted or moved" in str(server.failure)


def test_follower_and_leader_that_lose_directories_stop_and_others_continue(tmp_path):
    servers = open_servers(tmp_path, "n1", "n2", "n3", "n4", "n5")
    for server in servers.values():
        server.start()
    try:
        leader = settle(servers.values()).leader_id
        follower, *others = [id for id in servers if id != leader]
        replace(tmp_path / follower)
        move(tmp_path / leader)

        for id, finding in ((follower, "was replaced"), (leader, "was deleted or moved")):
            assert servers[id].wait_stopped(PATIENCE)
            assert finding in str(servers[id].failure)
        assert all(servers[id].failure is None for id in others)
    finally:
        for server in servers.values():
            server.shutdown().result(PATIENCE)


def test_deleted_snapshots_are_replaced_by_new_snapshot(tmp_path):
    """The log has been compacted, so nothing else on disk holds the state."""
    settings = Config(heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.1, trailing_logs=0)
    for commands, expected in ((10, 10), (0, 10)):
        fsm = Recorder()
        with Raft.open(
            tmp_path / "n1",
            id="n1",
            fsm=fsm,
            transport=InmemTransport(InmemNetwork(), "n1"),
            bootstrap={"n1": "n1"},
            config=settings,
        ) as server:
            server.wait_for_leader(PATIENCE)
            for number in range(commands):
                server.apply(b"%d" % number).result(PATIENCE)
            server.barrier().result(PATIENCE)
            assert len(fsm.applied) == expected
            if commands:
                server.snapshot().result(PATIENCE)
                eventually(lambda server=server: server.status().first_index != 1, "the log is compacted")
                delete(tmp_path / "n1" / "snapshots")
                eventually(lambda: list(tmp_path.glob("n1/snapshots/*/meta.json")), "a new snapshot is taken")
