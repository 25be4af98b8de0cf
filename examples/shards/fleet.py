"""The state machine of a control plane that assigns shards to workers. See docs/how-to/handle-leadership.md."""

from typing import Any, BinaryIO

from pyraft import HistoryAware, Log, Records, RetryCache, VersionedFSM, dispatch

SHARDS = range(16)


class Fleet(VersionedFSM, HistoryAware, version=1):
    def __init__(self) -> None:
        self.workers: dict[str, int] = {}  # The number of shards that each worker can take.
        self.owners: dict[int, tuple[str, int]] = {}  # The worker and the epoch of each assigned shard.
        self.retries = RetryCache()

    @dispatch.since(1)
    def join(self, log: Log, worker: str, capacity: int) -> None:
        self.workers[worker] = capacity
        self.assign(epoch=log.index)

    @dispatch.since(1)
    def expire(self, log: Log, worker: str) -> None:
        self.workers.pop(worker, None)
        self.owners = {shard: owner for shard, owner in self.owners.items() if owner[0] != worker}
        self.assign(epoch=log.index)

    def history_replaced(self, index: int) -> None:
        self.owners = {shard: (worker, index) for shard, (worker, _) in self.owners.items()}

    def assign(self, epoch: int) -> None:
        free = [shard for shard in SHARDS if shard not in self.owners]
        for worker, capacity in self.workers.items():
            while free and len(self.epochs(worker)) < capacity:
                self.owners[free.pop()] = worker, epoch

    def epochs(self, worker: str) -> dict[int, int]:
        return {shard: epoch for shard, (owner, epoch) in self.owners.items() if owner == worker}

    def apply(self, log: Log) -> Any:
        return dispatch.apply(self, log, self.retries)

    def snapshot(self) -> Records:
        return Records(self)

    def restore(self, source: BinaryIO) -> None:
        Records.restore(self, source)

    digest = snapshot
