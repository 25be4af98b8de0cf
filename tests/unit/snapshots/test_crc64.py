"""Tests that the table, folding and liblzma implementations of CRC-64 agree with each other and with Go."""

import pytest

from pyraft.snapshots import _crc64 as module
from pyraft.snapshots._crc64 import crc64, crc64_by_folding, crc64_by_table, load_liblzma_crc64

IMPLEMENTATIONS = [crc64, crc64_by_table, crc64_by_folding]
if load_liblzma_crc64() is not None:
    IMPLEMENTATIONS.append(load_liblzma_crc64())


def mixed(size):
    """Return ``size`` irregular bytes, avoiding patterns that could hide a checksum bug."""
    return bytes((i * i * 2654435761 >> 7) & 0xFF for i in range(size))


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_checksum_matches_reference_and_go_values(implementation):
    assert implementation(b"123456789", 0) == 0x995DC9BBDF1939FA  # the check value of CRC-64/XZ
    assert implementation(b"hello world", 0) == 0x53037ECDEF2352DA  # hashicorp/raft's meta.json: UwN+ze8jUto=
    assert implementation(b"", 0) == 0
    assert implementation(b"", 12345) == 12345


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("size", [1, 897, 898, 899, 900, 1196, 7187, 7188, 7189, 14376, 40_001])
def test_all_implementations_agree(implementation, size):
    data = mixed(size)
    for before in (0, 1, 2**64 - 1, 0x53037ECDEF2352DA):
        assert implementation(data, before) == crc64_by_table(data, before)


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_incremental_checksum_equals_one_shot_checksum(implementation):
    data = mixed(30_000)
    crc = 0
    for start, end in ((0, 1), (1, 1), (1, 5000), (5000, 29_999), (29_999, 30_000)):
        crc = implementation(data[start:end], crc)
    assert crc == crc64_by_table(data, 0)


def test_folding_handles_large_runs_of_zeros_and_ones():
    for data in (bytes(300_000), b"\xff" * 300_000, bytes(299_999) + b"\x80"):
        assert crc64_by_folding(data) == crc64_by_table(data)


def test_the_sparse_polynomial_is_a_multiple_of_the_real_one():
    normal = int(f"{module._POLYNOMIAL:064b}"[::-1], 2)  # highest power first
    remainder = sum(1 << exponent for exponent in (module._DEGREE, *module._OTHER_EXPONENTS))
    for power in range(module._DEGREE, 63, -1):
        if remainder >> power & 1:
            remainder ^= (1 << 64 | normal) << (power - 64)

    assert remainder == 0
    assert module._DEGREE - max(module._OTHER_EXPONENTS) >= module._STEP


def test_library_with_wrong_results_is_not_used(monkeypatch):
    ctypes = pytest.importorskip("ctypes")

    class Function:
        def __call__(self, data, size, crc):
            return crc64_by_table(data, crc) ^ 1

    class Library:
        def __init__(self, path):
            self.lzma_crc64 = Function()

    monkeypatch.setattr(ctypes, "CDLL", Library)

    assert load_liblzma_crc64() is None


def test_missing_library_is_not_used(monkeypatch):
    ctypes = pytest.importorskip("ctypes")

    def missing(path):
        raise OSError("no such library")

    monkeypatch.setattr(ctypes, "CDLL", missing)

    assert load_liblzma_crc64() is None
