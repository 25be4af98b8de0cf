"""A snapshot's bytes are synced whole and in order, on both sides of each size at which the sink changes its path."""

import os
from random import Random

import pytest

from pyraft import Configuration
from pyraft.snapshots import FileSnapshotStore
from pyraft.snapshots._file.sink import _UNBUFFERED_BYTES, _WRITEBACK_BYTES, PIECE_BYTES
from pyraft.transport import InmemNetwork, InmemTransport

LIMITS = _UNBUFFERED_BYTES, PIECE_BYTES, 2 * PIECE_BYTES, _WRITEBACK_BYTES
DATA = Random(1).randbytes(max(LIMITS) + 1)


@pytest.mark.parametrize("size", sorted({1, *(limit + step for limit in LIMITS for step in (-1, 0, 1))}))
@pytest.mark.parametrize(
    "steps",
    ["bytes", "small bytes small", "small view", "bytes flush", "small flush bytes", "view read_back"],
)
def test_every_byte_is_synced_before_the_snapshot_appears(tmp_path, monkeypatch, plain_fsync, size, steps):
    def sync(fd):
        status = os.fstat(fd)
        synced[status.st_ino] = status.st_size, bool(store.list())

    def synced_as(pattern):
        """Return the size at the last sync, and whether the snapshot was visible by then."""
        return synced.get(next(tmp_path.glob(pattern)).stat().st_ino, (None, None))

    store, synced, written = FileSnapshotStore(tmp_path), {}, b""
    monkeypatch.setattr(os, "fsync", sync)
    members, transport = Configuration.of_voters({"n1": "n1:1"}), InmemTransport(InmemNetwork(), "n1:1")
    sink = store.create(1, 5, 2, members, 1, transport)
    for step in steps.split():
        if step == "flush":
            sink.flush()
            assert synced_as("snapshots/*/state.bin") == (len(written), False)
        elif step == "read_back":
            with sink.read_back() as source:
                assert hash(source.read()) == hash(written)
        else:
            piece = {"small": b"s", "bytes": DATA[:size], "view": memoryview(DATA)[:size]}[step]
            sink.write(piece)
            written += piece
    sink.close()

    assert synced_as("snapshots/*/state.bin") == (len(written), False)
    assert [synced_as(name)[1] for name in ("snapshots/*/meta.json", "snapshots/*", "snapshots")] == [
        False,
        False,
        True,
    ]
    with store.open(sink.id)[1] as source:
        assert hash(source.read()) == hash(written)
