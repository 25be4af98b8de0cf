"""The checksum of a snapshot is the one that hashicorp/raft computes, however the data arrives."""

import base64
import json

import pytest

from pyraft.configuration import Configuration
from pyraft.snapshots import FileSnapshotStore

VECTORS = {
    b"123456789": 0x995DC9BBDF1939FA,  # the check value of CRC-64/XZ
    b"hello world": 0x53037ECDEF2352DA,  # hashicorp/raft's meta.json: UwN+ze8jUto=
}


@pytest.mark.parametrize("split", [0, 1, 5])
@pytest.mark.parametrize("data", VECTORS)
def test_checksum_matches_the_reference_and_go(tmp_path, data, split):
    store = FileSnapshotStore(tmp_path)
    with store.create(1, 5, 1, Configuration.of_voters({"n1": "n1"}), 1, None) as sink:
        sink.write(data[:split])
        sink.write(data[split:])

    meta = json.loads((tmp_path / "snapshots" / sink.id / "meta.json").read_text())
    assert base64.b64decode(meta["CRC"]) == VECTORS[data].to_bytes(8, "big")
