"""Sessions in a simulated cluster, and the restores, failovers and restarts that disrupt them."""

import io

from pyraft.store import read_answer
from tests.support.gateways import TTL, TTL_FRACTION

LONG = 1000.0


class Caller:
    """A session that sends commands in order."""

    def __init__(self, sim, ttl=TTL):
        self.sim, self.ttl, self.id, self.number = sim, ttl, sim.open_session(ttl), 0

    def do(self, command):
        self.number += 1
        sent_at = self.sim.cluster.now
        response = self.sim.wait(self.sim.gateway().do(self.id, self.number, self.number, [command]))
        self.relies_until = sent_at + self.ttl * TTL_FRACTION
        return read_answer(response.answers[0])

    @property
    def grants(self):
        return self.sim.gateway().store.grants(self.id)

    def wait_for_grant(self):
        self.sim.cluster.run_until(lambda: self.grants)
        return self.grants[0]


def backup_of(sim):
    file = io.BytesIO()
    sim.wait(sim.cluster.leader().raft.backup(file))
    return file.getvalue()


def restore(sim, backup):
    sim.wait(sim.cluster.leader().raft.restore(io.BytesIO(backup)))


def nothing(sim, backup):
    pass


def change_the_leader(sim, backup):
    sim.wait(sim.cluster.leader().raft.leadership_transfer())


def restart_all(sim, backup):
    for server in sim.cluster.servers.values():
        sim.gateway(server).close()
        sim.cluster.crash(server.id)
    for server in sim.cluster.servers.values():
        sim.cluster.restart(server.id)
    sim.cluster.run(0.5)
    sim.cluster.leader()
    sim.open_all()
