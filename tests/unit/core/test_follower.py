"""What a follower does besides answering: growing up, catching up, standing back."""

from types import SimpleNamespace

import pytest

from pyraft import (
    CantBootstrapError,
    ConfigError,
    Configuration,
    NotVoterError,
    StorageError,
    TransportError,
)
from pyraft.configuration import Server, Suffrage, encode_configuration
from pyraft.core.install_snapshot import SnapshotStep
from pyraft.core.roles.base import accept_timeout_now, answer
from pyraft.core.roles.follower import Follower, begin_cluster
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.election import Ballot, Newborn
from pyraft.core.state.events import StopRequested
from pyraft.core.state.node_state import NodeState, load_ballot
from pyraft.log import Log, LogType
from pyraft.messages import InstallSnapshotRequest, RpcHeader, TimeoutNowRequest
from pyraft.raft import bootstrap_cluster, has_existing_state
from pyraft.runtime.limits import Limits
from pyraft.runtime.threads import Runtime
from pyraft.snapshots import DiscardSnapshotStore
from pyraft.snapshots.base import SnapshotMeta
from pyraft.transport.base import IncomingRpc
from tests.support.compiled_core import replaces_a_part
from tests.support.logs import entries, indexes
from tests.support.nodes import (
    PATIENCE,
    S1_TO_S3,
    FailingStore,
    append_request,
    eventually,
    server,
    stage,
    vote_request,
    voters,
)


def newborn(target, term=3):
    node = server(term=term)
    node.state.save_ballot(Ballot(term, "s1", Newborn(term, target)))
    return node


def test_a_newborn_votes_again_once_it_holds_what_it_may_have_held_before():
    node = newborn(target=3)

    on_append_entries(node, append_request(3, logs=entries("113"), commit=2))
    assert node.state.ballot.newborn is not None

    on_append_entries(node, append_request(3, prev=(3, 3), commit=3))
    assert node.state.ballot == Ballot(3, "s1")
    assert load_ballot(node.state._stable).newborn is None


def test_a_newborn_has_grown_up_when_an_entry_of_a_later_term_is_committed():
    node = newborn(target=1000)

    on_append_entries(node, append_request(4, logs=entries("14"), commit=2))

    assert node.state.ballot.newborn is None


def timeout_now(node, leader="s2"):
    answers = []
    stands = accept_timeout_now(
        node, IncomingRpc(TimeoutNowRequest(RpcHeader(leader, leader)), answers.append)
    )
    assert len(answers) == 1
    return stands


def test_who_gives_its_vote_waits_for_as_long_as_it_draws_then():
    node, waits = server("1", term=1, pre_vote=False), []
    drawn = [0.75, 0.25]
    node.rng = SimpleNamespace(random=lambda: drawn.pop(0))
    events = [IncomingRpc(vote_request(2, last=(1, 1)), lambda answer: None), StopRequested()]

    def take(deadline):
        waits.append((deadline - node.runtime.now()) / node.config.heartbeat_timeout)
        return events.pop(0)

    node.take = take
    Follower(node).run()

    assert waits == pytest.approx([1.75, 1.25])


def test_a_follower_stands_when_its_leader_says_so():
    node = server("1", term=1)
    on_append_entries(node, append_request(1))

    assert timeout_now(node) is not None


def test_a_newborn_does_not_stand_even_when_its_leader_says_so():
    node = newborn(target=1000)
    on_append_entries(node, append_request(3))

    assert timeout_now(node) is None


def test_a_member_that_does_not_vote_does_not_stand_even_when_its_leader_says_so():
    members = Configuration([Server("s1", "s1", Suffrage.NONVOTER), Server("s2", "s2")])
    node = server("1", term=1, configuration=members)
    on_append_entries(node, append_request(1))

    assert timeout_now(node) is None


# -- configurations --


def configuration_entry(index, term, *names):
    return Log(index, term, LogType.CONFIGURATION, encode_configuration(voters(*names)))


def test_a_configuration_is_in_force_on_a_follower_as_soon_as_it_is_appended():
    node = server("1", term=1)

    on_append_entries(node, append_request(1, prev=(1, 1), logs=[configuration_entry(2, 1, "s1", "s2")]))

    assert node.state.configuration == voters("s1", "s2")
    assert node.state.configurations.committed == S1_TO_S3


def test_a_configuration_that_was_replaced_is_not_in_force_any_more():
    node = server("1", term=1)
    on_append_entries(node, append_request(1, prev=(1, 1), logs=[configuration_entry(2, 1, "s1", "s2")]))

    on_append_entries(node, append_request(2, prev=(1, 1), logs=entries("2", first=2)))

    assert node.state.configuration == S1_TO_S3


def test_a_configuration_that_replaces_another_is_the_one_in_force():
    node = server("1", term=1)
    on_append_entries(node, append_request(1, prev=(1, 1), logs=[configuration_entry(2, 1, "s1", "s2")]))

    on_append_entries(node, append_request(2, prev=(1, 1), logs=[configuration_entry(2, 2, "s1", "s3")]))

    assert node.state.configuration == voters("s1", "s3")
    assert node.state.configurations.committed == S1_TO_S3


# -- snapshots of a leader --


def test_who_waits_for_a_snapshot_to_be_installed_is_answered_even_if_the_disk_fails():
    node = server("11", term=2)
    request = InstallSnapshotRequest(RpcHeader("s2", "s2"), 2, 10, 2, S1_TO_S3, 1, 5)
    step = SnapshotStep(node, request, SnapshotMeta("s", 10, 2, S1_TO_S3, 1, 5))

    def full(*args):
        raise OSError(28, "No space left on device")

    node.state.log._store.delete_range = full

    with pytest.raises(StorageError):
        answer(node, step)

    assert step._over.wait(0)
    assert isinstance(step.wait(), TransportError)


# -- on a running server --


def test_what_a_leader_says_is_committed_reaches_the_fsm_in_order():
    with stage() as s:
        s.s2.sends(append_request(2, prev=(1, 1), logs=entries("222", first=2), commit=3))
        eventually(lambda: s.raft.applied_index == 3)
        assert indexes(s.fsm.applied) == [2, 3]

        s.s2.sends(append_request(2, prev=(4, 2), commit=4))
        eventually(lambda: indexes(s.fsm.applied) == [2, 3, 4])


def test_entries_that_are_not_in_memory_any_more_reach_the_fsm_too(monkeypatch):
    monkeypatch.setattr(Runtime, "limits", Limits(recent_entries=1))
    with stage() as s:
        for index in range(2, 8):
            s.s2.sends(
                append_request(2, prev=(index - 1, 2 if index > 2 else 1), logs=entries("2", first=index))
            )

        s.s2.sends(append_request(2, prev=(7, 2), commit=7))

        eventually(lambda: indexes(s.fsm.applied) == [2, 3, 4, 5, 6, 7])


@pytest.mark.parametrize(
    ("configuration", "error"),
    [
        (voters("s1"), CantBootstrapError),
        (voters("s2"), NotVoterError),
        (Configuration(), ConfigError),
    ],
    ids=["it has state already", "it would not vote", "nobody would"],
)
def test_a_live_bootstrap_is_refused(configuration, error):
    with stage() as s:
        assert isinstance(s.raft.bootstrap_cluster(configuration).exception(PATIENCE), error)


class DyingStore(FailingStore):
    """The server dies as soon as one write is durable."""

    def _note(self, what):
        super()._note(what)
        self.error = OSError("the power is gone")


@pytest.mark.parametrize("is_live", [True, False], ids=["on a running server", "on its stores"])
def test_a_crash_in_the_middle_of_a_bootstrap_leaves_a_server_that_starts_and_can_be_bootstrapped(is_live):
    store = DyingStore()
    node = server(store=store, configuration=Configuration())

    with pytest.raises((StorageError, OSError)):
        if is_live:
            begin_cluster(node, S1_TO_S3)
        else:
            bootstrap_cluster(node.config, store, store, DiscardSnapshotStore(), node.transport, S1_TO_S3)

    NodeState("s1", store, store).check_ballot()
    assert not has_existing_state(store, store, DiscardSnapshotStore())


@replaces_a_part
def test_the_leader_has_its_answer_before_the_state_machine_is_given_anything_to_do():
    node, steps = server(term=1), []
    committed = node.fsm.committed

    def give(logs, futures=None):
        steps.append(indexes(logs))
        committed(logs, futures)

    node.fsm.committed = give
    answer(node, IncomingRpc(append_request(1, logs=entries("111"), commit=2), steps.append))

    assert [type(steps[0]).__name__, *steps[1:]] == ["AppendEntriesResponse", [1, 2]]
