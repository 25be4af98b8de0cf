"""Tests that settings which contradict the data directory produce one warning that names the fix."""

import pytest

from pyraft import Raft
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import ALONE, PATIENCE, Recorder, config

ALL = {"n1": "n1:1", "n2": "n2:1", "n3": "n3:1"}


def run(home, address="n1:1", bootstrap=None, then=lambda raft: None):
    """Start n1, commit one command, call ``then`` and shut down."""
    transport = InmemTransport(InmemNetwork(), address)
    options = {"fsm": Recorder(), "transport": transport, "config": config(ALONE), "bootstrap": bootstrap}
    with Raft.open(home / "n1", id="n1", **options) as raft:
        raft.wait_for_leader(PATIENCE)
        raft.apply(b"x").result(PATIENCE)
        then(raft)


@pytest.fixture
def tried_alone(tmp_path, caplog):
    run(tmp_path, bootstrap={"n1": "n1:1"})
    caplog.clear()
    return tmp_path


def warnings(caplog, about):
    return [r.getMessage() for r in caplog.records if r.levelname == "WARNING" and about in r.getMessage()]


def test_single_server_cluster_warns_about_extra_bootstrap_members(tried_alone, caplog):
    wrong = []
    run(tried_alone, bootstrap=ALL, then=lambda raft: wrong.extend(raft.status().problems))
    (problem,) = wrong
    assert "bootstrap= also lists 'n2', 'n3', to which nothing is replicated" in problem
    (said,) = warnings(caplog, "bootstrap=")
    assert "add_voter('n2', 'n2:1'), add_voter('n3', 'n3:1') on the leader" in said


def test_bootstrap_member_at_different_address_logs_warning(tried_alone, caplog):
    run(tried_alone, then=lambda raft: raft.add_nonvoter("n2", "n2:1").result(PATIENCE))
    run(tried_alone, bootstrap={"n1": "n1:1", "n2": "n2.new:1"})
    (said,) = warnings(caplog, "bootstrap=")
    assert (
        "it has 'n2' at 'n2.new:1', but the cluster has it at 'n2:1': call add_nonvoter('n2', 'n2.new:1')"
        in said
    )


def test_server_started_at_different_address_logs_warning(tried_alone, caplog):
    """The same happens when a copy of the directory is started on another machine."""
    run(tried_alone, address="n1.new:1")
    (said,) = warnings(caplog, "the cluster configuration has 'n1' at 'n1:1'")
    assert "this server's address is 'n1.new:1'" in said
    assert "call add_voter('n1', 'n1.new:1')" in said


def test_matching_settings_log_no_warning(tried_alone, caplog):
    run(tried_alone, bootstrap={"n1": "n1:1"})
    run(tried_alone)
    assert not warnings(caplog, "the cluster")
    assert not warnings(caplog, "bootstrap=")
