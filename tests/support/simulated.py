"""The configuration of simulated clusters, and shortcuts for driving them."""

import pytest

from pyraft import Config
from pyraft.testing import Violation
from pyraft.testing.sim_kv import encode_command
from tests.fuzz.liveness.final import ThoroughChecks

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)


def put(cluster, key, value):
    return cluster.apply(encode_command(key, ("put", value)))


def get(cluster, key):
    return cluster.apply(encode_command(key, ("get",)))


def roles(cluster):
    leader = cluster.leader()
    return leader, *[server for server in cluster.servers.values() if server is not leader]


def addresses(*servers):
    return {server.id: server.address for server in servers}


def follower(cluster):
    leader = cluster.leader()
    return next(server for server in cluster.servers.values() if server is not leader)


def assert_violation(cluster, invariant, text, seconds=3.0):
    with pytest.raises(Violation, match=f"^{invariant}: .*{text}"):
        cluster.run(seconds)


def check_outcome(cluster):
    """Stop the faults, and check liveness, the states, the history, a restart from the disks and shutdown.

    ``cluster.check()`` also puts the healed cluster through load and further failures, which cost several
    times as much as a typical test.
    """
    checks, timeout = ThoroughChecks(cluster), 60.0
    cluster.stop_faults()
    checks.check_liveness(timeout)
    if cluster.clients:
        cluster.run(0.5)  # A lost write shows in the history only if the clients read it afterward.
    cluster.stop_clients()
    cluster.run_until(lambda: all(task.ended for task in cluster.askers), timeout)
    checks.check_equal_states(timeout)
    checks.check_quiescence()
    checks.check_reads()
    cluster.checker.futures.check_all()
    cluster.check_history()
    for server in cluster.checker.voter_sets.member_servers():
        cluster.crash(server, power_loss=True)
    checks.check_liveness(timeout)  # This restarts the servers.
    checks.check_equal_states(timeout)
    checks.check_shutdown()
