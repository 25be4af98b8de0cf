"""§5.5: Raft RPCs are idempotent, so the sender retries them until it gets a response."""

import pytest

from pyraft.core.rpc_handlers import on_append_entries, on_request_vote
from pyraft.messages import AppendEntriesRequest
from tests.support.clusters import eventually
from tests.support.logs import entries, indexes, terms
from tests.support.nodes import (
    FailingStore,
    append_request,
    restarted,
    scripted_cluster,
    server,
    vote_request,
)


@pytest.mark.parametrize("times", [2, 5])
def test_append_entries_is_idempotent(times):
    node = server("11", term=2)
    request = append_request(2, prev=(2, 1), logs=entries("22", first=3), commit=3)

    responses = [on_append_entries(node, request) for _ in range(times)]

    assert len(set(responses)) == 1
    assert terms(node.state.log) == "1122"
    assert node.state.commit_index == 3


def test_request_vote_is_idempotent():
    node = server("11", term=2)

    responses = [on_request_vote(node, vote_request(3, last=(2, 1))) for _ in range(3)]

    assert len(set(responses)) == 1
    assert responses[0].granted


def test_retry_succeeds_after_crash_between_write_and_response():
    store = FailingStore()
    node = server(store=store)
    request = append_request(1, logs=entries("111"), commit=2)
    on_append_entries(node, request)  # the crash loses the response

    again = restarted(node, store)
    response = on_append_entries(again, request)

    assert response.success
    assert terms(again.state.log) == "111"
    assert again.state.commit_index == 2


def test_reordered_requests_keep_the_longer_log():
    node = server("1", term=2)
    first = append_request(2, prev=(1, 1), logs=entries("2", first=2))
    second = append_request(2, prev=(1, 1), logs=entries("222", first=2))

    on_append_entries(node, second)
    on_append_entries(node, first)

    assert terms(node.state.log) == "1222"


def test_commit_index_is_volatile():
    store = FailingStore()
    node = server(store=store)
    on_append_entries(node, append_request(1, logs=entries("111"), commit=3))

    again = restarted(node, store)

    assert again.state.commit_index == 0
    assert terms(again.state.log) == "111"


def test_leader_retries_until_follower_responds():
    with scripted_cluster(election_timeout=5.0, heartbeat_timeout=5.0, leader_lease_timeout=5.0) as s:
        s.network.drop(src="s1", dst="s3", when=lambda m: isinstance(m, AppendEntriesRequest) and m.entries)
        s.s3.is_strict = True
        s.become_leader()
        s.raft.apply(b"a").result(30)
        assert s.s3.matched == 0

        s.network.heal()

        eventually(lambda: s.s3.matched == s.raft.last_index, "s3 has caught up")
        assert indexes(s.s3.received_entries())[-1] == s.raft.last_index


def test_crashed_minority_does_not_block_progress():
    with scripted_cluster() as s:
        s.s3.transport.close()
        s.become_leader()

        assert s.raft.apply(b"a").result(30) == b"A"
