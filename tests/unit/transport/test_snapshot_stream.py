"""Tests for how SnapshotReceiver distinguishes complete from failed streams."""

import threading

import pytest

from pyraft.errors import TransportError
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport._snapshot_stream import SnapshotReceiver


def receiver(size, *pieces, patience=0.01):
    end = SnapshotReceiver(ThreadRuntime(), size, lambda: None, patience)
    for piece in pieces:
        end.put(piece)
    return end


def read_all(end, max_bytes=1000):
    return b"".join(iter(lambda: end.read(max_bytes), b""))


@pytest.mark.parametrize("max_bytes", [1, 2, 3, 5, 1000])
def test_chunks_are_reassembled_for_any_read_size(max_bytes):
    end = receiver(7, b"ab", b"", b"cde", b"fg")
    end.close()
    assert read_all(end, max_bytes) == b"abcdefg"
    assert end.read(max_bytes) == b""  # EOF is permanent


def test_available_chunk_is_returned_without_waiting():
    assert receiver(7, b"abc").read(1000) == b"abc"


def test_close_before_declared_size_is_short_read():
    end = receiver(7, b"abc")
    end.close()
    assert end.read(10) == b"abc"
    for _ in range(2):  # the error is permanent
        with pytest.raises(TransportError, match="3 of 7 bytes: short read"):
            end.read(10)


def test_data_beyond_declared_size_is_rejected():
    end = receiver(7, b"abcdefg", b"h")
    end.close()
    assert end.read(10) == b"abcdefg"
    with pytest.raises(TransportError, match="more data than the declared size"):
        end.read(10)


def test_stream_is_incomplete_until_closed():
    end = receiver(3, b"abc")
    assert end.read(10) == b"abc"
    with pytest.raises(TransportError, match=r"no data received for 0\.01 s"):
        end.read(10)


def test_failure_is_raised_with_its_reason():
    end = receiver(7, b"abc")
    end.fail("the cable was cut")
    with pytest.raises(TransportError, match="the cable was cut"):
        read_all(end)


def test_chunk_is_acknowledged_only_when_read():
    taken = []
    end = SnapshotReceiver(ThreadRuntime(), 4, lambda: taken.append(1))
    end.put(b"ab")
    end.put(b"cd")
    assert taken == []
    end.read(1)
    assert len(taken) == 1
    end.read(1)
    end.read(1)
    assert len(taken) == 2


def test_blocked_reader_wakes_on_data():
    end = receiver(2, patience=10.0)
    threading.Timer(0.01, end.put, [b"ab"]).start()
    assert end.read(10) == b"ab"


def test_zero_byte_read_is_rejected():
    with pytest.raises(ValueError, match="max_bytes must be at least 1, got 0"):
        receiver(2, b"ab").read(0)
