"""A worker's side of its lease."""

import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle

import httpx2

SAFETY = 0.9  # The share of a lease that the worker uses, because its clock may be slower than the leader's.


class Worker:
    """Call ``heartbeat`` several times per lease, and ``shards`` before each piece of work."""

    def __init__(self, name: str, capacity: int, members: Sequence[httpx2.Client]) -> None:
        """``name`` must be unique to this process. Give each member's client a timeout well below the lease."""
        self.name, self.capacity, self.members = name, capacity, cycle(members)
        self.lease: tuple[float, dict[int, int]] = 0.0, {}  # Its end, and the epoch of each shard.

    def heartbeat(self) -> bool:
        """Try to renew the lease at the next member. After False, call again at once."""
        member, sent_at = next(self.members), time.monotonic()
        with suppress(httpx2.HTTPError):
            response = member.post(f"/workers/{self.name}/heartbeat")
            if response.status_code == 410:
                self.lease = 0.0, {}
                member.post(f"/workers/{self.name}/join", params={"capacity": self.capacity})
            body = response.raise_for_status().json()
            epochs = {int(shard): epoch for shard, epoch in body["epochs"].items()}
            self.lease = sent_at + SAFETY * body["ttl"], epochs
            return True
        return False

    def shards(self) -> dict[int, int]:
        """Return the shards to work on now, each with the epoch that must accompany every write to it."""
        end, epochs = self.lease
        return epochs if time.monotonic() < end else {}
