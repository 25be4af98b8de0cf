"""Tests for tracking the byte size of log suffixes."""

from random import Random

import pytest

from pyraft.core.state.log_sizes import LogSizes, estimate_bytes
from pyraft.errors import StorageError
from pyraft.log import Log

KB = 1000


def grown(last, *sizes):
    """Return sizes for a log of ``last`` entries followed by one entry of each given size."""
    log = LogSizes(last)
    for number, size in enumerate(sizes, last + 1):
        grow(log, number, size)
    return log


def grow(log, index, size):
    entry = Log(index, 1, encoded=bytes(size))
    log.grow([entry], size)


def test_entries_are_counted_up_to_a_size():
    log = grown(0, *[100 * KB] * 10)

    assert [log.count_within(3, size * KB) for size in (1, 300, 350, 800)] == [1, 3, 3, None]


def test_bytes_after_an_index_are_counted():
    log = grown(0, *[100 * KB] * 10)

    assert [log.bytes_after(index) for index in (0, 3, 10)] == [1000 * KB, 700 * KB, 0]


def test_start_of_suffix_with_given_size_is_found():
    log = grown(0, *[100 * KB] * 10)

    assert [log.suffix_start(size * KB) for size in (0, 1, 100, 350, 1000)] == [11, 10, 10, 7, 1]
    assert log.suffix_start(1001 * KB) == log.suffix_start(10**12) == 0  # the log is smaller than that


def test_start_of_suffix_is_found_within_batch_of_large_entries():
    log = LogSizes(0)
    log.grow([Log(index, 1, encoded=bytes(100 * KB)) for index in range(1, 11)], 1000 * KB)

    assert log.suffix_start(200 * KB) == 9


def test_small_entries_are_tracked_to_within_64_kib():
    log = grown(0, *[100] * 10_000)

    assert 500_000 - 66_000 <= log.bytes_after(5000) <= 500_000
    assert log.bytes_after(9990) == 0
    assert 5000 - 660 < log.suffix_start(500_000) <= 5001


def test_truncated_entries_are_no_longer_counted():
    log = grown(0, *[100 * KB] * 10)

    log.truncate(6)
    grow(log, 6, 100 * KB)

    assert log.suffix_start(0) == 7
    assert log.suffix_start(10**12) == 0
    log.truncate(1)
    assert log.bytes_after(0) == 0


def test_existing_log_is_read_backward_only_as_far_as_needed():
    stored = [Log(index, 1, data=bytes(10 * KB)) for index in range(1, 101)]
    read = []

    def read_log(first, last, max_bytes):
        read.append(first)
        return stored[first - 1 : min(last, first + 20)]

    log = LogSizes(100)
    log.scan_existing(300 * KB, 1, read_log)
    grow(log, 101, 100 * KB)

    assert 50 < min(read) < 71
    assert 200 * KB <= log.bytes_after(80) <= 300 * KB + 20 * KB
    assert 70 < log.suffix_start(300 * KB) <= 81
    assert log.suffix_start(10**12) == 0


def estimated(size_at, first=1, is_stopping=bool):
    """Return the estimated size of a log that ends at 6400, and the indexes that were read."""

    def read_log(index, last, max_bytes):
        read.append(index)
        return [Log(index, 1, encoded=bytes(size_at(index)))]

    read = []
    return estimate_bytes(range(first, 6401), read_log, Random(1).choice, is_stopping), read


@pytest.mark.parametrize("first", [1, 2, 6000, 6390, 6400])
def test_estimate_covers_the_log_with_a_few_reads(first):
    size, read = estimated(lambda index: KB, first)

    assert size == (6401 - first) * KB
    assert len(read) <= 32
    assert first <= min(read) <= max(read) <= 6400


@pytest.mark.parametrize("large", [0, 1])
def test_estimate_notices_large_commands_that_alternate_with_small_ones(large):
    size, _ = estimated(lambda index: 2 * KB if index % 2 == large else 1)

    assert size == pytest.approx(6400 * KB, rel=0.4)


def test_estimate_reads_nothing_during_a_stop_or_in_an_empty_range():
    assert estimated(lambda index: KB, is_stopping=lambda: True) == (0, [])
    assert estimated(lambda index: KB, first=6401) == (0, [])


def test_read_failure_does_not_trigger_compaction():
    def fails(*_):
        raise StorageError("damaged")

    log = LogSizes(100)
    with pytest.raises(StorageError):
        log.scan_existing(1, 1, fails)

    assert log.suffix_start(1) == log.bytes_after(100) == 0
