"""A simulated cluster whose members run different releases of a ``Replicated`` class."""

from pyraft import WrongStateError
from pyraft.store import encode_call
from pyraft.testing import SimCluster
from tests.support.simulated import QUICK


class Shops(SimCluster):
    """Three members, each with the state machine that the next of ``kinds`` returns. All have the command ``sell``."""

    _has_builtin_fsm = _has_mixed_code = True

    def __init__(self, *kinds, wrap=lambda fsm: fsm, seed=1):
        self._kinds, self._wrap = dict(zip(("n1", "n2", "n3"), kinds, strict=True)), wrap
        self._sale = encode_call(type(kinds[0]()).sell)
        super().__init__(3, seed, kinds[0], QUICK)
        self.checker.expects_divergence = True
        self._error_log.emit = lambda *_: None
        self.sell()

    def _new_fsm(self, server):
        return self._wrap(self._kinds[server.id]())

    def sell(self):
        self.apply(self._sale)
        self.run(0.5)

    def deploy(self, id, kind, is_clean=True):
        """Restart a member, and then write. A clean stop takes a snapshot."""
        if is_clean:
            self.servers[id].raft.snapshot().exception(5)
        self._kinds[id] = kind
        self.restart(id)
        self.sell()

    def verify(self, timeout=4.0):
        return self.leader().raft.verify_state(timeout).result(timeout + 1)

    def refusing(self):
        reads = {id: server.raft.read(lambda _: None, 5) for id, server in self.servers.items()}
        return [id for id, read in reads.items() if isinstance(read.exception(6), WrongStateError)]
