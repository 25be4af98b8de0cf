"""A program gives a server a state machine that another server has, or had: its commands would count twice."""

from __future__ import annotations

import re

import pytest

from pyraft import FSM, Raft, Sessions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import ALONE, PATIENCE, config


class Counter(FSM):
    def __init__(self):
        self.value = 0

    def apply(self, log):
        self.value += int(log.data)
        return self.value

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())


class Nothing(FSM):
    def apply(self, log):
        return log.data

    def snapshot(self):
        return b"-"

    def restore(self, source):
        pass


@pytest.fixture
def start(tmp_path):
    """Open a server that is a cluster by itself."""

    def start(fsm, id="n1"):
        transport = InmemTransport(InmemNetwork(), f"{id}:1")
        members = {id: f"{id}:1"}
        return Raft.open(
            tmp_path / id, id=id, fsm=fsm, transport=transport, bootstrap=members, config=config(ALONE)
        )

    return start


def add_five(raft):
    raft.wait_for_leader(PATIENCE)
    return raft.apply(b"5").result(PATIENCE)


@pytest.fixture
def warned(caplog):
    """What was said about state machines since the last look."""

    def warned():
        said = [
            record.getMessage() for record in caplog.records if "the state machine" in record.getMessage()
        ]
        caplog.clear()
        return said

    return warned


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
def test_a_server_that_is_opened_again_wants_a_new_state_machine(start, warned, wrap):
    old = Counter()
    with start(wrap(old)) as raft:
        assert add_five(raft) == 5
    assert warned() == []
    with start(wrap(old)):
        (said,) = warned()
        assert re.search(
            r"Counter at 0x.* will receive its commands again\. Create a new instance .*fsm=Counter\(", said
        )
    with start(wrap(Counter())) as raft:
        assert add_five(raft) == 10
    assert warned() == []


def test_a_program_may_set_its_state_machine_back_by_itself(start):
    fsm = Counter()
    with start(fsm) as raft:
        add_five(raft)
    fsm.value = 0
    with start(fsm) as raft:
        assert add_five(raft) == 10


def test_an_old_state_machine_will_do_where_a_snapshot_replaces_its_state(start, warned):
    old = Counter()
    with start(old) as raft:
        add_five(raft)
        raft.snapshot().result(PATIENCE)
        add_five(raft)
    with start(old) as raft:
        assert add_five(raft) == 15
    assert warned() == []


def test_a_start_before_any_command_may_be_repeated_with_the_same_one(start, warned):
    fsm = Counter()
    start(fsm).shutdown().result(PATIENCE)
    with start(fsm) as raft:
        raft.wait_for_leader(PATIENCE)
        raft.barrier().result(PATIENCE)
    with start(fsm) as raft:
        assert add_five(raft) == 5
    assert warned() == []


def test_two_servers_want_two_state_machines(start, warned):
    fsm = Counter()
    with start(fsm) as raft:
        assert add_five(raft) == 5
        assert warned() == []
        with start(fsm, "n2"):
            (said,) = warned()
            assert "is also in use by server 'n1'" in said
            assert "Create a separate instance for each server" in said


def test_a_state_machine_without_a_state_may_serve_several(start, warned):
    fsm = Nothing()
    with start(fsm) as one, start(fsm, "n2") as other:
        assert add_five(one) == add_five(other) == b"5"
    with start(fsm) as again:
        assert add_five(again) == b"5"
    assert warned() == []
