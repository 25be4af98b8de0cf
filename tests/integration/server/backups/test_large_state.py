"""A backup and a restore of an SQLite state hold only a small part of it in memory."""

import tracemalloc

import pytest

from pyraft import query
from pyraft.cli import main
from pyraft.server import Server
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_addresses

ROWS, ROW_BYTES = 480, 100_000


class Blobs(SqliteFSM):
    schema = "CREATE TABLE blobs (data BLOB)"

    def execute(self, log):
        self.db.executemany("INSERT INTO blobs VALUES (zeroblob(?))", [(ROW_BYTES,)] * int(log.data))

    @query
    def count(self):
        return self.reader().execute("SELECT count(*) FROM blobs").fetchone()[0]


@pytest.mark.nightly
def test_a_backup_and_a_restore_stream_the_state(tmp_path):
    [address] = free_addresses(1)
    options = {"address": address, "clients": "127.0.0.1:0", "bootstrap": {"n1": address}}
    with Server(tmp_path / "n1", id="n1", fsm=Blobs(), **options) as server:
        client, backup = server.client().with_timeout(WAIT_TIMEOUT), str(tmp_path / "backup")
        client.apply(b"%d" % ROWS).result()
        tracemalloc.start()
        try:
            assert main(["backup", backup, "--servers", server.clients, "--timeout", "60"]) == 0
            client.apply(b"1").result()
            assert main(["restore", backup, "--yes", "--servers", server.clients, "--timeout", "60"]) == 0
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert client.call(Blobs.count).result() == ROWS
    assert peak < ROWS * ROW_BYTES / 2
