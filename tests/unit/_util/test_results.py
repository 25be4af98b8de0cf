"""The exact bytes of outcome schemes 4 and 5, which are stored and compared between releases."""

import dataclasses
import datetime
import enum
import struct
from collections import deque
from decimal import Decimal
from functools import reduce
from hashlib import sha256
from types import MappingProxyType
from uuid import UUID

import pytest

from pyraft import Log
from pyraft._util.results import ResultEncoder

MARKER = b"\xc7\x00\x00"


def encode(value):
    return ResultEncoder("Test")(Log(), value)


def hashed(code, data):
    return bytes([0xC7, 32, code]) + sha256(data).digest()


@pytest.mark.parametrize(
    ("unit", "data", "header", "code"),
    [
        ("x", b"x", b"\xd9\x40", 2),
        ("é", b"\xc3\xa9", b"\xd9\x80", 2),
        ("\ud800", b"\xed\xa0\x80", b"\xd9\xc0", 2),
        ("\udc80", b"\xed\xb2\x80", b"\xd9\xc0", 2),
        (b"x", b"x", b"\xc4\x40", 3),
    ],
    ids=ascii,
)
def test_strings_are_hashed_from_65_characters(unit, data, header, code):
    for count in 64, 65, 2047, 2048, 5000:
        expected = header + data * count if count == 64 else hashed(code, data * count)
        assert encode(unit * count) == expected
        assert encode({"k": unit * count}) == b"\x81\xa1k" + expected
        prefix = b"\x81" if (count, code) == (64, 2) else bytes([0xC7, len(expected) + 2, 5, 0x92])
        assert encode({unit * count: 1}) == prefix + expected + b"\x01"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (-(2**63), "d3 8000000000000000"),
        (-(2**63) - 1, hashed(4, b"-8000000000000001").hex()),
        (2**63, "cf 8000000000000000"),
        (2**64 - 1, "cf ffffffffffffffff"),
        (2**64, hashed(4, b"10000000000000000").hex()),
        (2**64 + 10, hashed(4, b"1000000000000000a").hex()),
        ([0.0, -0.0, float("inf")], "93 cb0000000000000000 cb8000000000000000 cb7ff0000000000000"),
        ([float("nan"), *struct.unpack(">d", b"\xff" * 8)], "92 c70001 c70001"),
        ([1, 1.0, True, (), {}], "95 01 cb3ff0000000000000 c3 90 80"),
        ({"é": 0, "b": 1, "aa": 2, "Z": 3}, "84 a15a03 a2616102 a16201 a2c3a900"),
        (
            {-1: 0, None: 0, "aa": 0, "b": 0, (1,): 0, 10: 0, 9: 0},
            "c71905 920900 920a00 92910100 92a16200 92a2616100 92c000 92ff00",
        ),
        ({enum.StrEnum("Text", {"A": "a"}).A: enum.IntEnum("Number", "A").A}, "81 a161 01"),
    ],
)
def test_numbers_and_keys(value, expected):
    assert encode(value) == bytes.fromhex(expected)


@pytest.mark.parametrize(("wrap", "header"), [(lambda x: [x], b"\x91"), (lambda x: {"k": x}, b"\x81\xa1k")])
def test_the_65th_level_is_a_marker(wrap, header):
    deepest = reduce(lambda inner, _: wrap(inner), range(64), 1)
    assert encode(deepest) == header * 64 + b"\x01"
    assert encode(wrap(deepest)) == header * 64 + MARKER


def test_a_cycle_is_a_marker_but_a_shared_part_is_not():
    cycle = [shared := [1], shared]
    cycle.append(cycle)
    assert encode(cycle) == b"\x93\x91\x01\x91\x01" + MARKER


def test_a_million_values_include_each_pair_and_each_2047_bytes():
    rest = [None] * 999_996
    start = b"\xdd" + (999_998).to_bytes(4) + hashed(3, bytes(4093)) + b"\x81\xa1k\x01"
    is_equal = encode([bytes(4093), {"k": 1}, *rest]) == start + b"\xc0" * len(rest)
    assert is_equal  # pytest would take minutes to explain a difference.
    for long in bytes(4094), "é" * 2047:
        assert encode([long, {"k": 1}, *rest])[:9] == MARKER


def test_other_types_are_markers():
    values = [
        *(set(), frozenset(), deque(), range(1), bytearray(), memoryview(b""), MappingProxyType({}), 1j),
        *(
            Decimal(1),
            UUID(int=1),
            datetime.date.min,
            datetime.datetime.min,
            datetime.timedelta(),
            KeyError(),
        ),
        *(enum.Enum("Color", "RED").RED, dataclasses.make_dataclass("Receipt", [])()),
    ]
    assert list(map(encode, values)) == [MARKER] * len(values)
