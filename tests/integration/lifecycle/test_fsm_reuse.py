"""Tests for the warning about a state machine that another server uses or used, which would apply commands
twice.
"""

from __future__ import annotations

import re

import pytest

from pyraft import FSM, Raft, Sessions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config
from tests.support.state_machines import Counter


class Stateless(FSM):
    def apply(self, log):
        return log.data

    def snapshot(self):
        return b"-"

    def restore(self, source):
        pass


@pytest.fixture
def start(tmp_path):
    """A function that opens a single-server cluster."""

    def start(fsm, id="n1"):
        transport = InmemTransport(InmemNetwork(), f"{id}:1")
        members = {id: f"{id}:1"}
        return Raft.open(
            tmp_path / id,
            id=id,
            fsm=fsm,
            transport=transport,
            bootstrap=members,
            config=config(SINGLE_SERVER_TIMEOUT),
        )

    return start


def add_five(raft):
    raft.wait_for_leader(WAIT_TIMEOUT)
    return raft.apply(b"5").result(WAIT_TIMEOUT)


@pytest.fixture
def warned(caplog):
    """A function that returns the state machine warnings logged since its last call."""

    def warned():
        messages = [
            record.getMessage() for record in caplog.records if "the state machine" in record.getMessage()
        ]
        caplog.clear()
        return messages

    return warned


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
def test_reopening_server_with_used_fsm_logs_warning(start, warned, wrap):
    old = Counter()
    with start(wrap(old)) as raft:
        assert add_five(raft) == 5
    assert warned() == []
    with start(wrap(old)):
        (message,) = warned()
        assert re.search(
            r"Counter at 0x.* will receive its commands again\. Create a new instance .*fsm=Counter\(",
            message,
        )
    with start(wrap(Counter())) as raft:
        assert add_five(raft) == 10
    assert warned() == []


def test_application_may_reset_its_fsm_itself(start):
    fsm = Counter()
    with start(fsm) as raft:
        add_five(raft)
    fsm.value = 0
    with start(fsm) as raft:
        assert add_five(raft) == 10


def test_used_fsm_is_accepted_if_snapshot_replaces_its_state(start, warned):
    old = Counter()
    with start(old) as raft:
        add_five(raft)
        raft.snapshot().result(WAIT_TIMEOUT)
        add_five(raft)
    with start(old) as raft:
        assert add_five(raft) == 15
    assert warned() == []


def test_fsm_that_applied_no_commands_can_be_reused(start, warned):
    fsm = Counter()
    start(fsm).shutdown().result(WAIT_TIMEOUT)
    with start(fsm) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
    with start(fsm) as raft:
        assert add_five(raft) == 5
    assert warned() == []


def test_sharing_fsm_between_servers_logs_warning(start, warned):
    fsm = Counter()
    with start(fsm) as raft:
        assert add_five(raft) == 5
        assert warned() == []
        with start(fsm, "n2"):
            (message,) = warned()
            assert "is also in use by server 'n1'" in message
            assert "Create a separate instance for each server" in message


def test_stateless_fsm_can_be_shared(start, warned):
    fsm = Stateless()
    with start(fsm) as one, start(fsm, "n2") as other:
        assert add_five(one) == add_five(other) == b"5"
    with start(fsm) as again:
        assert add_five(again) == b"5"
    assert warned() == []
