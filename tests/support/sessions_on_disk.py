"""Sessions around an on-disk state machine whose disk is kept in memory."""

import io

from pyraft import BatchingFSM, FSMSnapshot, Log, LogType, OnDiskFSM, Sessions
from pyraft._fsm.capabilities import disk_state


class Disk:
    def __init__(self):
        self.count, self.metadata, self.last_commit = 0, {}, {}


class Counter(OnDiskFSM):
    """Counts commands, and returns the count padded to the size that the command asks for."""

    def __init__(self, disk):
        self.disk, self.is_open = disk, False

    def open(self, directory):
        self.count, self.is_staged, self.is_open = self.disk.count, False, True
        return dict(self.disk.metadata)

    def apply(self, log):
        self.count += 1
        if log.data == b"fail":
            raise ValueError(self.count)
        return str(self.count).ljust(int(log.data))

    def commit(self, metadata):
        stored = {} if self.is_staged else self.disk.metadata
        assert all(key in stored for key, value in metadata.items() if value is None)
        self.disk.metadata = {key: value for key, value in (stored | metadata).items() if value is not None}
        self.disk.count, self.disk.last_commit, self.is_staged = self.count, metadata, False

    def sync(self):
        pass

    def close(self):
        self.is_open = False

    def snapshot(self):
        assert not self.is_staged
        return b"%d" % self.count

    def restore(self, source):
        self.count, self.is_staged = int(source.read()), True

    def digest(self):
        return b"%d" % self.count


class Member:
    def __init__(self, disk=None, kind=Counter):
        self.disk = disk or Disk()
        self.fsm = Sessions(kind(self.disk))
        self.state = disk_state(self.fsm)
        self.metadata = self.state.open("")

    def apply(self, *logs):
        is_batching = isinstance(self.fsm, BatchingFSM)
        results = self.fsm.apply_batch(logs) if is_batching else [self.fsm.apply(log) for log in logs]
        self.state.commit({})
        return results


def entry(index, extension, data=b"1"):
    return Log(index, 1, LogType.COMMAND, data, extension)


def persisted(captured):
    if not isinstance(captured, FSMSnapshot):
        return captured
    sink = io.BytesIO()
    captured.persist(sink)
    return sink.getvalue()
