"""A snapshot that changes between its sender and its receiver is not installed."""

import io
from dataclasses import replace

import pytest
from fastcrc.crc64 import xz as crc64

from pyraft import Configuration, Server, StorageError, Suffrage, TransportError
from pyraft.core.roles import install_snapshot
from pyraft.core.rules.snapshot_checksum import is_damaged, snapshot_checksum
from pyraft.core.snapshot.data_crc import data_crc
from pyraft.snapshots import FileSnapshotStore, SnapshotMeta
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config, eventually
from tests.support.rpcs import snapshot

pytestmark = pytest.mark.quick

DATA = bytes(range(256)) * 4000
META = SnapshotMeta("id", 1, 1, Configuration(), 0, len(DATA))


class Damaging:
    """A stream with one changed bit."""

    def __init__(self, source):
        self._source, self._mask = source, 1

    def read(self, size):
        chunk = bytearray(self._source.read(size))
        if chunk:
            chunk[len(chunk) // 2] ^= self._mask
            self._mask = 0
        return chunk


@pytest.mark.parametrize(
    "options", [{}, {"over_tcp": True}, {"over_grpc": True}], ids=["memory", "tcp", "grpc"]
)
def test_a_damaged_snapshot_is_discarded_and_sent_again(tmp_path, monkeypatch, caplog, options):
    copy, transfers = install_snapshot._copy, []

    def damage_the_first_transfer(source, sink):
        transfers.append(sink.id)
        return copy(Damaging(source) if len(transfers) == 1 else source, sink)

    monkeypatch.setattr(install_snapshot, "_copy", damage_the_first_transfer)
    with Cluster(["n1"], root=tmp_path, settings=config(trailing_logs=0), **options).start() as cluster:
        cluster.write(5, size=100)
        leader = cluster.leader()
        leader.raft.snapshot().result(WAIT_TIMEOUT)
        new = cluster.join("n2")
        leader.raft.add_nonvoter("n2", new.address).result(WAIT_TIMEOUT)
        eventually(lambda: new.fsm.applied == leader.fsm.applied, "the new member has the true state")
    assert len(transfers) == 2
    assert "damaged in transit" in caplog.text
    assert not list(cluster.directory("n2").rglob(f"{transfers[0]}*"))


@pytest.mark.parametrize(
    "change",
    [
        {"last_log_index": 43},
        {"last_log_term": 5},
        {"configuration_index": 16},
        {"lineage": b"other"},
        {"configuration": Configuration([Server("b", "a1")])},
        {"configuration": Configuration([Server("a", "a2")])},
        {"configuration": Configuration([Server("a", "a1", Suffrage.NONVOTER)])},
        {"checksum": b"short"},
    ],
)
def test_the_checksum_covers_everything_that_the_receiver_stores(change):
    request = snapshot(5)
    assert not is_damaged(request, 7)  # as from hashicorp/raft
    request = replace(request, checksum=snapshot_checksum(request, 7))
    assert not is_damaged(request, 7)
    assert is_damaged(request, 6)
    assert is_damaged(replace(request, **change), 7)


def never():
    raise AssertionError("the data is read twice")


def test_the_file_store_provides_its_checksum_without_a_read(tmp_path):
    store = FileSnapshotStore(tmp_path, 1)
    with store.create(1, 1, 1, Configuration([Server("a", "a1")]), 1, None) as sink:
        sink.write(DATA)
    meta, source = store.open(sink.id)
    with source:
        assert data_crc(meta, source, never, never) == crc64(DATA, 0)
        # Another store may keep a header of its own in the file, and return the rest.
        rest = replace(meta, size=meta.size - len(source.read(10)))
        assert data_crc(rest, source, lambda: io.BytesIO(DATA[10:]), lambda: True) == crc64(DATA[10:], 0)


def test_a_plain_file_is_rewound_and_any_other_stream_is_opened_again():
    class Decrypting(io.BytesIO):
        read = seek = staticmethod(never)

    source = io.BytesIO(b"header" + DATA)
    source.read(6)
    assert data_crc(META, source, never, lambda: True) == crc64(DATA, 0)
    assert source.read() == DATA
    second = io.BytesIO(DATA)
    assert data_crc(META, Decrypting(), lambda: second, lambda: True) == crc64(DATA, 0)
    assert second.closed


def test_the_first_pass_ends_with_the_leadership_and_reports_a_failing_store():
    with pytest.raises(TransportError, match="canceled"):
        data_crc(META, io.BytesIO(DATA), never, lambda: False)
    with pytest.raises(StorageError, match="ZeroDivisionError"):
        data_crc(META, object(), lambda: 1 / 0, lambda: True)
