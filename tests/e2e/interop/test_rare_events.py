"""What a mixed cluster seldom lives through, and settings that few clusters have."""

import pytest

from tests.e2e.interop.clusters import Cluster, Member, eventually
from tests.e2e.interop.markers import MARKS, TRANSPORTS, at_length
from tests.e2e.interop.scenarios import (
    followers_restart_while_nobody_writes,
    forget_old_entries,
    old_leader_returns,
    snapshot_is_sent,
    state_comes_from_outside,
)

pytestmark = MARKS


def begin(cluster):
    cluster.start()
    cluster.bootstrap(cluster.of("go"))
    cluster.write(20)
    cluster.converge()


@pytest.mark.parametrize(
    ("transport", "languages"),
    [
        ("tcp", ("go", "py", "py")),
        pytest.param("tcp", ("py", "go", "go"), marks=at_length),
        pytest.param("grpc", ("go", "py", "py"), marks=at_length),
        pytest.param("grpc", ("py", "go", "go"), marks=at_length),
    ],
    ids=lambda value: value if isinstance(value, str) else "-".join(value),
)
def test_a_state_from_outside_and_quiet_restarts(go_server, tmp_path, transport, languages):
    with Cluster(tmp_path, languages, transport, go_server) as cluster:
        begin(cluster)
        leader, other, _ = cluster.members.values()
        state_comes_from_outside(cluster, leader, [b"w-outside-%d" % i for i in range(50)])
        followers_restart_while_nobody_writes(cluster, leader)
        state_comes_from_outside(cluster, leader, [])  # a snapshot without a byte
        cluster.restart(*cluster.members)
        cluster.write(1)
        cluster.lead(other)
        cluster.kill(leader.id)
        state_comes_from_outside(cluster, other, [b"w-outside"])
        cluster.start(leader.id)
        cluster.lead(leader)
        cluster.write(5)
        cluster.converge()


@at_length
@TRANSPORTS
def test_a_python_server_joins_go_servers_of_protocol_version_2(go_server, tmp_path, transport):
    """Their ids are their addresses, and they know neither members without a vote nor transfers."""
    with Cluster(tmp_path, ("go", "go"), transport, go_server, protocol=2) as cluster:
        for member in list(cluster.members.values()):
            del cluster.members[member.id]
            member.id = member.settings["id"] = member.address
            cluster.members[member.id] = member
        begin(cluster)
        forget_old_entries(cluster.leader(), cluster.running())  # the first one is no configuration
        python = cluster.enrol("py")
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
    """A server that the others look for by the name of its machine."""

    @property
    def address(self):
        return f"localhost:{self.settings['advertise'].rpartition(':')[2]}"


@at_length
@TRANSPORTS
def test_members_known_by_name(go_server, tmp_path, transport):
    """Go's own transport gives numbers as its address all the same."""
    with Cluster(tmp_path, ("go", "py", "go", "py"), transport, go_server) as cluster:
        for member in cluster.members.values():
            member.__class__ = Named
            if member.language == "py" or transport == "grpc":
                member.settings["advertise"] = member.address
        begin(cluster)
        for language in ("go", "py"):
            cluster.verify(cluster.of(language))
            old_leader_returns(cluster, language)
