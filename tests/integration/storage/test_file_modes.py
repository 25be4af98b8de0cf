"""Other users cannot read commands or state, even in directories that existed before the first start."""

import os
from contextlib import closing, contextmanager

import pytest

from pyraft import Raft
from pyraft.logstore import LMDBStore
from pyraft.store import SqliteFSM
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.sessions import Ledger

pytestmark = pytest.mark.quick

SECRET = b"the secret"


class Notes(SqliteFSM):
    schema = "CREATE TABLE notes (text)"

    def execute(self, log):
        self.db.execute("INSERT INTO notes VALUES (?)", [log.data])


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@contextmanager
def start(directory, fsm):
    transport = InmemTransport(InmemNetwork(), "n1")
    with Raft.open(directory, id="n1", fsm=fsm, transport=transport, bootstrap={"n1": "n1"}) as raft:
        raft.read_index(WAIT_TIMEOUT).result()
        yield raft


def modes_of_secrets(directory):
    return {
        path.stat().st_mode & 0o777
        for path in directory.rglob("*")
        if path.is_file() and SECRET in path.read_bytes()
    }


@pytest.mark.parametrize("fsm", [Ledger, Notes])
def test_every_file_is_private(tmp_path, fsm):
    for name in "data/snapshots", *["data/state"] * (fsm is Notes):
        (tmp_path / name).mkdir(parents=True)
    with start(tmp_path / "data", fsm()) as raft:
        raft.apply(SECRET).result()
        raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)
    assert modes_of_secrets(tmp_path) == {0o600}
    with start(tmp_path / "data", fsm()) as raft:
        raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
    assert modes_of_secrets(tmp_path) == {0o600}
    assert {path.stat().st_mode & 0o077 for path in (tmp_path / "data").rglob("*") if path.is_file()} == {0}


def test_restored_database_keeps_the_mode_that_the_operator_has_chosen(tmp_path):
    with start(tmp_path / "data", Notes()) as raft:
        (tmp_path / "data/state/state-1.sqlite").chmod(0o640)
        raft.apply(SECRET).result()
        raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)
        raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
    assert modes_of_secrets(tmp_path / "data/state") == {0o640}


@pytest.mark.parametrize("mode", [0o600, 0o640])
def test_journal_of_an_earlier_release_becomes_as_private_as_its_database(tmp_path, mode):
    LMDBStore(tmp_path).close()
    (tmp_path / "data.mdb").chmod(mode)
    (tmp_path / "pyraft.journal").chmod(0o644)
    with closing(LMDBStore(tmp_path)):
        assert (tmp_path / "pyraft.journal").stat().st_mode & 0o777 == mode
