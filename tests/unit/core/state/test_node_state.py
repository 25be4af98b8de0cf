"""Tests that NodeState persists state before updating memory and never regresses."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyraft.configuration import encode_configuration
from pyraft.core.rules.election import CatchUpTarget, HardState, LogPosition
from pyraft.core.state.checkpoint import load_checkpoint
from pyraft.core.state.node_state import (
    HARD_STATE_KEY,
    NodeState,
    encode_hard_state,
    is_empty,
    load_hard_state,
)
from pyraft.errors import CorruptStoreError, StorageError
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore, LogStore
from pyraft.snapshots import InmemSnapshotStore, SnapshotMeta
from tests.support.nodes import FailingStore, voters

numbers = st.integers(0, 2**64 - 1)
hard_states = st.builds(
    HardState,
    numbers,
    st.none() | st.text(st.characters(exclude_categories=["Cs"])),
    st.none()
    | st.builds(CatchUpTarget, numbers, numbers, st.none() | st.builds(LogPosition, numbers, numbers)),
    st.sampled_from([0.0, 1.5]),
    st.booleans(),
)


def with_record(record):
    store = InmemStore()
    store.set(HARD_STATE_KEY, record)
    return store


@given(hard_states)
def test_hard_state_round_trips(ballot):
    assert load_hard_state(with_record(encode_hard_state(ballot))) == ballot


def test_store_without_hard_state_starts_at_term_0():
    assert load_hard_state(InmemStore()) == HardState()


@given(st.binary(max_size=40) | st.binary(max_size=60).map(lambda rest: b"\x02" + rest))
def test_corrupt_record_is_decoded_or_raises_corrupt_store_error(record):
    try:
        load_hard_state(with_record(record))
    except CorruptStoreError:
        pass


@pytest.mark.parametrize("rest", [encode_hard_state(HardState(7, "s2"))[1:], b"", b"\xff" * 40], ids=len)
def test_record_with_future_version_is_rejected_regardless_of_content(rest):
    with pytest.raises(CorruptStoreError, match="version 9.* supports versions 1 to 8"):
        load_hard_state(with_record(b"\x09" + rest))


def test_unreadable_record_raises_storage_error():
    store = InmemStore()
    store.get = lambda key: 1 / 0

    with pytest.raises(StorageError, match="failed to read the term and vote"):
        load_hard_state(store)


# -- saving --


def test_hard_state_is_durable_before_it_takes_effect():
    store = FailingStore()
    state = NodeState("s1", store, store)
    seen = []
    really = store.set
    store.set = lambda key, value: (seen.append(state.hard_state), really(key, value))

    state.save_hard_state(HardState(2, "s2"))

    assert seen == [HardState()]
    assert state.hard_state == load_hard_state(store) == HardState(2, "s2")


def test_hard_state_is_unchanged_when_save_fails():
    store = FailingStore()
    state = NodeState("s1", store, store)
    store.error = OSError("disk")

    with pytest.raises(StorageError, match="failed to save term 2"):
        state.save_hard_state(HardState(2))

    assert state.hard_state == HardState()


def test_saving_unchanged_hard_state_writes_nothing():
    store = FailingStore()
    state = NodeState("s1", store, store)
    state.save_hard_state(HardState(2))
    store.writes.clear()

    state.save_hard_state(HardState(2))
    state.adopt_term(1)

    assert store.writes == []


def test_vote_keeps_known_leader_and_new_term_clears_it():
    store = InmemStore()
    state = NodeState("s1", store, store)
    state.adopt_term(2)
    state.leader = ("s2", "s2")

    state.save_hard_state(state.hard_state.with_vote("s2"))
    assert state.leader == ("s2", "s2")

    state.adopt_term(3)
    assert state.leader is None


# -- configurations found in the log --


def configuration_entry(index, *names):
    return Log(index, 1, LogType.CONFIGURATION, encode_configuration(voters(*names)))


class ScannedStore(InmemStore):
    configuration_indexes = LogStore.configuration_indexes


@pytest.mark.parametrize("make_store", [InmemStore, ScannedStore], ids=["indexed store", "scanned store"])
def test_restart_loads_latest_configuration_and_treats_previous_as_committed(make_store):
    store = make_store()
    store.store_logs([configuration_entry(1, "s1"), Log(2, 1), configuration_entry(3, "s1", "s2"), Log(4, 1)])

    state = NodeState("s1", store, store)

    assert state.configuration == voters("s1", "s2")
    assert (state.configurations.latest_index, state.configurations.committed_index) == (3, 1)
    assert state.configurations.committed == voters("s1")


def test_undecodable_configuration_entry_raises_corrupt_store_error():
    store = InmemStore()
    store.store_logs([Log(1, 1, LogType.CONFIGURATION, b"\xff garbage")])

    with pytest.raises(CorruptStoreError):
        NodeState("s1", store, store)


def test_committing_a_configuration_entry_commits_the_configuration():
    store = InmemStore()
    store.store_logs([configuration_entry(1, "s1"), configuration_entry(2, "s1", "s2")])
    state = NodeState("s1", store, store)

    state.advance_commit(2)

    assert state.configurations.committed == voters("s1", "s2")


def test_voter_status_follows_latest_configuration():
    store = InmemStore()
    state = NodeState("s1", store, store)
    assert not state.is_voter

    state.activate_configurations([Log(1, 1), configuration_entry(2, "s1")])

    assert state.is_voter


def checkpoint(index):
    return SnapshotMeta("", index, 1, voters("s1"), 1, 0)


@pytest.mark.parametrize("trace", [None, "entry", "snapshot", "catch-up target", "checkpoint"])
def test_only_a_server_without_any_state_may_found_a_cluster(trace):
    store, snapshots = InmemStore(), InmemSnapshotStore()
    state = NodeState("s1", store, store)
    state.save_hard_state(HardState(is_on_disk=True))
    state.save_hard_state(HardState(1, catch_up=CatchUpTarget(1, 5) if trace == "catch-up target" else None))
    if trace == "entry":
        store.store_log(Log(1, 1))
    elif trace == "snapshot":
        snapshots.create(1, 5, 1, voters("s1"), 1, None).close()
    elif trace == "checkpoint":
        state.save_checkpoint(checkpoint(5))

    assert is_empty(store, store, snapshots) == (trace is None)


@pytest.mark.parametrize("order", [(5, 9), (9, 5)])
def test_a_late_checkpoint_does_not_replace_the_one_that_justified_a_compaction(order):
    store = InmemStore()
    state = NodeState("s1", store, store)
    for index in order:
        state.save_checkpoint(checkpoint(index))

    assert load_checkpoint(store).index == 9
