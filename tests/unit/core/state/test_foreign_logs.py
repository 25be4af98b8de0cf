"""A cluster was copied and both went on: what shows it, and what an old leader's requests do not show."""

from dataclasses import replace

import pytest

from pyraft.core.rpc_handlers import on_request_pre_vote, on_request_vote
from pyraft.core.rules.election import LogPosition
from pyraft.core.rules.log_checksum import Lineage, Mark, encode_lineage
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
def test_a_leader_that_has_another_term_where_we_have_committed_is_told_that_its_log_is_not_ours(snapshot):
    node = follower("112233", 6, snapshot, term=3)

    for request in (append_request(4, (4, 4)), append_request(4, (2, 1), entries("44", first=3))):
        answer, why = node.foreign_logs.answer(request)
        assert answer.foreign and not answer.success
        assert why == "" or "diverged copy of this one" in why

    assert terms(node.state.log) == "112233"


def test_refused_requests_make_room_for_others():
    node, answers = follower("112233", 6, term=3), []
    assert node.has_room_for_rpc(10, limit=10)
    node.inbox.put(IncomingRpc(append_request(4, (4, 4)), answers.append, size_bytes=10))

    assert node.take(node.runtime.now()) is None
    assert answers[0].foreign
    assert node.has_room_for_rpc(10, limit=10)


def test_requests_of_a_leader_that_is_deposed_and_entries_that_nobody_committed_show_nothing():
    node = follower("112233", 2, term=5)

    assert node.foreign_logs.answer(append_request(5, (2, 1), entries("44", first=3))) is None
    node.state.commit_index = 6
    assert node.foreign_logs.answer(append_request(4, (2, 1), entries("44", first=3))) is None


@pytest.mark.parametrize(("term", "is_right"), [(2, True), (3, False)])
def test_nobody_is_elected_without_what_is_committed_however_long_its_log_is(term, is_right):
    node = follower("1122", 4, term=2)
    lineage = encode_lineage(Lineage(7, (Mark(3, term, 0),)))  # counted from elsewhere: the terms speak

    for ask, request in (
        (on_request_pre_vote, pre_vote_request(8, last=(9, 4))),
        (on_request_vote, vote_request(8, last=(9, 4))),
    ):
        assert ask(node, replace(request, lineage=lineage)).granted is is_right
    assert node.state.ballot.term == 8  # or a deposed leader could never come back


def test_where_terms_begin_is_remembered_and_the_oldest_is_forgotten():
    drawn = "1" * 50 + "2" * 21 + "3"
    assert [mark.entry for mark in node_log(drawn).checksum.marks] == [1, 2, 4, 8, 16, 32, 51, 64, 72]

    log = node_log("1")
    for term in range(2, 60):
        log.replace_suffix([Log(term, term, LogType.COMMAND, b"")])
    marks = [mark.entry for mark in log.checksum.marks]
    assert marks == [1, 2, 4, 8, 16, 32, *range(44, 60)]
