"""Tests for the follower: catch-up, TimeoutNow, configurations, snapshots and bootstrap."""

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
from pyraft.core.roles.base import handle_rpc, handle_timeout_now
from pyraft.core.roles.follower import Follower, write_bootstrap_entry
from pyraft.core.roles.install_snapshot import SnapshotStep
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.election import CatchUpTarget, HardState
from pyraft.core.state.events import StopRequested
from pyraft.core.state.node_state import NodeState, load_hard_state
from pyraft.log import Log, LogType
from pyraft.messages import InstallSnapshotRequest, RpcHeader, TimeoutNowRequest
from pyraft.raft import bootstrap_cluster, has_existing_state
from pyraft.runtime.limits import Limits
from pyraft.runtime.threads import Runtime
from pyraft.snapshots import DiscardSnapshotStore
from pyraft.snapshots.base import SnapshotMeta
from pyraft.transport.base import IncomingRpc
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.logs import entries, indexes
from tests.support.nodes import (
    S1_TO_S3,
    FailingStore,
    append_request,
    scripted_cluster,
    server,
    vote_request,
    voters,
)


def newborn(target, term=3):
    node = server(term=term)
    node.state.save_hard_state(HardState(term, "s1", CatchUpTarget(term, target)))
    return node


def test_wiped_server_may_vote_after_committing_catch_up_target():
    node = newborn(target=3)

    on_append_entries(node, append_request(3, logs=entries("113"), commit=2))
    assert node.state.hard_state.catch_up is not None

    on_append_entries(node, append_request(3, prev=(3, 3), commit=3))
    assert node.state.hard_state == HardState(3, "s1")
    assert load_hard_state(node.state._stable).catch_up is None


def test_wiped_server_is_caught_up_after_commit_in_later_term():
    node = newborn(target=1000)

    on_append_entries(node, append_request(4, logs=entries("14"), commit=2))

    assert node.state.hard_state.catch_up is None


def timeout_now(node, leader="s2"):
    answers = []
    transition = handle_timeout_now(
        node, IncomingRpc(TimeoutNowRequest(RpcHeader(leader, leader)), answers.append)
    )
    assert len(answers) == 1
    return transition


def test_granting_vote_resets_election_timer_with_new_random_timeout():
    node, waits = server("1", term=1, pre_vote=False), []
    drawn = [0.75, 0.25]
    node.rng = SimpleNamespace(random=lambda: drawn.pop(0))
    events = [IncomingRpc(vote_request(2, last=(1, 1)), lambda answer: None), StopRequested()]

    def take(deadline):
        waits.append((deadline - node.runtime.now()) / node.config.heartbeat_timeout)
        return events.pop(0)

    node.next_event = take
    Follower(node).run()

    assert waits == pytest.approx([1.75, 1.25])


def test_follower_campaigns_on_timeout_now():
    node = server("1", term=1)
    on_append_entries(node, append_request(1))

    assert timeout_now(node) is not None


def test_server_that_is_catching_up_ignores_timeout_now():
    node = newborn(target=1000)
    on_append_entries(node, append_request(3))

    assert timeout_now(node) is None


def test_nonvoter_ignores_timeout_now():
    members = Configuration([Server("s1", "s1", Suffrage.NONVOTER), Server("s2", "s2")])
    node = server("1", term=1, configuration=members)
    on_append_entries(node, append_request(1))

    assert timeout_now(node) is None


# -- configurations --


def configuration_entry(index, term, *names):
    return Log(index, term, LogType.CONFIGURATION, encode_configuration(voters(*names)))


def test_configuration_takes_effect_when_appended():
    node = server("1", term=1)

    on_append_entries(node, append_request(1, prev=(1, 1), logs=[configuration_entry(2, 1, "s1", "s2")]))

    assert node.state.configuration == voters("s1", "s2")
    assert node.state.configurations.committed == S1_TO_S3


def test_truncated_configuration_is_rolled_back():
    node = server("1", term=1)
    on_append_entries(node, append_request(1, prev=(1, 1), logs=[configuration_entry(2, 1, "s1", "s2")]))

    on_append_entries(node, append_request(2, prev=(1, 1), logs=entries("2", first=2)))

    assert node.state.configuration == S1_TO_S3


def test_only_the_truncated_one_of_two_configurations_is_rolled_back():
    node = server("1", term=1)
    changes = [configuration_entry(2, 1, "s1", "s2"), configuration_entry(3, 1, "s1", "s2", "s4")]
    on_append_entries(node, append_request(1, prev=(1, 1), logs=changes))

    on_append_entries(node, append_request(2, prev=(2, 1), logs=entries("2", first=3)))

    assert node.state.configuration == voters("s1", "s2")


def test_replacement_configuration_takes_effect():
    node = server("1", term=1)
    on_append_entries(node, append_request(1, prev=(1, 1), logs=[configuration_entry(2, 1, "s1", "s2")]))

    on_append_entries(node, append_request(2, prev=(1, 1), logs=[configuration_entry(2, 2, "s1", "s3")]))

    assert node.state.configuration == voters("s1", "s3")
    assert node.state.configurations.committed == S1_TO_S3


# -- installing snapshots --


def test_snapshot_install_waiter_is_released_when_disk_fails():
    node = server("11", term=2)
    request = InstallSnapshotRequest(RpcHeader("s2", "s2"), 2, 10, 2, S1_TO_S3, 1, 5)
    step = SnapshotStep(node, request, SnapshotMeta("s", 10, 2, S1_TO_S3, 1, 5))

    def full(*args):
        raise OSError(28, "No space left on device")

    node.state.log._store.delete_range = full

    with pytest.raises(StorageError):
        handle_rpc(node, step)

    assert step._decided.wait(0)
    assert isinstance(step.wait(), TransportError)


# -- on a running server --


def test_committed_entries_reach_fsm_in_order():
    with scripted_cluster() as s:
        s.s2.sends(append_request(2, prev=(1, 1), logs=entries("222", first=2), commit=3))
        eventually(lambda: s.raft.applied_index == 3)
        assert indexes(s.fsm.applied) == [2, 3]

        s.s2.sends(append_request(2, prev=(4, 2), commit=4))
        eventually(lambda: indexes(s.fsm.applied) == [2, 3, 4])


def test_evicted_entries_reach_fsm(monkeypatch):
    monkeypatch.setattr(Runtime, "limits", Limits(recent_entries=1))
    with scripted_cluster() as s:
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
    ids=["existing state", "not a voter", "no voters"],
)
def test_invalid_live_bootstrap_is_rejected(configuration, error):
    with scripted_cluster() as s:
        assert isinstance(s.raft.bootstrap_cluster(configuration).exception(WAIT_TIMEOUT), error)


class DyingStore(FailingStore):
    """A store that fails permanently after its first durable write."""

    def _note(self, what):
        super()._note(what)
        self.error = OSError("the power is gone")


@pytest.mark.parametrize("is_live", [True, False], ids=["on a running server", "on its stores"])
def test_server_can_start_and_bootstrap_after_crash_during_bootstrap(is_live):
    store = DyingStore()
    node = server(store=store, configuration=Configuration())

    with pytest.raises((StorageError, OSError)):
        if is_live:
            write_bootstrap_entry(node, S1_TO_S3)
        else:
            bootstrap_cluster(node.config, store, store, DiscardSnapshotStore(), node.transport, S1_TO_S3)

    NodeState("s1", store, store).check_hard_state()
    assert not has_existing_state(store, store, DiscardSnapshotStore())


def test_follower_responds_before_passing_entries_to_fsm():
    node, steps = server(term=1), []
    committed = node.fsm.committed

    def give(logs, futures=None):
        steps.append(indexes(logs))
        committed(logs, futures)

    node.fsm.committed = give
    handle_rpc(node, IncomingRpc(append_request(1, logs=entries("111"), commit=2), steps.append))

    assert [type(steps[0]).__name__, *steps[1:]] == ["AppendEntriesResponse", [1, 2]]
