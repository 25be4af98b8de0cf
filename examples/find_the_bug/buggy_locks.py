"""Three faulty versions of the lock service. Ordinary unit tests find none of these bugs."""

import json
import time

from locks import Locks

from pyraft import BatchingFSM


class UsesLocalClock(Locks):
    """Bug: leases expire by the local clock, which differs from server to server."""

    def advance_clock(self, log):
        self.now = time.time()


class ExpiresOncePerBatch(Locks, BatchingFSM):
    """Bug: to save time, leases are expired once per batch instead of once per command.

    Batch boundaries differ from server to server, so the states diverge.
    """

    def apply_batch(self, logs):
        self.advance_clock(logs[0])
        self.expire()
        results = []
        for log in logs:
            self.advance_clock(log)
            results.append(self.execute(json.loads(log.data)))
        return results


class OmitsTokenCounter(Locks):
    """Bug: the snapshot omits the token counter, so a restored server can issue a token twice."""

    def snapshot(self):
        return json.dumps([sorted(self.held.items()), self.now]).encode()

    def restore(self, source):
        held, self.now = json.loads(source.read())
        self.held = dict(held)
        self.tokens = max((token for _, token, _ in self.held.values()), default=0)
