"""The messages for a state that the state machine cannot open or restore."""

import io
import json
from dataclasses import replace

import pytest

from pyraft import FSM, FSMFailedError, Raft, SnapshotFailedError
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_ports


class Json(FSM):
    state = b"[]"

    def apply(self, log):
        pass

    def snapshot(self):
        return self.state

    def restore(self, source):
        json.load(source)


def open_server(directory, fsm):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    return Raft.open(directory, id="n1", address=address, fsm=fsm, bootstrap={"n1": address})


def test_the_error_for_undecodable_data_does_not_quote_the_data(tmp_path, caplog):
    fsm, binary = Json(), b"\xff" * 100_000
    with open_server(tmp_path, fsm) as raft:
        raft.wait_for_leader(timeout=WAIT_TIMEOUT)
        raft.apply(b"a").result(WAIT_TIMEOUT)
        meta = raft.snapshot().result(WAIT_TIMEOUT)
        with pytest.raises(SnapshotFailedError, match=r"UnicodeDecodeError.*can't decode") as rejected:
            raft.restore(replace(meta, size=len(binary)), io.BytesIO(binary)).result(WAIT_TIMEOUT)
        fsm.state = binary
        raft.apply(b"b").result(WAIT_TIMEOUT)
        raft.snapshot().result(WAIT_TIMEOUT)
    with open_server(tmp_path, Json()):  # The server falls back to the older snapshot.
        [logged] = [message for message in caplog.messages if "failed to restore snapshot" in message]
    assert "can't decode" in logged
    assert len(str(rejected.value)) < 1000
    assert len(logged) < 1000


def test_an_invalid_schema_is_not_blamed_on_the_disk(tmp_path):
    class Typo(SqliteFSM):
        schema = "CREATE TABEL t (a)"

        def execute(self, log):
            pass

    with pytest.raises(FSMFailedError, match=r"Typo\.schema is invalid") as caught:
        open_server(tmp_path, Typo())
    assert "full disk" not in str(caught.value)
