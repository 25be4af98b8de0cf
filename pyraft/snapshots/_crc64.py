"""CRC-64 as used by Go's crc64.ECMA and the .xz format, fast enough for multi-gigabyte snapshots.

The preferred implementation is in liblzma, which CPython's lzma module links to. It reaches 8 GB/s and
releases the GIL. The fallback uses big integers and reaches about 250 MB/s, 20 times the speed of a lookup
table.

The variant is CRC-64/XZ: reflected polynomial 0xC96C5795D7870F42, with an initial value and final XOR of all
ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

Crc64: TypeAlias = Callable[[bytes, int], int]
"""A function of ``(data, crc)`` that extends ``crc``, the CRC of the preceding data (initially 0)."""

_POLYNOMIAL = 0xC96C5795D7870F42
_ONES = (1 << 64) - 1

# A multiple of the polynomial that has only eight terms: x**4804 + x**2419 + ... + 1. It was found by search
# (Wagner, "A generalized birthday problem"), and the tests verify that it is a multiple.
_DEGREE = 4804
_OTHER_EXPONENTS = (2419, 2250, 1613, 1540, 1487, 937, 0)
_STEP = 2384  # The bits folded per step: a multiple of 8, and at most 4804 - 2419.


def _make_table() -> list[int]:
    table = []
    for value in range(256):
        for _ in range(8):
            value = value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)
        table.append(value)
    return table


_TABLE = _make_table()


def crc64_by_table(data: bytes, crc: int = 0) -> int:
    """Compute the CRC one byte at a time. Suitable for up to a few hundred bytes."""
    register = crc ^ _ONES
    for byte in data:
        register = _TABLE[(register ^ byte) & 0xFF] ^ register >> 8
    return register ^ _ONES


def crc64_by_folding(data: bytes, crc: int = 0) -> int:
    """Compute the CRC with big integers. This is fastest on chunks of 100 KB to 1 MB.

    Read as a number, ``data`` is a polynomial with its highest powers in the lowest bits. Adding multiples of
    the sparse polynomial cancels those powers without changing the remainder. Squaring the sparse polynomial
    doubles every exponent and keeps its eight terms, so each step can shorten a large number by up to a
    third.
    """
    bits = 8 * len(data)
    if bits < _DEGREE + _STEP:
        return crc64_by_table(data, crc)
    message = int.from_bytes(data, "little") ^ crc ^ _ONES
    while bits >= _DEGREE + _STEP:
        scale = 1 << (bits // (_DEGREE + _STEP)).bit_length() - 1
        step = scale * _STEP
        head = message & (1 << step) - 1
        message >>= step
        bits -= step
        for exponent in _OTHER_EXPONENTS:
            message ^= head << scale * (_DEGREE - exponent) - step
    return crc64_by_table(message.to_bytes(bits // 8, "little"), _ONES)


def load_liblzma_crc64() -> Crc64 | None:
    """Return a wrapper for liblzma's ``lzma_crc64``, or None if it is unavailable or fails a self-test."""
    try:
        import _lzma
        import ctypes

        function = ctypes.CDLL(_lzma.__file__).lzma_crc64
    except (ImportError, AttributeError, OSError):
        return None
    function.restype = ctypes.c_uint64
    function.argtypes = (ctypes.c_char_p, ctypes.c_size_t, ctypes.c_uint64)

    def crc64(data: bytes, crc: int = 0) -> int:
        result: int = function(data, len(data), crc)
        return result

    probe = bytes(range(200))
    return crc64 if crc64(probe, 12345) == crc64_by_table(probe, 12345) else None


crc64: Crc64 = load_liblzma_crc64() or crc64_by_folding
"""The fastest implementation available."""
