"""Tests for detecting a diverged copy of the cluster without mistaking a stale leader for one."""

from dataclasses import replace

import pytest

from pyraft.core.rpc_handlers import on_request_pre_vote, on_request_vote
from pyraft.core.rules.election import LogPosition
from pyraft.core.rules.log_checksum import LogChecksums, PrefixChecksum, encode_checksums
from pyraft.log import Log, LogType
from pyraft.transport.base import IncomingRpc
from tests.support.logs import entries, node_log, terms
from tests.support.nodes import append_request, pre_vote_request, server, vote_request


def follower(drawn, committed, snapshot=None, **options):
    node = server(drawn, **options)
    node.state.commit_index = committed
    if snapshot is not None:
        node.state.log.snapshot = snapshot
    return node


@pytest.mark.parametrize("snapshot", [None, LogPosition(3, 6)], ids=["no snapshot", "a snapshot over it"])
def test_leader_conflicting_with_committed_entry_is_rejected_as_foreign(snapshot):
    node = follower("112233", 6, snapshot, term=3)

    for request in (append_request(4, (4, 4)), append_request(4, (2, 1), entries("44", first=3))):
        answer, why = node.foreign_logs.check(request)
        assert answer.foreign and not answer.success
        assert why == "" or "diverged copy of this one" in why

    assert terms(node.state.log) == "112233"


def test_rejected_request_releases_inbox_capacity():
    node, answers = follower("112233", 6, term=3), []
    assert node.rpc_backlog.reserve(10)
    node.inbox.put(IncomingRpc(append_request(4, (4, 4)), answers.append, size_bytes=10))

    assert node.next_event(0) is None  # The inbox reads the machine's clock, which may be behind the test's.
    assert answers[0].foreign
    assert node.rpc_backlog.size == 0


def test_stale_leader_and_uncommitted_conflicts_are_not_foreign():
    node = follower("112233", 2, term=5)

    assert node.foreign_logs.check(append_request(5, (2, 1), entries("44", first=3))) is None
    node.state.commit_index = 6
    assert node.foreign_logs.check(append_request(4, (2, 1), entries("44", first=3))) is None


@pytest.mark.parametrize(("term", "is_right"), [(2, True), (3, False)])
def test_candidate_conflicting_with_committed_entry_gets_no_vote(term, is_right):
    node = follower("1122", 4, term=2)
    # Different checksum base, so only terms are compared.
    lineage = encode_checksums(LogChecksums(7, (PrefixChecksum(3, term, 0),)))

    for ask, request in (
        (on_request_pre_vote, pre_vote_request(8, last=(9, 4))),
        (on_request_vote, vote_request(8, last=(9, 4))),
    ):
        assert ask(node, replace(request, lineage=lineage)).granted is is_right
    assert node.state.hard_state.term == 8  # otherwise a former leader could never rejoin


def test_prefixes_keep_only_the_most_recent_term_starts():
    drawn = "1" * 50 + "2" * 21 + "3"
    assert [prefix.last_index for prefix in node_log(drawn).checksum.prefixes] == [
        1,
        2,
        4,
        8,
        16,
        32,
        51,
        64,
        72,
    ]

    log = node_log("1")
    for term in range(2, 60):
        log.replace_suffix([Log(term, term, LogType.COMMAND, b"")])
    marks = [prefix.last_index for prefix in log.checksum.prefixes]
    assert marks == [1, 2, 4, 8, 16, 32, *range(44, 60)]


@pytest.mark.parametrize("index", [4, 5, 7])  # Only powers of two have a stored checksum.
@pytest.mark.parametrize("differs", [False, True])
def test_entry_with_the_leaders_term_but_other_data_does_not_count_as_a_copy(index, differs):
    leader = node_log("1" * index)
    if differs:
        leader.replace_suffix([Log(index, 1, data=b"other")])
    probe = replace(append_request(1, (index, 1)), lineage=leader.checksum.encode_at(leader.last))

    assert (follower("1" * index, 0, term=1).foreign_logs.check(probe) is not None) == differs
