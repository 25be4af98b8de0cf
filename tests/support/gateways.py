"""Simulated clusters with a gateway on each member."""

from contextlib import contextmanager

from pyraft import SessionEndedError
from pyraft.server import Gateway
from pyraft.store import Sessions, Store
from pyraft.testing import SimCluster
from tests.support.simulated import QUICK

TTL = 2.0
TTL_FRACTION = 0.95
"""The fraction of the TTL for which a client relies on its session after a successful request."""


class _GatewayCluster(SimCluster):
    _has_builtin_fsm = True  # These state machines can run on greenlets, which switch faster than threads.


class Scenario:
    """A simulated cluster with a gateway per member, which records how long clients rely on their sessions.

    Attributes:
        ends: For each ended session, the time when a server first applied the end, and the log entry.
        believed: For each session, the time until which its client relies on it.
    """

    def __init__(self, size, seed, config, store=None):
        scenario = self

        class RecordingStore(Store):
            def session_ended(self, session, log):
                scenario.ends.setdefault(session, (scenario.cluster.now, log))
                super().session_ended(session, log)

        self.ends, self.believed, self.gateways = {}, {}, {}
        self._store_class = store or RecordingStore
        self.cluster = _GatewayCluster(size, seed, fsm=self.new_state_machine, config=config)

    def new_state_machine(self):
        return Sessions(self._store_class())

    def gateway(self, server=None):
        server = server or self.cluster.leader()
        incarnation, gateway = self.gateways.get(server.id, (None, None))
        if incarnation != server.incarnation:
            gateway = Gateway(server.raft, server.fsm, runtime=server.raft._runtime)
            self.gateways[server.id] = server.incarnation, gateway
        return gateway

    def open_all(self):
        """Create a gateway on every running server, so that it handles forwarded requests and expires
        sessions.
        """
        for server in self.cluster.servers.values():
            if server.is_serving:
                self.gateway(server)

    def wait(self, future):
        self.cluster.run_until(future.done)
        return future.result()

    def open_session(self, ttl=TTL):
        return self.wait(self.gateway().open_session(ttl)).id

    def ask(self, session, server=None, ttl=TTL, what=(), timeout=5.0):
        """Send a keepalive or commands. On success, extend the time for which the client relies on the
        session.
        """
        sent = self.cluster.now
        future = self.gateway(server).do(session, *what, timeout=timeout)

        def extend(done):
            if done.exception() is None:
                self.believed[session] = max(self.believed.get(session, 0), sent + ttl * TTL_FRACTION)

        future.add_done_callback(extend)
        return future

    def is_alive(self, session, server=None):
        try:
            self.wait(self.ask(session, server))
        except SessionEndedError:
            return False
        return True

    def check(self):
        """Assert that no session ended while its client still relied on it."""
        early = {id: (at, self.believed.get(id, 0)) for id, (at, _) in self.ends.items()}
        assert {id: times for id, times in early.items() if times[0] < times[1]} == {}


@contextmanager
def scenario(size=3, seed=7, config=QUICK, store=None):
    scenario = Scenario(size, seed, config, store)
    with scenario.cluster as cluster:
        cluster.leader()
        cluster.run(1)
        scenario.open_all()
        yield scenario
        scenario.check()


def report_old_version(gateway):
    """Make a member describe itself as a release without cluster versions does. Return the undo function."""
    describe = gateway.describe
    gateway.describe = lambda: {name: value for name, value in describe().items() if "version" not in name}
    return lambda: delattr(gateway, "describe")


def followers(sim):
    return [server for server in sim.cluster.servers.values() if server is not sim.cluster.leader()]
