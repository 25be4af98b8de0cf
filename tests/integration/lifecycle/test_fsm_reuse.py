"""A start refuses a state machine that another server uses or used, which would apply commands twice."""

import pytest

from pyraft import FSM, ConfigError, Raft, Sessions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config
from tests.support.state_machines import Counter

pytestmark = pytest.mark.quick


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


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
def test_reopening_server_with_used_fsm_is_refused(start, wrap):
    old = Counter()
    with start(wrap(old)) as raft:
        assert add_five(raft) == 5
    with pytest.raises(ConfigError, match=r"Counter at 0x.* commands again\. Create a new .*fsm=Counter\("):
        start(wrap(old))
    with start(wrap(Counter())) as raft:
        assert add_five(raft) == 10


def test_used_fsm_is_accepted_if_snapshot_replaces_its_state(start):
    old = Counter()
    with start(old) as raft:
        add_five(raft)
        raft.snapshot().result(WAIT_TIMEOUT)
        add_five(raft)
    with start(old) as raft:
        assert add_five(raft) == 15


def test_fsm_that_applied_no_commands_can_be_reused(start):
    fsm = Counter()
    start(fsm).shutdown().result(WAIT_TIMEOUT)
    with start(fsm) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
    with start(fsm) as raft:
        assert add_five(raft) == 5


def test_shared_fsm_is_refused_before_a_snapshot_overwrites_it(start):
    with start(Counter(), "n2") as raft:
        add_five(raft)
        raft.snapshot().result(WAIT_TIMEOUT)
    with start(fsm := Counter()) as raft:
        with pytest.raises(ConfigError, match="is also in use by server 'n1'"):
            start(fsm, "n2")
        assert add_five(raft) == 5


def test_stateless_fsm_can_be_reused(start):
    fsm = Stateless()
    for _ in range(2):
        with start(fsm) as raft:
            assert add_five(raft) == b"5"
