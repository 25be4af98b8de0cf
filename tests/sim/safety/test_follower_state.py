"""What a follower concludes from a request, apart from which entries to store."""

from dataclasses import replace

import pytest

from pyraft.core.roles.install_snapshot import on_install_snapshot
from pyraft.core.rpc_handlers import apply_committed, handle_request, on_commit_learned
from pyraft.core.rules.election import CatchUpTarget, HardState
from pyraft.core.rules.log_checksum import encode_single_prefix
from pyraft.errors import CorruptStoreError, TransportError
from pyraft.messages import InstallSnapshotRequest, RpcHeader
from pyraft.snapshots.base import SnapshotMeta
from tests.support.logs import entries, stored
from tests.support.nodes import S1_TO_S3, append_request, restarted, server, vote_request


def restored(index, term):
    node = server()
    node.state.install_snapshot(SnapshotMeta("id", index, term, S1_TO_S3, 0, 0))
    return node


def test_read_index_commits_only_what_its_own_leader_has_verified():
    node = server("112")
    handle_request(node, append_request(2, (3, 2)))
    on_commit_learned(node, 1, 2)
    assert node.state.commit_index == 0
    on_commit_learned(node, 2, 3)
    assert node.state.commit_index == 3


def test_late_read_index_of_a_compacted_entry_is_ignored():
    node = restored(3, 2)
    handle_request(node, append_request(2, (3, 2)))
    on_commit_learned(node, 2, 2)
    assert node.state.commit_index == 3


def test_read_index_ends_the_catch_up_of_a_wiped_server():
    node = server("12")
    node.state.save_hard_state(HardState(2, None, CatchUpTarget(2, 2)))
    handle_request(node, append_request(2, (2, 2)))
    assert node.state.hard_state.catch_up is not None
    on_commit_learned(node, 2, 2)
    assert node.state.hard_state.catch_up is None


def test_server_that_has_rejected_a_diverged_leader_stops_once_the_conflict_is_committed():
    node = restored(3, 2)
    assert isinstance(handle_request(node, append_request(3, (3, 3), commit=2)), TransportError)
    with pytest.raises(CorruptStoreError):
        handle_request(node, append_request(3, (3, 3), commit=3))


def test_snapshot_without_checksums_is_followed_by_those_of_the_leader():
    node, lineage = restored(3, 2), encode_single_prefix(0, 3, 2, 12345)
    handle_request(node, replace(append_request(2, (3, 2)), lineage=lineage))
    assert node.state.log.checksum.encode_at(node.state.log.last) == lineage


def test_only_a_voter_that_sends_a_size_probe_is_ruled_out_as_a_successor():
    node = server("1")
    for term, sender in (0, "stranger"), (0, "s2"), (1, "s3"):
        handle_request(node, append_request(term, leader=sender))
    assert list(node.failed_to_serve) == ["s2"]


@pytest.mark.parametrize("log", ["1", "11"])
def test_only_a_conflict_is_logged_as_an_overwrite(log, caplog):
    handle_request(server(log), append_request(2, (1, 1), entries("2", 2)))
    assert ("overwriting" in caplog.text) == (log == "11")


def test_state_machine_that_is_ahead_of_the_commit_index_gets_the_next_entry():
    node = server("111")
    node.fsm.applied.index = 3
    handle_request(node, append_request(1, (3, 1), entries("1", 4), commit=4))
    apply_committed(node, 0)
    assert node.fsm._inbox.take(0).target == 4


def offer_snapshot(node, term, last):
    """Return the decision before the first byte of a snapshot, which is None if the transfer may start."""
    request = InstallSnapshotRequest(RpcHeader("s2", "s2"), term, *last, S1_TO_S3, 0, 1)
    return on_install_snapshot(node, request, None)


@pytest.mark.parametrize("commit", [1, 3], ids=["needed", "needless"])
def test_snapshot_of_a_later_term_durably_ends_the_acknowledgments_to_the_earlier_leader(commit):
    store = stored("111")
    node = server(term=5, store=store)
    node.state.advance_commit(commit)
    offer_snapshot(node, 6, (2, 1))
    for each in node, restarted(node, store):
        assert not handle_request(each, append_request(5, leader="s3")).success


@pytest.mark.parametrize("last", [(2, 0), (2, 6), (0, 1)])
def test_snapshot_at_an_impossible_position_may_not_replace_the_log(last):
    assert isinstance(offer_snapshot(server("111"), 5, last), TransportError)
    assert offer_snapshot(server("111"), 5, (1, 5)) is None


def test_lagging_voter_keeps_its_vote_when_it_is_offered_a_snapshot():
    node = server("11")
    offer_snapshot(node, 5, (4, 1))
    assert handle_request(node, vote_request(6, (4, 1), "s3", transfer=True)).granted
