"""The CRC-32 that logs have stored is that of ``zlib``."""

import random
import zlib

import pytest

from pyraft._util.checksums import MAX_CRC_BYTES, crc32_holding_gil


@pytest.mark.parametrize("size", [0, 1, MAX_CRC_BYTES, MAX_CRC_BYTES + 1, 3 * MAX_CRC_BYTES + 7])
@pytest.mark.parametrize("seed", [0, 1, 2**32 - 1])
def test_value_is_that_of_zlib(size, seed):
    data = random.Random(size).randbytes(size)
    assert (
        crc32_holding_gil(data, seed) == crc32_holding_gil(memoryview(data), seed) == zlib.crc32(data, seed)
    )
