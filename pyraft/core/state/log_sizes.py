"""An approximate index of the log's size, used to bound the log in bytes as well as in entries.

Snapshots and compaction ask how many bytes follow an index. For every 64 KiB that it appends, the main thread therefore
records a *sample*: an index, and the bytes up to that index. Entries that existed at startup are scanned once, backward
and in batches, and only as far as needed.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...log import Log

_SAMPLE_BYTES = 64 * 1024
_LARGE_BYTES = 4096  # The average entry size above which each entry of a batch is sampled.
_READ_BYTES = 1024 * 1024
_MAX_BATCH_ENTRIES = 4096
_ESTIMATE_READS = 32


class _Sample(NamedTuple):
    """The cumulative size ``upto`` of the entries through index ``last``.

    Sizes are relative to the end of the log at startup, so they are negative for older entries.
    """

    upto: int
    last: int


class LogSizes:
    """The size index of one log. The main thread updates it, and any thread may read it.

    Attributes:
        total: The number of bytes appended since the index was created.
    """

    def __init__(self, last: int) -> None:
        """Create the index for a log whose last entry has index ``last``."""
        self.total = 0
        self._samples = [_Sample(0, last)]  # Only appended to or replaced, so readers need no lock.
        # Samples of the entries that existed at startup, as far as scanned.
        self._older: Sequence[_Sample] = ()
        self._next_sample = _SAMPLE_BYTES

    def grow(self, logs: Sequence[Log], size: int) -> None:
        if self.total + size < self._next_sample:
            self.total += size
        elif size > len(logs) * _LARGE_BYTES:
            for log in logs:  # Sample large entries individually: one batch may be most of the retained log.
                self._grow(log.index, len(log.encoded))
        else:
            self._grow(logs[-1].index, size)

    def _grow(self, last: int, size: int) -> None:
        self.total += size
        if self.total >= self._next_sample:
            self._samples.append(_Sample(self.total, last))
            self._next_sample = self.total + _SAMPLE_BYTES

    def truncate(self, first: int) -> None:
        """Record that the entries from index ``first`` on were truncated."""
        if self._samples[-1].last < first:
            return
        kept = [sample for sample in (*self._older, *self._samples) if sample.last < first]
        truncated_bytes = self.total - kept[-1].upto if kept else 0
        # ``total`` never decreases, so shift the remaining samples up until the last one equals it.
        self._samples = [_Sample(sample.upto + truncated_bytes, sample.last) for sample in kept] or [
            _Sample(self.total, first - 1)
        ]
        self._older = ()

    def compact(self, last: int) -> None:
        """Record that the entries up to index ``last`` were compacted."""
        dropped = bisect_right(self._samples, last, key=_by_index) - 1
        if dropped > 0:
            self._samples = self._samples[dropped:]
            self._older = ()

    def bytes_after(self, index: int) -> int:
        """Return a lower bound on the size in bytes of the entries after ``index``."""
        samples = self._samples
        if samples[0].last > index:
            samples = [*self._older, samples[0]]
        offset = bisect_right(samples, index, key=_by_index)
        if offset and samples[offset - 1].last == index:
            offset -= 1
        return self.total - samples[offset].upto if offset < len(samples) else 0

    def suffix_start(self, size: int) -> int:
        """Return the first index of a log suffix of at least ``size`` bytes, or 0 if the log is smaller."""
        samples, wanted = self._samples, self.total - size
        if samples[0].upto > wanted:
            samples = [*self._older, samples[0]]
        offset = bisect_right(samples, wanted, key=_by_size)
        return samples[offset - 1].last + 1 if offset else 0

    def count_within(self, first: int, size: int) -> int | None:
        """Return about how many entries from index ``first`` on make up ``size`` bytes.

        The result is at least 1, or None if all remaining entries fit.
        """
        remaining = self.bytes_after(first - 1) - size
        return max(1, self.suffix_start(remaining) - first) if remaining > 0 else None

    def scan_existing(
        self,
        size: int,
        first: int,
        read: Callable[[int, int, int], Sequence[Log]],
        is_stopping: Callable[[], bool] = bool,  # The default always returns False.
    ) -> None:
        """Sample about ``size`` bytes of the entries that existed at startup, newest first.

        The scan stops at index ``first``. Call this once, from a single thread. ``read`` is ``NodeLog.read``,
        and its exceptions propagate. A long log takes seconds, so the scan gives up once ``is_stopping`` returns True.
        """
        end = self._samples[0].last
        older: list[_Sample] = []
        scanned_bytes, batch_entries = 0, 1
        while end >= max(first, 1) and scanned_bytes <= size:
            next_index = start = max(first, end - batch_entries + 1)
            before = scanned_bytes
            while next_index <= end:
                if is_stopping():
                    return  # Unknown sizes only make a compaction keep more.
                logs = read(next_index, end, _READ_BYTES)
                scanned_bytes += sum([len(log.encoded) for log in logs])
                next_index = logs[-1].index + 1
            end = start - 1
            older.insert(0, _Sample(-scanned_bytes, end))
            if scanned_bytes - before < _SAMPLE_BYTES:
                batch_entries = min(2 * batch_entries, _MAX_BATCH_ENTRIES)
        self._older = older


def estimate_bytes(
    indexes: range,
    read: Callable[[int, int, int], Sequence[Log]],
    choose: Callable[[range], int],
    is_stopping: Callable[[], bool] = bool,  # The default always returns False.
) -> int:
    """Estimate the size of the entries at ``indexes`` from one entry of each of a few ranges.

    That entry is chosen at random, because large and small commands may alternate regularly.
    """
    size, stride = 0, len(indexes) // _ESTIMATE_READS + 1
    for start in range(0, len(indexes), stride):
        if is_stopping():
            break
        part = indexes[start : start + stride]
        index = choose(part)
        size += len(part) * len(read(index, index, _READ_BYTES)[0].encoded)
    return size


def _by_index(sample: _Sample) -> int:
    return sample.last


def _by_size(sample: _Sample) -> int:
    return sample.upto
