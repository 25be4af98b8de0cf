"""Every request that a leader can build from a short log, against every short log of a follower."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations_with_replacement
from os.path import commonprefix

import pytest

from pyraft.core.rpc_handlers import handle_request
from pyraft.core.rules.election import MAX_TERM, CatchUpTarget, HardState, may_have_participated
from pyraft.core.rules.replication import next_index_after_hint
from pyraft.errors import TransportError
from pyraft.messages import OLDEST_ACCEPTED_PROTOCOL_VERSION, RpcHeader
from pyraft.snapshots.base import SnapshotMeta
from tests.support.logs import entries, last_position
from tests.support.nodes import S1_TO_S3, append_request, pre_vote_request, server, vote_request

LEADER = "11335"
LOGS = ["", "1", "11", "111", "111111", "122", "1122", "113", "1134", "11333", "1144", "11335"]


def follower(log, compacted):
    node = server(log, term=4)
    if compacted:
        node.state.install_snapshot(SnapshotMeta("id", compacted, int(log[compacted - 1]), S1_TO_S3, 0, 0))
        node.state.log.drop_prefix(compacted, compacted)
    return node


def request(prev, end, commit=0):
    return append_request(5, (prev, last_position(LEADER[:prev]).term), entries(LEADER)[prev:end], commit)


@pytest.mark.parametrize("log", LOGS)
def test_follower_acknowledges_and_commits_only_the_leaders_entries_and_drops_none_of_them(log):
    shared = len(commonprefix([log, LEADER]))
    for compacted in {0, shared // 2, shared}:
        for prev, end in combinations_with_replacement(range(len(LEADER) + 1), 2):
            node = follower(log, compacted)
            response = handle_request(node, request(prev, end, commit=4))

            acknowledged = end if response.success else 0
            for entry in entries(LEADER)[compacted : max(shared, acknowledged)]:
                assert node.state.log.stored(entry.index).data == entry.data
            assert node.state.commit_index == max(compacted, min(acknowledged, 4))
            assert response.success == (prev <= shared and end >= compacted)


@pytest.mark.parametrize(
    ("log", "compacted", "prev", "hint"),
    [
        ("1144", 0, 4, (2, 1)),
        ("111111", 0, 4, (3, 1)),
        ("122", 0, 5, (3, 2)),
        ("1", 0, 3, (1, 1)),
        ("11333", 4, 2, (4, 3)),
    ],
)
def test_rejection_names_the_last_entry_that_may_match(log, compacted, prev, hint):
    response = handle_request(follower(log, compacted), request(prev, prev))
    assert (response.hint_index, response.hint_term) == hint


def test_leader_backs_up_even_after_a_useless_hint_but_not_past_the_start():
    assert [next_index_after_hint(index, 9) for index in (1, 5)] == [1, 4]


def test_heartbeat_after_a_change_of_leader_reports_the_commit_index_and_verifies_nothing():
    node = follower("1122", 2)
    assert handle_request(node, append_request(5)).hint_index == 3
    assert node.state.commit_index == 2


def test_corrupt_term_is_not_adopted():
    node = follower("1", 0)
    assert isinstance(handle_request(node, vote_request(MAX_TERM + 1, (1, 1))), TransportError)
    assert handle_request(node, vote_request(MAX_TERM, (1, 1))).granted


@pytest.mark.parametrize("make", [vote_request, pre_vote_request])
@pytest.mark.parametrize("sender", [("", "s2"), ("s2", "moved")])
def test_candidate_is_known_by_its_id_or_else_by_its_address(make, sender):
    header = replace(RpcHeader(*sender), protocol_version=OLDEST_ACCEPTED_PROTOCOL_VERSION)
    assert handle_request(follower("1", 0), replace(make(5, (1, 1)), header=header)).granted


@pytest.mark.parametrize("sender", [("other", "s3"), ("s3", "moved")])
def test_member_with_another_id_or_address_may_replace_the_leader(sender):
    node = follower("1", 0)
    handle_request(node, append_request(5))
    assert handle_request(node, replace(append_request(6), header=RpcHeader(*sender))).success


def test_leader_that_was_added_by_missing_entries_is_followed():
    node = follower("1", 0)
    for _ in range(2):
        assert handle_request(node, append_request(5, leader="s4")).success


@pytest.mark.parametrize("state", [HardState(2), HardState(1, "s2"), HardState(1, None, CatchUpTarget(1, 1))])
def test_server_with_a_term_a_vote_or_a_target_does_not_count_as_new(state):
    assert may_have_participated(state)
