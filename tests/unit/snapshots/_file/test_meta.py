"""Tests that meta.json matches Go's format plus a trailing checksum, and that invalid files are rejected."""

import base64
import json
from pathlib import Path

import pytest
from fastcrc import crc64

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.snapshots import SnapshotMeta
from pyraft.snapshots._file.meta import decode_meta, encode_meta
from tests.unit.snapshots.helpers import without_meta_crc

GOLDEN = sorted((Path(__file__).parents[1] / "golden" / "snapshots").iterdir())

VOTER = Server("n1", "a1")


def fields(**changes):
    """Return a valid meta.json as a dictionary with ``changes`` applied. The value ``...`` removes a field."""
    good = {
        "Version": 1,
        "ID": "3-10-1795188631124",
        "Index": 10,
        "Term": 3,
        "Peers": "kaJhMQ==",
        "Configuration": {"Servers": [{"Suffrage": 0, "ID": "n1", "Address": "a1"}]},
        "ConfigurationIndex": 2,
        "Size": 11,
        "CRC": "UwN+ze8jUto=",
    }
    return {key: value for key, value in (good | changes).items() if value is not ...}


def decoded(**changes):
    return decode_meta(json.dumps(fields(**changes)).encode())


@pytest.mark.parametrize("folder", GOLDEN, ids=lambda folder: folder.name)
def test_meta_written_by_go_round_trips_byte_for_byte(folder):
    written_by_go = (folder / "meta.json").read_bytes()

    meta, crc = decode_meta(written_by_go)

    assert meta.id == folder.name
    assert without_meta_crc(encode_meta(meta, crc)) == written_by_go


def test_golden_snapshots_cover_edge_cases():
    metas = [decode_meta((folder / "meta.json").read_bytes())[0] for folder in GOLDEN]
    suffrages = {server.suffrage for meta in metas for server in meta.configuration.servers}

    assert suffrages == set(Suffrage)
    assert Configuration() in [meta.configuration for meta in metas]
    assert max(meta.index for meta in metas) == 2**64 - 1
    assert any("\u2028" in server.id for meta in metas for server in meta.configuration.servers)


def test_meta_is_one_line_in_go_field_order():
    meta = SnapshotMeta("3-10-1795188631124", 10, 3, Configuration((VOTER,)), 2, 11)

    text = (
        b'{"Version":1,"ID":"3-10-1795188631124","Index":10,"Term":3,"Peers":"kaJhMQ==",'
        b'"Configuration":{"Servers":[{"Suffrage":0,"ID":"n1","Address":"a1"}]},'
        b'"ConfigurationIndex":2,"Size":11,"CRC":"UwN+ze8jUto="'
    )
    crc = base64.b64encode(crc64.xz(text).to_bytes(8, "big"))
    assert encode_meta(meta, 0x53037ECDEF2352DA) == text + b',"MetaCRC":"' + crc + b'"}\n'


def test_flipped_bit_never_decodes_to_different_meta():
    servers = (Server("n1", "10.0.0.1:7000"), Server("n2", "10.0.0.2:7000", Suffrage.NONVOTER))
    meta = SnapshotMeta("3-10-1795188631124", 10, 3, Configuration(servers), 2, 11)
    written = encode_meta(meta, 0x53037ECDEF2352DA)
    rejected = 0

    for place in range(8 * len(written)):
        corrupted = bytearray(written)
        corrupted[place // 8] ^= 1 << place % 8
        try:
            assert decode_meta(bytes(corrupted)) == (meta, 0x53037ECDEF2352DA)
        except ValueError:
            rejected += 1

    assert rejected > 0.9 * 8 * len(written)  # the other bits are in the checksum's key name


def test_manual_edit_is_rejected_with_advice():
    meta = SnapshotMeta("3-10-1795188631124", 10, 3, Configuration((VOTER,)), 2, 11)
    changed = encode_meta(meta, 0).replace(b'"a1"', b'"a2"')

    with pytest.raises(ValueError, match="MetaCRC.*edited on purpose.*remove that key"):
        decode_meta(changed)

    moved, _ = decode_meta(without_meta_crc(changed))
    assert moved.configuration == Configuration((Server("n1", "a2"),))


def test_peers_are_the_voters_only():
    servers = (Server("x", "a1"), Server("y", "a2", Suffrage.NONVOTER), Server("z", "addr3"))
    meta = SnapshotMeta("1-1-1", 1, 1, Configuration(servers), 1, 0)

    peers = base64.b64decode(json.loads(encode_meta(meta, 0))["Peers"])

    assert peers == bytes.fromhex("92 a2 6131 a5 6164647233")


@pytest.mark.parametrize("version", [0, ...], ids=["version 0", "no version, as in 2016"])
def test_version_0_takes_the_servers_from_its_peers(version):
    meta, _ = decoded(
        Version=version,
        Peers=base64.b64encode(bytes.fromhex("92a26131a56164647233")).decode(),
        Configuration=...,
        ConfigurationIndex=...,
    )

    assert meta.version == 0
    assert meta.configuration == Configuration((Server("a1", "a1"), Server("addr3", "addr3")))
    assert meta.configuration_index == 10  # the snapshot's index, as in hashicorp/raft


def test_unknown_keys_are_ignored():
    assert decoded(Comment="taken before the upgrade") == decoded()


INVALID_FIELDS = {
    "a future version": {"Version": 2},
    "a negative version": {"Version": -1},
    "a non-numeric version": {"Version": "1"},
    "no id": {"ID": ...},
    "a non-string id": {"ID": 7},
    "no index": {"Index": ...},
    "a negative index": {"Index": -1},
    "an index beyond 64 bits": {"Index": 2**64},
    "an index with thousands of digits": {"Index": 10**4000},
    "an index that is true": {"Index": True},
    "an index that is a fraction": {"Index": 10.0},
    "no term": {"Term": ...},
    "a term that is null": {"Term": None},
    "no configuration": {"Configuration": ...},
    "a configuration that is a list": {"Configuration": []},
    "servers that are not a list": {"Configuration": {"Servers": {"n1": "a1"}}},
    "a server that is not an object": {"Configuration": {"Servers": ["n1"]}},
    "a server without address": {"Configuration": {"Servers": [{"Suffrage": 0, "ID": "n1"}]}},
    "an unknown suffrage": {"Configuration": {"Servers": [{"Suffrage": 3, "ID": "n1", "Address": "a1"}]}},
    "a misspelled Servers key": {"Configuration": {"Sdrvers": []}},
    "a configuration and no version": {"Version": ...},
    "a voter that lost its vote": {
        "Configuration": {"Servers": [{"Suffrage": 1, "ID": "n1", "Address": "a1"}]}
    },
    "an index that differs from the id": {"Index": 11},
    "a term that differs from the id": {"Term": 2},
    "a server twice": {
        "Configuration": {
            "Servers": [
                {"Suffrage": 0, "ID": "n1", "Address": "a1"},
                {"Suffrage": 1, "ID": "n1", "Address": "a2"},
            ]
        }
    },
    "no peers": {"Peers": ...},
    "no index of the configuration": {"ConfigurationIndex": ...},
    "no size": {"Size": ...},
    "a negative size": {"Size": -1},
    "a size beyond 63 bits": {"Size": 2**63},
    "a size that is text": {"Size": "11"},
    "no checksum": {"CRC": ...},
    "a null checksum, as in an unfinished Go snapshot": {"CRC": None},
    "a checksum that is not base64": {"CRC": "UwN+ze8jUto"},
    "a checksum with foreign characters": {"CRC": "UwN+ze8jUto=\n!"},
    "a checksum of 32 bits": {"CRC": "UwN+zQ=="},
    "version 0 without peers": {"Version": 0, "Peers": ...},
    "version 0 with peers that are not msgpack": {"Version": 0, "Peers": "wQ=="},
    "version 0 with peers that are numbers": {"Version": 0, "Peers": "kQE="},
    "version 0 with peers cut off": {"Version": 0, "Peers": "kqJh"},
    "version 0 with peers that are not UTF-8": {"Version": 0, "Peers": "kaH/"},
}


@pytest.mark.parametrize("changes", INVALID_FIELDS.values(), ids=INVALID_FIELDS)
def test_invalid_field_is_rejected(changes):
    with pytest.raises(ValueError, match=r"^.{10,}"):
        decoded(**changes)


GOOD = json.dumps(fields()).encode()
MALFORMED = {
    "nothing": b"",
    "zeros, as after a power cut": bytes(300),
    "a list": b"[]",
    "null": b"null",
    "a number": b"1",
    "other bytes": bytes(range(256)),
    "two of them": GOOD + GOOD,
    "something after it": GOOD + b"x",
    "brackets, very deep": b"[" * 200_000,
    "a number with 10,000 digits": b'{"Version":' + b"1" * 10_000 + b"}",
} | {f"cut off after {size} bytes": GOOD[:size] for size in range(1, len(GOOD), 7)}


@pytest.mark.parametrize("data", MALFORMED.values(), ids=MALFORMED)
def test_malformed_file_is_rejected(data):
    with pytest.raises(ValueError):
        decode_meta(data)
