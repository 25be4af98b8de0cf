"""A follower with a waiting caller commits before it writes, but only what the request's checks have verified."""

from dataclasses import replace
from itertools import combinations_with_replacement

import pytest

from pyraft.core.roles.base import handle_rpc
from pyraft.errors import StorageError
from pyraft.transport.base import IncomingRpc
from tests.support.logs import entries, last_position
from tests.support.nodes import append_request, server
from tests.support.write_scripts import WriteScript, entries_from

LEADER = "11335"


def follower(log, term):
    """Return a follower with a waiting caller, and the list of the entries that it passes to its FSM."""
    node, passed = server(log, term=term), []
    node.awaits_commit = lambda: True
    node.fsm.committed = passed.extend
    node.fsm.committed_up_to = lambda last: passed.extend(
        map(node.state.log.stored, range(len(passed) + 1, last + 1))
    )
    return node, passed


def deliver(node, request):
    responses = []
    handle_rpc(node, IncomingRpc(request, responses.append))
    return responses[0]


@pytest.mark.parametrize("log", ["", "1", "111", "111111", "122", "1122", "113", "1134", "11333", "1144"])
@pytest.mark.parametrize("commit", [1, 3, 5])
def test_fsm_gets_only_the_leaders_committed_entries_and_each_once(log, commit):
    for prev, end in combinations_with_replacement(range(len(LEADER) + 1), 2):
        node, passed = follower(log, term=4)
        position = prev, last_position(LEADER[:prev]).term
        response = deliver(node, append_request(5, position, entries(LEADER)[prev:end], commit))

        expected = entries(LEADER)[: min(end, commit)] if response.success else []
        assert [(log.index, log.term) for log in passed] == [(log.index, log.term) for log in expected]


NEXT = append_request(2, (2, 2), entries("2", 3), commit=2)


@pytest.mark.parametrize(
    "rejected",
    [
        pytest.param(
            append_request(2, (2, 2), entries("2", 3), 2, "stranger"), id="another cluster's leader"
        ),
        pytest.param(replace(NEXT, term=1), id="earlier term"),
        pytest.param(replace(NEXT, prev_log_term=1), id="another previous entry"),
        pytest.param(replace(NEXT, entries=entries("2", 4)), id="gap in the entries"),
        pytest.param(replace(NEXT, header=replace(NEXT.header, protocol_version=9)), id="unknown protocol"),
    ],
)
def test_rejected_request_commits_nothing(rejected):
    node, passed = follower("", term=2)
    assert deliver(node, append_request(2, (0, 0), entries("12"))).success
    deliver(node, rejected)
    assert not passed and not node.state.commit_index

    assert deliver(node, NEXT).success and len(passed) == 2


def test_failed_write_passes_only_the_entries_that_were_already_durable():
    node, passed = follower("12", term=2)

    def fail(*_):
        raise StorageError("the sync failed")

    node.state.log.replace_suffix = fail
    with pytest.raises(StorageError):
        deliver(node, replace(NEXT, leader_commit_index=3))
    assert [log.index for log in passed] == [1, 2]


def test_result_does_not_wait_for_the_write_of_later_entries():
    with WriteScript() as (script, n1, n2, n3):
        script.intercept("hold request", entries_from(3), dst=n3)
        acknowledgment = script.intercept("hold response", entries_from(3), dst=n2, times=1)
        first = script.write(n2, b"a", forward=True)
        script.scheduler.hold("busy", lambda task: task.name == "pyraft-n1-repl-n2")
        script.write(n1, b"b", b"c")
        script.release(acknowledgment)
        script.slow_disk(n2, 5)
        assert not first.done()

        script.scheduler.unhold("busy")  # The commit index now arrives together with the next entries.
        assert first.result(1) == 1
