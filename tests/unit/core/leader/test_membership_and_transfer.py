"""Single-threaded, step-by-step tests of membership changes and leadership transfers on the leader."""

import pytest

from pyraft import Configuration
from pyraft.configuration import Server, Suffrage
from pyraft.core.rules.membership import Change
from pyraft.core.state.events import RestoreFailed, RestoreRequested, TransferResponded
from pyraft.errors import (
    ConfigError,
    EnqueueTimeoutError,
    LeadershipTransferInProgressError,
    NotVoterError,
    TransferFailedError,
    TransportError,
)
from pyraft.futures import RaftFuture
from pyraft.snapshots import SnapshotMeta
from tests.support.leader_steps import SteppedLeader
from tests.support.nodes import S1_TO_S3, voters

A_LONG_TIME = 1000.0


def test_timed_out_promotion_to_wrong_address_restores_old_address():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = SteppedLeader(Configuration((*S1_TO_S3.servers, s4)))
    future = steps.change(Change.ADD_VOTER, "s4", "elsewhere", timeout=1)
    assert steps.leader._peers.replication("s4").peer.address == "elsewhere"

    steps.pass_time(2)

    assert steps.leader._peers.replication("s4").peer.address == "s4"
    assert steps.leader._peers.replication("s4").alive
    error = steps.error_of(future)
    assert isinstance(error, EnqueueTimeoutError)
    assert "Nothing was changed" in str(error)


def test_membership_change_during_transfer_is_rejected_immediately():
    steps = SteppedLeader()
    steps.transfer("s2")

    future = steps.change(Change.ADD_NONVOTER, "s9")

    assert isinstance(steps.error_of(future), LeadershipTransferInProgressError)
    assert "s9" not in steps.members


@pytest.mark.parametrize("ending", ["TimeoutNow fails", "the transfer times out"])
def test_change_queued_before_transfer_proceeds_when_transfer_fails(ending):
    steps = SteppedLeader()
    steps.change(Change.ADD_NONVOTER, "s8")  # not committed yet
    steps.change(Change.ADD_NONVOTER, "s9")  # queued behind the first change
    transfer = steps.transfer("s2")
    steps.commit()
    assert "s9" not in steps.members

    if ending == "the transfer times out":
        steps.pass_time(A_LONG_TIME)
    else:
        steps.serve(TransferResponded(transfer, TransportError("connection refused")))

    assert "s9" in steps.members
    assert isinstance(steps.error_of(transfer), TransferFailedError)


def test_change_queued_behind_restore_proceeds_when_restore_is_aborted():
    steps = SteppedLeader()
    restore = RaftFuture(steps.node.runtime)
    backup = SnapshotMeta("outside", 1, 1, Configuration(), 0, 0)
    steps.leader._restore.start(RestoreRequested(lambda place: None, backup, restore, None))
    steps.change(Change.ADD_NONVOTER, "s9")
    assert "s9" not in steps.members

    steps.serve(RestoreFailed(restore))

    assert "s9" in steps.members


def test_replication_to_removed_server_continues_for_one_election_timeout():
    steps = SteppedLeader()
    removed = steps.leader._peers.replication("s3")
    steps.change(Change.REMOVE_SERVER, "s3")
    steps.commit()

    steps.pass_time(steps.node.config.election_timeout * 0.9)
    assert removed.alive

    steps.pass_time(steps.node.config.election_timeout * 0.1)
    assert not removed.alive


def test_server_caught_up_during_transfer_is_promoted_when_transfer_fails():
    steps = SteppedLeader()
    steps.change(Change.ADD_VOTER, "s4")
    transfer = steps.transfer("s2")  # s2 has the full log, so it is sent TimeoutNow
    end = steps.node.state.log.last

    steps.hold("s4")
    assert steps.node.state.log.last == end

    steps.pass_time(steps.node.config.election_timeout)
    assert "s4" in steps.members
    assert isinstance(steps.error_of(transfer), TransferFailedError)


def test_changes_queued_behind_timed_out_change_proceed_in_order():
    steps = SteppedLeader(voters("s1"))
    missing = steps.change(Change.ADD_VOTER, "s9", timeout=1)
    before = steps.node.state.log.last.index
    for n in range(400):
        steps.change(Change.ADD_NONVOTER, "s2", f"s2:{n}")
    assert steps.node.state.log.last.index == before

    steps.pass_time(2)

    assert steps.node.state.configuration.find("s2").address == "s2:399"
    assert isinstance(steps.error_of(missing), EnqueueTimeoutError)
    assert steps.node.state.commit_index == before + 400


@pytest.mark.parametrize("silent", ["s2", "s3"])
def test_transfer_prefers_recently_contacted_voter(silent):
    steps = SteppedLeader()
    steps.node.runtime.at += A_LONG_TIME
    steps.hold(({"s2", "s3"} - {silent}).pop())

    steps.transfer()

    assert {steps.leader._transfers._target.id, silent} == {"s2", "s3"}


def test_transfer_by_address_ignores_more_up_to_date_voter():
    steps = SteppedLeader(Configuration.of_voters({"s1": "here:1", "s2": "there:1", "s3": "there:2"}))
    steps.apply(b"a")
    steps.hold("s2")

    steps.transfer(address="there:2")
    steps.hold("s3")

    assert "transfer-s3" in steps.spawned
    assert "transfer-s2" not in steps.spawned


@pytest.mark.parametrize(
    ("address", "kind", "why"),
    [
        ("nowhere:1", ConfigError, "'nowhere:1': no member has that address"),
        ("s1", ConfigError, "to itself"),
        ("s4", NotVoterError, "not a voter"),
    ],
)
def test_transfer_to_address_without_another_voter_is_rejected(address, kind, why):
    steps = SteppedLeader(Configuration((*S1_TO_S3.servers, Server("s4", "s4", Suffrage.NONVOTER))))

    error = steps.error_of(steps.transfer(address=address))

    assert isinstance(error, kind)
    assert why in str(error)
