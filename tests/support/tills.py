"""A simulated cluster whose members run different releases of a small state machine."""

from dataclasses import replace
from functools import partial

from pyraft import VersionedFSM, WrongStateError
from pyraft.testing import SimCluster
from tests.support.simulated import QUICK


class Till(VersionedFSM):
    """A total of sales. By default, the results do not show the price."""

    def __init__(self, price=1, wording="sold", padding=0):
        self.price, self.wording, self.padding, self.total = price, wording, padding, 0

    def apply(self, log):
        self.total += self.price
        return self.wording.format(self.total)

    def snapshot(self):
        return b"%d" % self.total + b" " * self.padding

    def restore(self, source):
        self.total = int(source.read())


class HashedTill(Till):
    hashes = 0

    def digest(self):
        self.hashes += 1
        return b"%d" % self.total


class Tills(SimCluster):
    _has_builtin_fsm = _has_mixed_code = True

    def __init__(self, size=3, fsm=HashedTill, **settings):
        super().__init__(size, 1, fsm, replace(QUICK, **settings))
        self.release = fsm
        self.checker.expects_divergence = True
        self._error_log.emit = lambda *_: None
        self.sell()

    def sell(self, seconds=2):
        self.apply(b"sale")
        self.run(seconds)

    def deploy(self, server, **options):
        self.make_fsm = partial(self.release, **options)
        self.restart(server)

    def answers(self):
        """Return the total that each running member serves, or None if it refuses calls."""
        reads = {
            id: server.raft.read(lambda fsm: fsm.total, 5)
            for id, server in self.servers.items()
            if server.raft
        }
        return {
            id: None if isinstance(read.exception(6), WrongStateError) else read.result()
            for id, read in reads.items()
        }
