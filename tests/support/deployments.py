"""A simulated cluster whose members can run different versions of a class."""

from pyraft import CommandFailedError, Sessions
from pyraft.store import encode_call, read_answer
from pyraft.store.domain.calls import MARK
from tests.support.gateways import Scenario
from tests.support.shop import Shop
from tests.support.simulated import QUICK


class Deployment(Scenario):
    """A simulated cluster whose servers start with the class in ``code``."""

    def __init__(self, store=False, code=Shop):
        self.code, self.store, self.number = code, store, 0
        super().__init__(3, 7, QUICK)

    def new_state_machine(self):
        return Sessions(self.code(), store=self.store)

    def upgrade(self, server, code):
        self.code = code
        self.cluster.crash(server)
        self.cluster.restart(server)
        self.cluster.run(2)
        self.open_all()

    def call(self, method, *args, retry=False):
        self.number += not retry
        data = encode_call(method, *args)
        answer = self.wait(self.gateway().do(self.session, self.number, 1, [data])).answers[0]
        try:
            outcome = read_answer(answer), None
        except CommandFailedError as error:
            outcome = None, error
        value, error = getattr(method, MARK).decode_outcome(data, *outcome)
        if error is not None:
            raise error
        return value

    def assert_members_agree(self):
        result = self.wait(self.cluster.leader().raft.verify_state(timeout=10))
        assert (result.outcome, dict(result.unchecked)) == ("equal", {})
        assert not any(server.raft.status().divergences for server in self.cluster.servers.values())
