"""Tests for servers that first start with different initial configurations."""

from contextlib import ExitStack

import pytest

from pyraft import Raft, RaftState
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, Recorder, assert_no_thread_leak, config, eventually, settle

ADDRESSES = {"n1": "127.0.0.1:1", "n2": "n2:1", "n3": "n3:1"}


@pytest.fixture
def site(tmp_path):
    with assert_no_thread_leak(), ExitStack() as running:
        yield Site(tmp_path, running)


class Site:
    """A set of servers on one network, each started with its own initial configuration."""

    def __init__(self, home, running):
        self._home, self._running, self._network = home, running, InmemNetwork()
        self.servers = {}

    def start(self, id, members):
        self.servers[id] = self._running.enter_context(
            Raft.open(
                self._home / id,
                id=id,
                fsm=Recorder(),
                transport=InmemTransport(self._network, ADDRESSES.get(id, f"{id}:1")),
                bootstrap=members,
                config=config(),
            )
        )

    def stop(self, id):
        self.servers.pop(id).shutdown().result(WAIT_TIMEOUT)

    def bootstrapped(self):
        return [id for id, raft in self.servers.items() if raft.last_index]

    def write_and_list_members(self):
        leader = settle(self.servers.values())
        leader.apply(b"x").result(WAIT_TIMEOUT)
        return [server.id for server in leader.get_configuration().result().servers]


def warned(caplog, *texts):
    return any(
        all(text in r.getMessage() for text in texts) for r in caplog.records if r.levelname == "WARNING"
    )


@pytest.mark.parametrize(
    ("other", "says"),
    [
        ({**ADDRESSES, "n4": "n4:1"}, "'n4' is missing"),
        ({id: ADDRESSES[id] for id in ("n2", "n3")}, "'n1' is missing"),
        ({**ADDRESSES, "n3": "n3.new:1"}, "'n3' is at 'n3"),
        ({**ADDRESSES, "n1": "localhost:1"}, "'n1' is at"),
    ],
    ids=["one too many", "one too few", "another address", "localhost"],
)
def test_no_server_bootstraps_until_initial_configurations_match(site, caplog, other, says):
    site.start("n2", other)
    site.start("n1", ADDRESSES)
    site.start("n3", ADDRESSES)
    eventually(
        lambda: warned(caplog, "'n2' was started with a different initial configuration", says),
        "n1 or n3 logs the mismatch",
    )
    eventually(
        lambda: warned(caplog, "' was started with a different initial configuration", says, "id=n2"),
        "n2 logs the mismatch",
    )
    assert site.bootstrapped() == []

    site.stop("n2")
    site.start("n2", ADDRESSES)

    assert site.write_and_list_members() == ["n1", "n2", "n3"]


def test_stopped_server_with_other_configuration_does_not_block_bootstrap(site, caplog, monkeypatch):
    """A server is started by mistake and then stopped."""
    monkeypatch.setattr("pyraft.core.roles.discovery._MISMATCH_EXPIRY_TIMEOUTS", 1)
    two = {id: ADDRESSES[id] for id in ("n1", "n2")}
    site.start("n1", two)
    site.start("n3", ADDRESSES)
    eventually(lambda: warned(caplog, "'n3' was started with a different", "id=n1"), "n1 logs the mismatch")
    site.stop("n3")
    site.start("n2", two)
    assert site.write_and_list_members() == ["n1", "n2"]


def test_cluster_bootstrapped_alone_can_add_the_other_servers(site, caplog):
    site.start("n2", {"n2": ADDRESSES["n2"]})
    site.servers["n2"].wait_for_leader(WAIT_TIMEOUT)
    site.servers["n2"].apply(b"first").result(WAIT_TIMEOUT)
    for id in ("n1", "n3"):
        site.start(id, ADDRESSES)
    for id in ("n1", "n3"):
        eventually(
            lambda id=id: warned(caplog, f"add_voter('{id}', '{ADDRESSES[id]}')"),
            "the warning suggests add_voter",
        )
    assert site.bootstrapped() == ["n2"]

    for id in ("n1", "n3"):
        site.servers["n2"].add_voter(id, ADDRESSES[id]).result(WAIT_TIMEOUT)

    assert site.write_and_list_members() == ["n2", "n1", "n3"]


def test_cluster_bootstrapped_by_mistake_can_be_bootstrapped_again(site, tmp_path, caplog):
    site.start("n2", {"n2": ADDRESSES["n2"]})
    site.servers["n2"].wait_for_leader(WAIT_TIMEOUT)
    for id in ("n1", "n3"):
        site.start(id, ADDRESSES)
    for id in ("n1", "n3"):
        eventually(lambda id=id: warned(caplog, f"add_voter('{id}'"), "the server has discovered the cluster")

    site.stop("n2")
    (tmp_path / "n2").rename(tmp_path / "away")
    site.start("n2", ADDRESSES)

    assert site.write_and_list_members() == ["n1", "n2", "n3"]
    assert all(raft.state is not RaftState.SHUTDOWN for raft in site.servers.values())
