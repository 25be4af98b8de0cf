"""A simulated cluster for scripted tests of ``Leases``. Its checker fails the test if a lease ends early."""

import json

from pyraft import Config
from pyraft.raft import RaftInternals
from pyraft.testing.faults.restore import restore
from tests.fuzz.leases.cluster import LISTED, PREFIX, LeaseCluster
from tests.support.simulated import roles

TTL = 3.0
CONFIG = Config(heartbeat_timeout=0.5, election_timeout=0.5, leader_lease_timeout=0.25)


class LeaseScript(LeaseCluster):
    """A cluster that lists the holder "a".

    Attributes:
        first: The first leader.
        others: The other servers.
        decided: The names for which a server has asked for the command of an expiry.
        before_holders: A function that runs in each call of ``holders``.
        before_expire: A function that runs in each call of ``expire``, and receives the name.
    """

    def __init__(self, servers=3, ttl=TTL):
        self.decided, self.before_holders, self.before_expire = [], lambda: None, lambda name: None
        super().__init__(servers, 1, ttl, config=CONFIG)
        self.join("a")
        self.first, *self.others = roles(self)

    def holders(self, fsm):
        self.before_holders()
        return super().holders(fsm)

    def expire_command(self, server, name):
        self.decided.append(name)
        self.before_expire(name)
        return super().expire_command(server, name)

    def join(self, *names):
        for name in names:
            self.apply(self.join_command(name))

    def restore_holders(self, names):
        """Replace the state with one that lists ``names``, which is faster than a command for each."""
        state = json.dumps({PREFIX + name: LISTED for name in names}).encode()
        assert restore(self, self.leader(), state).error is None

    def listed(self):
        """Return the holders, from a linearizable read."""
        return self.leader().raft.read(super().holders, 10).result()

    def holds(self, server, name="a"):
        """Renew a lease, and return the result."""
        return self.renew_lease(server, name).result(2 * self.ttl)

    def move_to(self, server):
        self.leader().raft.leadership_transfer(server.id).result(5)
        self.run_until(lambda: self.current_leader() is server)
        server.raft.barrier().result(5)

    def until_expired(self, name="a"):
        """Run until the next expiry of ``name``, which must come within a TTL and two searches."""
        before = len(self.promises.expiries[name])
        self.run_until(lambda: len(self.promises.expiries[name]) > before, 1.3 * self.ttl)

    def stall_after_decision(self):
        """Run until the leader has decided on an expiry, and return a function that lets it submit the command."""
        gate = RaftInternals(self.leader().raft).runtime.signal()
        self.before_expire = lambda name: gate.wait()
        self.run_until(lambda: self.decided)
        self.before_expire = lambda name: None
        return gate.set

    def collect_errors(self):
        """Return a list that receives the logged errors, which would otherwise fail the test."""
        errors = []
        self.checker.logged_error = lambda text, *_: errors.append(text)
        return errors

    def problems(self, server):
        return [text for text in server.raft.status().problems if "leases" in text]
