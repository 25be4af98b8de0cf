"""Without a quorum, a copy of the state comes from a survivor, and never from a member with an empty disk."""

import pytest

from pyraft.logstore import InmemStore
from pyraft.server import Server
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.http_clusters import running
from tests.support.offline_commands import pyraft

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    """The client addresses of an emptied member, and of the only survivor."""
    root = tmp_path_factory.mktemp("emptied")
    with running(root) as (*lost, survivor):
        with survivor.client(timeout=WAIT_TIMEOUT) as client:
            client.put("colour", b"red").result()
        survivor.raft.read_index(WAIT_TIMEOUT).result()
        members = {each.id: each.address for each in survivor.raft.status().configuration.servers}
        for server in lost:
            server.stop()
        with Server(
            root / "new", id="n1", address=members["n1"], bootstrap=members, clients="127.0.0.1:0"
        ) as empty:
            yield empty.clients, survivor.clients


def test_backup_and_export_go_on_to_the_survivor(addresses, tmp_path, capsys):
    options = "--max-age", "inf", "--servers", ",".join(addresses), "--timeout", WAIT_TIMEOUT
    pyraft(capsys, "backup", tmp_path / "backup", *options)
    assert b"colour" in (tmp_path / "backup").read_bytes()
    assert "colour" in pyraft(capsys, "export", *options).out


def test_export_from_only_the_empty_member_fails(addresses, capsys):
    options = "--max-age", "inf", "--servers", addresses[0], "--timeout", 0.5
    assert not pyraft(capsys, "export", *options, code=3).out


def test_cluster_without_keys_can_be_exported(cli):
    assert cli("export", "--max-age", "inf") == ""


def test_export_fails_at_a_restarted_member_that_has_applied_nothing(tmp_path, capsys):
    class WithoutCommitIndex(InmemStore):
        def get_commit_index(self):
            return 0

    def member(id):
        options = {"transport": InmemTransport(network, id), "log_store": stores[id], "config": config()}
        return Server(
            tmp_path / id, id=id, bootstrap={id: id for id in stores}, clients="127.0.0.1:0", **options
        )

    network, stores = InmemNetwork(), {"n1": WithoutCommitIndex(), "n2": WithoutCommitIndex()}
    with member("n1") as server, member("n2"):
        server.client(timeout=WAIT_TIMEOUT).put("colour", b"red").result()
    with member("n1") as server:
        pyraft(capsys, "export", "--max-age", "inf", "--servers", server.clients, "--timeout", 0.5, code=3)
