"""Changes of membership and transfers on a leader's main thread, step by step: no other thread runs."""

import pytest

from pyraft import Configuration
from pyraft.configuration import Server, Suffrage
from pyraft.core.rules.membership import Change
from pyraft.core.state.events import RestoreAsked, RestoreEnded, TransferAnswered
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
from tests.support.leader_steps import Steps
from tests.support.nodes import S1_TO_S3, voters

A_LONG_TIME = 1000.0


def test_a_promotion_to_a_wrong_address_that_is_given_up_leaves_the_member_where_it_was():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = Steps(Configuration((*S1_TO_S3.servers, s4)))
    future = steps.change(Change.ADD_VOTER, "s4", "elsewhere", timeout=1)
    assert steps.leader._peers.session_of("s4").peer.address == "elsewhere"

    steps.pass_time(2)

    assert steps.leader._peers.session_of("s4").peer.address == "s4"
    assert steps.leader._peers.session_of("s4").alive
    error = steps.error_of(future)
    assert isinstance(error, EnqueueTimeoutError)
    assert "Nothing was changed" in str(error)


def test_a_change_that_is_asked_for_during_a_transfer_is_refused_at_once():
    steps = Steps()
    steps.transfer("s2")

    future = steps.change(Change.ADD_NONVOTER, "s9")

    assert isinstance(steps.error_of(future), LeadershipTransferInProgressError)
    assert "s9" not in steps.members


@pytest.mark.parametrize("ending", ["the target cannot be told", "it takes too long"])
def test_a_change_that_had_waited_before_a_transfer_is_made_when_that_has_failed(ending):
    steps = Steps()
    steps.change(Change.ADD_NONVOTER, "s8")  # not committed yet
    steps.change(Change.ADD_NONVOTER, "s9")  # waits for it
    transfer = steps.transfer("s2")
    steps.commit()
    assert "s9" not in steps.members

    if ending == "it takes too long":
        steps.pass_time(A_LONG_TIME)
    else:
        steps.serve(TransferAnswered(transfer, TransportError("nobody serves there")))

    assert "s9" in steps.members
    assert isinstance(steps.error_of(transfer), TransferFailedError)


def test_a_change_that_waits_behind_a_restore_is_made_when_that_is_given_up():
    steps = Steps()
    restore = RaftFuture(steps.node.runtime)
    backup = SnapshotMeta("outside", 1, 1, Configuration(), 0, 0)
    steps.leader._restore.ask(RestoreAsked(lambda place: None, backup, restore, None))
    steps.change(Change.ADD_NONVOTER, "s9")
    assert "s9" not in steps.members

    steps.serve(RestoreEnded(restore))

    assert "s9" in steps.members


def test_a_removed_server_has_an_election_timeout_to_hear_that_its_removal_is_committed():
    steps = Steps()
    removed = steps.leader._peers.session_of("s3")
    steps.change(Change.REMOVE_SERVER, "s3")
    steps.commit()

    steps.pass_time(steps.node.config.election_timeout * 0.9)
    assert removed.alive

    steps.pass_time(steps.node.config.election_timeout * 0.1)
    assert not removed.alive


def test_a_server_that_has_caught_up_during_a_transfer_becomes_a_voter_when_that_has_failed():
    steps = Steps()
    steps.change(Change.ADD_VOTER, "s4")
    transfer = steps.transfer("s2")  # which was told to stand: it has the whole log
    end = steps.node.state.log.last

    steps.hold("s4")
    assert steps.node.state.log.last == end

    steps.pass_time(steps.node.config.election_timeout)
    assert "s4" in steps.members
    assert isinstance(steps.error_of(transfer), TransferFailedError)


def test_changes_that_waited_behind_one_that_is_given_up_are_made_one_after_the_other():
    steps = Steps(voters("s1"))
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
def test_leadership_goes_to_a_voter_that_was_heard_lately_rather_than_to_one_that_is_silent(silent):
    steps = Steps()
    steps.node.runtime.at += A_LONG_TIME
    steps.hold(({"s2", "s3"} - {silent}).pop())

    steps.transfer()

    assert {steps.leader._transfers._target.id, silent} == {"s2", "s3"}


def test_a_transfer_to_an_address_goes_to_the_voter_there_whoever_else_is_more_up_to_date():
    steps = Steps(Configuration.of_voters({"s1": "here:1", "s2": "there:1", "s3": "there:2"}))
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
def test_a_transfer_to_an_address_without_another_voter_is_refused(address, kind, why):
    steps = Steps(Configuration((*S1_TO_S3.servers, Server("s4", "s4", Suffrage.NONVOTER))))

    error = steps.error_of(steps.transfer(address=address))

    assert isinstance(error, kind)
    assert why in str(error)
