"""Data written by a release opens intact and accepts new writes. make_data.py created the archives."""

import json
import shutil
import tarfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyraft import Config, Raft
from pyraft.core.rules.election import CatchUpTarget, HardState, LogPosition
from pyraft.core.state.node_state import load_hard_state
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.server.trust import FormerClients
from pyraft.snapshots import FileSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.released.make_data import IDS, Ledger
from tests.support.clusters import config, settle

ARCHIVES = sorted((Path(__file__).parent / "data").glob("*.tar.xz"))
BALLOT_OF_TERM_9 = "010000000000000009000000000000000000000000000000000000"
GO = Path(__file__).parents[1] / "unit" / "snapshots" / "golden"


@pytest.fixture(params=ARCHIVES, ids=[path.name.partition(".")[0] for path in ARCHIVES])
def released(request, tmp_path):
    """Unpack the archive and return the parent of the data directories and their expected contents."""
    with tarfile.open(request.param) as tar:
        tar.extractall(tmp_path)  # noqa: S202  (our own)
    return tmp_path, json.loads((tmp_path / "released.json").read_text())


def test_archive_of_the_first_release_exists():
    assert "2e38a56.tar.xz" in [path.name for path in ARCHIVES]


@pytest.mark.parametrize("id", IDS)
def test_every_log_entry_is_read_back_unchanged(released, id):
    folder, expected = released
    store = LMDBStore(folder / id, server_id=id)
    try:
        logs = [store.get_log(index) for index in range(store.first_index(), store.last_index() + 1)]
    finally:
        store.close()

    fields = [
        [log.index, log.term, log.type.name, log.data.hex(), log.extensions.hex(), log.appended_at]
        for log in logs
    ]
    assert fields == expected["entries"][id]


def test_cluster_has_every_command_and_accepts_new_writes(released):
    folder, expected = released

    first = cluster_holds(folder, expected["commands"], then=b"written by this state")
    cluster_holds(folder, first, then=b"and once more")


@pytest.mark.parametrize("id", IDS)
def test_each_directory_alone_has_every_command(released, id):
    """Committed entries are applied before any election, so they cannot come from another member."""
    folder, expected = released
    ledger = Ledger()

    with opened(folder, id, ledger, InmemNetwork()) as raft:
        raft.wait_applied(raft.commit_index, 30)
        count = len(ledger.commands)

        assert (
            count >= len(expected["commands"]) - 1
        )  # the member may not know that the last command is committed
        assert ledger.commands == expected["commands"][:count]


def cluster_holds(folder, commands, then):
    """Open all members, write ``then``, verify the state, take a snapshot, and return all commands."""
    network, ledgers = InmemNetwork(), {id: Ledger() for id in IDS}
    with ExitStack() as open_servers:
        rafts = {id: open_servers.enter_context(opened(folder, id, ledgers[id], network)) for id in IDS}
        written = settle(rafts.values()).apply(then)
        written.result(30)
        index = written.index
        for id, raft in rafts.items():
            raft.wait_applied(index, 30)
            assert ledgers[id].commands == [*commands, then.hex() + ":"]
        assert rafts["n1"].snapshot().result(30).index >= index
    return ledgers["n1"].commands


def opened(folder, id, ledger, network):
    members = FileSnapshotStore(folder / id).list()[0].configuration
    transport = InmemTransport(network, members.find(id).address)
    return Raft.open(folder / id, id=id, fsm=ledger, transport=transport, config=config())


@pytest.mark.parametrize(
    ("record", "ballot"),
    [
        ("0100000000000000070100000000000000000000000000000000006e32", HardState(7, "n2")),
        (BALLOT_OF_TERM_9, HardState(9)),
        ("010000000000000007000100000000000000050000000000000028", HardState(7, None, CatchUpTarget(5, 40))),
        (
            "0200000000000000070101000000000000000500000000000000280000000000000006000000000000002c6e32",
            HardState(7, "n2", CatchUpTarget(5, 40, LogPosition(6, 44))),
        ),
        (
            "0300000000000000070100000000000000000000000000000000003ff80000000000006e32",
            HardState(7, "n2", None, 1.5),
        ),
    ],
    ids=[
        "version 1",
        "version 1 without a vote",
        "version 1 with a catch-up target",
        "version 2",
        "version 3",
    ],
)
def test_every_hard_state_format_version_is_readable(record, ballot):
    store = InmemStore()
    store.set(b"Ballot", bytes.fromhex(record))

    assert load_hard_state(store) == ballot


def test_stored_names_of_revoked_clients_are_readable(tmp_path):
    (tmp_path / "pyraft.clients").write_bytes("caf\u00e9 kiosk\nreader\n".encode())

    assert FormerClients(tmp_path).record(None) == {"caf\u00e9 kiosk", "reader"}


def test_server_starts_from_a_snapshot_written_by_hashicorp_raft(tmp_path):
    shutil.copytree(GO / "snapshots" / "3-10-1795264759220", tmp_path / "snapshots" / "3-10-1795264759220")
    store, restored = InmemStore(), []
    store.set(b"Ballot", bytes.fromhex(BALLOT_OF_TERM_9))

    class Text(Ledger):
        def restore(self, source):
            restored.append(source.read())

    raft = Raft(
        Config(local_id="n1"),
        Text(),
        store,
        store,
        FileSnapshotStore(tmp_path),
        InmemTransport(InmemNetwork(), "n1"),
    )
    raft.shutdown().result(30)

    assert restored == [b"hello world"]
    assert raft.applied_index == 10
