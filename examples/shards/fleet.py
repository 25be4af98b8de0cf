"""The state machine of a control plane that assigns shards to workers. See docs/how-to/handle-leadership.md."""

from dataclasses import dataclass, replace

from pyraft import HistoryAware, Log, dispatch

SHARDS = range(16)


@dataclass(frozen=True)
class Owner:
    worker: str
    epoch: int


class Fleet(dispatch.Service, HistoryAware, version=1, types=[Owner]):
    def __init__(self) -> None:
        self.workers: dict[str, int] = {}  # The number of shards that each worker can take.
        self.owners: dict[int, Owner] = {}  # The owner of each assigned shard.

    @dispatch.since(1)
    def join(self, log: Log, worker: str, capacity: int) -> None:
        self.workers[worker] = capacity
        self.assign(epoch=log.index)

    @dispatch.since(1)
    def expire(self, log: Log, worker: str) -> None:
        self.workers.pop(worker, None)
        self.owners = {shard: owner for shard, owner in self.owners.items() if owner.worker != worker}
        self.assign(epoch=log.index)

    def history_replaced(self, index: int) -> None:
        self.owners = {shard: replace(owner, epoch=index) for shard, owner in self.owners.items()}

    def assign(self, epoch: int) -> None:
        free = [shard for shard in SHARDS if shard not in self.owners]
        for worker, capacity in self.workers.items():
            while free and len(self.epochs(worker)) < capacity:
                self.owners[free.pop()] = Owner(worker, epoch)

    def epochs(self, worker: str) -> dict[int, int]:
        return {shard: owner.epoch for shard, owner in self.owners.items() if owner.worker == worker}
