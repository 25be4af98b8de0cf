"""Tests for rare events and uncommon settings in mixed clusters."""

import pytest

from tests.e2e.interop.clusters import Cluster, Member, eventually
from tests.e2e.interop.markers import MARKS, TRANSPORTS, extended
from tests.e2e.interop.scenarios import (
    compact_logs,
    followers_restart_while_idle,
    old_leader_returns,
    snapshot_is_sent,
    user_restore,
)

pytestmark = MARKS


def start_cluster(cluster):
    cluster.start()
    cluster.bootstrap(cluster.of("go"))
    cluster.write(20)
    cluster.converge()


@pytest.mark.parametrize(
    ("transport", "languages"),
    [
        ("tcp", ("go", "py", "py")),
        pytest.param("tcp", ("py", "go", "go"), marks=extended),
        pytest.param("grpc", ("go", "py", "py"), marks=extended),
        pytest.param("grpc", ("py", "go", "go"), marks=extended),
    ],
    ids=lambda value: value if isinstance(value, str) else "-".join(value),
)
def test_user_restore_and_restarts_of_an_idle_cluster(go_server, tmp_path, transport, languages):
    with Cluster(tmp_path, languages, transport, go_server) as cluster:
        start_cluster(cluster)
        leader, other, _ = cluster.members.values()
        user_restore(cluster, leader, [b"w-outside-%d" % i for i in range(50)])
        followers_restart_while_idle(cluster, leader)
        user_restore(cluster, leader, [])  # An empty snapshot.
        cluster.restart(*cluster.members)
        cluster.write(1)
        cluster.lead(other)
        cluster.kill(leader.id)
        user_restore(cluster, other, [b"w-outside"])
        cluster.start(leader.id)
        cluster.lead(leader)
        cluster.write(5)
        cluster.converge()


@extended
@TRANSPORTS
def test_a_python_server_joins_go_servers_of_protocol_version_2(go_server, tmp_path, transport):
    """In protocol version 2, IDs are addresses, and there are no non-voters or leadership transfers."""
    with Cluster(tmp_path, ("go", "go"), transport, go_server, protocol=2) as cluster:
        for member in list(cluster.members.values()):
            del cluster.members[member.id]
            member.id = member.settings["id"] = member.address
            cluster.members[member.id] = member
        start_cluster(cluster)
        # The first entry is not a configuration entry.
        compact_logs(cluster.leader(), cluster.running())
        python = cluster.create_member("py")
        cluster.start(python.id)
        cluster.change("add_voter", python)
        cluster.write(5)
        cluster.converge()

        def leads():
            leader = cluster.leader()
            if leader is not python:
                cluster.restart(leader.id)
            return leader is python

        eventually(leads, "the Python server is elected")
        cluster.write(20)
        cluster.converge()
        for go in [member for member in cluster.members.values() if member is not python]:
            go.settings["protocol"] = 3
            cluster.restart(go.id)
            cluster.write(5)
        snapshot_is_sent(cluster, leader=go, follower=python)
        snapshot_is_sent(cluster, leader=python, follower=go)


class Named(Member):
    """A member that its peers address by host name."""

    @property
    def address(self):
        return f"localhost:{self.settings['advertise'].rpartition(':')[2]}"


@extended
@TRANSPORTS
def test_members_can_be_addressed_by_host_name(go_server, tmp_path, transport):
    """Go's TCP transport still reports a numeric IP address as its own."""
    with Cluster(tmp_path, ("go", "py", "go", "py"), transport, go_server) as cluster:
        for member in cluster.members.values():
            member.__class__ = Named
            if member.language == "py" or transport == "grpc":
                member.settings["advertise"] = member.address
        start_cluster(cluster)
        for language in ("go", "py"):
            cluster.verify(cluster.of(language))
            old_leader_returns(cluster, language)
