"""Tests that settings which contradict the data directory produce one warning that names the fix."""

import pytest

from pyraft import Raft
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Recorder, config

ALL = {"n1": "n1:1", "n2": "n2:1", "n3": "n3:1"}


def run(home, address="n1:1", bootstrap=None, then=lambda raft: None):
    """Start n1, commit one command, call ``then`` and shut down."""
    transport = InmemTransport(InmemNetwork(), address)
    options = {
        "fsm": Recorder(),
        "transport": transport,
        "config": config(SINGLE_SERVER_TIMEOUT),
        "bootstrap": bootstrap,
    }
    with Raft.open(home / "n1", id="n1", **options) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.apply(b"x").result(WAIT_TIMEOUT)
        then(raft)


@pytest.fixture
def single_server_home(tmp_path, caplog):
    run(tmp_path, bootstrap={"n1": "n1:1"})
    caplog.clear()
    return tmp_path


def warnings(caplog, about):
    return [r.getMessage() for r in caplog.records if r.levelname == "WARNING" and about in r.getMessage()]


def test_single_server_cluster_warns_about_extra_bootstrap_members(single_server_home, caplog):
    problems = []
    run(single_server_home, bootstrap=ALL, then=lambda raft: problems.extend(raft.status().problems))
    (problem,) = problems
    assert "bootstrap= also lists 'n2', 'n3', to which nothing is replicated" in problem
    (warning,) = warnings(caplog, "bootstrap=")
    assert "add_voter('n2', 'n2:1'), add_voter('n3', 'n3:1') on the leader" in warning


def test_bootstrap_member_at_different_address_logs_warning(single_server_home, caplog):
    run(single_server_home, then=lambda raft: raft.add_nonvoter("n2", "n2:1").result(WAIT_TIMEOUT))
    run(single_server_home, bootstrap={"n1": "n1:1", "n2": "n2.new:1"})
    (warning,) = warnings(caplog, "bootstrap=")
    assert (
        "it has 'n2' at 'n2.new:1', but the cluster has it at 'n2:1': call add_nonvoter('n2', 'n2.new:1')"
        in warning
    )


def test_server_started_at_different_address_logs_warning(single_server_home, caplog):
    """The same happens when a copy of the directory is started on another machine."""
    run(single_server_home, address="n1.new:1")
    (warning,) = warnings(caplog, "the cluster configuration has 'n1' at 'n1:1'")
    assert "this server's address is 'n1.new:1'" in warning
    assert "address is a mistake, restart it with 'n1:1'. If it has moved" in warning
    assert "call add_voter('n1', 'n1.new:1')" in warning


def test_matching_settings_log_no_warning(single_server_home, caplog):
    run(single_server_home, bootstrap={"n1": "n1:1"})
    run(single_server_home)
    assert not warnings(caplog, "the cluster")
    assert not warnings(caplog, "bootstrap=")
