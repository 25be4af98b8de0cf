"""Figure 2, AppendEntries RPC: receiver steps 1 to 5."""

import pytest

from pyraft.core.rpc_handlers import handle_heartbeat_fast, handle_request, on_append_entries
from pyraft.core.rules.commitment import follower_commit_index
from pyraft.core.rules.replication import count_already_stored, is_contiguous
from pyraft.core.state.node_state import RaftState
from pyraft.errors import CorruptStoreError, StorageError, TransportError, UnsupportedProtocolError
from pyraft.log import Log, LogType
from pyraft.messages import AppendEntriesRequest, RpcHeader
from tests.support.logs import entries, node_log, terms
from tests.support.nodes import FailingStore, append_request, restarted, server


def log_terms(node):
    return terms(node.state.log)


# Step 1: reply false if term < currentTerm


def test_step_1_stale_term_is_rejected_with_the_current_term():
    node = server("11", term=5)

    response = on_append_entries(node, append_request(4, prev=(2, 1), logs=entries("4", first=3)))

    assert (response.success, response.term) == (False, 5)
    assert log_terms(node) == "11"


def test_step_1_stale_leader_does_not_count_as_leader_contact():
    node = server("11", term=5)

    on_append_entries(node, append_request(4))

    assert node.state.last_contact is None
    assert node.state.leader is None


# Step 2: reply false if the log has no entry at prevLogIndex whose term is prevLogTerm


@pytest.mark.parametrize(
    "prev", [(3, 1), (9, 1), (2, 2)], ids=["one past the end", "far past the end", "another term there"]
)
def test_step_2_entries_are_rejected_if_previous_entry_does_not_match(prev):
    node = server("11", term=2)

    response = on_append_entries(node, append_request(2, prev=prev, logs=entries("2", first=prev[0] + 1)))

    assert not response.success
    assert response.last_log == 2  # tells the leader where to probe next
    assert response.no_retry_backoff
    assert log_terms(node) == "11"


def test_step_2_rejection_does_not_truncate_the_log():
    node = server("1122", term=3)

    on_append_entries(node, append_request(3, prev=(4, 3)))

    assert log_terms(node) == "1122"


def test_step_2_rejected_request_still_counts_as_leader_contact():
    node = server("11", term=2)

    on_append_entries(node, append_request(2, prev=(9, 2)))

    assert node.state.leader == ("s2", "s2")
    assert node.state.last_contact == node.runtime.at


def test_step_2_previous_index_zero_always_matches():
    node = server("")

    response = on_append_entries(node, append_request(1, prev=(0, 0), logs=entries("1")))

    assert response.success
    assert log_terms(node) == "1"


# Step 3: delete a conflicting entry and all that follow it


def test_step_3_a_conflicting_entry_and_all_that_follow_are_replaced():
    node = server("11222", term=3)

    response = on_append_entries(node, append_request(3, prev=(2, 1), logs=entries("3", first=3)))

    assert response.success
    assert log_terms(node) == "113"


def test_step_3_conflict_in_the_middle_of_a_request_is_resolved():
    node = server("1122", term=3)

    on_append_entries(node, append_request(3, prev=(1, 1), logs=entries("1333", first=2)))

    assert log_terms(node) == "11333"


def test_step_3_replacement_survives_a_crash():
    store = FailingStore()
    store.store_logs(entries("11222"))
    node = server(store=store, term=3)

    on_append_entries(node, append_request(3, prev=(2, 1), logs=entries("3", first=3)))

    assert log_terms(restarted(node, store)) == "113"


def test_step_3_a_committed_entry_is_never_replaced():
    node = server("111", term=2)
    node.state.commit_index = 2

    with pytest.raises(CorruptStoreError, match="committed up to 2"):
        on_append_entries(node, append_request(3, prev=(1, 1), logs=entries("3", first=2)))

    assert log_terms(node) == "111"


def test_step_3_count_already_stored_stops_at_the_first_conflict():
    log = node_log("1122")

    known = count_already_stored(entries("133", first=2), log.last.index, log.term_at)

    assert known == 1  # entry 2 matches; entry 3 conflicts


# Step 4: append any entries not already in the log


def test_step_4_new_entries_are_durable_before_the_response():
    store = FailingStore()
    node = server(store=store)

    response = on_append_entries(node, append_request(1, logs=entries("111")))

    assert response.success
    assert response.last_log == 3
    assert log_terms(restarted(node, store)) == "111"


def test_step_4_term_is_persisted_before_entries_of_that_term():
    store = FailingStore()
    node = server(store=store)
    store.writes.clear()

    on_append_entries(node, append_request(1, logs=entries("1")))

    assert store.writes == ["ballot", "entries"]


def test_step_4_entries_that_cannot_be_stored_are_not_acknowledged():
    store = FailingStore()
    node = server(store=store, term=1)
    store.error = OSError("no space left")

    with pytest.raises(StorageError):
        on_append_entries(node, append_request(1, logs=entries("1")))


def test_step_4_delayed_request_does_not_truncate_the_log():
    # §5.3: only a conflict truncates the log. A delayed request says nothing about later entries.
    node = server("11111", term=1)

    response = on_append_entries(node, append_request(1, prev=(1, 1), logs=entries("11", first=2)))

    assert response.success
    assert log_terms(node) == "11111"


def test_step_4_duplicate_request_writes_nothing():
    store = FailingStore()
    store.store_logs(entries("111"))
    node = server(store=store, term=1)
    store.writes.clear()

    on_append_entries(node, append_request(1, prev=(0, 0), logs=entries("111")))

    assert store.writes == []


@pytest.mark.parametrize("torn", [[1, 3], [2, 1], [3, 4]], ids=str)
def test_step_4_request_with_non_contiguous_entries_is_rejected(torn):
    node = server("1", term=1)
    non_contiguous = [entries("11111")[index - 1] for index in torn]

    response = on_append_entries(node, append_request(1, prev=(1, 1), logs=non_contiguous))

    assert isinstance(response, TransportError)
    assert log_terms(node) == "1"


def test_entry_terms_must_not_decrease_or_exceed_the_leaders_term():
    assert is_contiguous(0, 0, entries("1123"), 3)
    assert not is_contiguous(0, 0, entries("121"), 3)
    assert not is_contiguous(2, 2, entries("1", first=3), 3)  # lower than the previous entry's term
    assert not is_contiguous(0, 0, entries("14"), 3)  # higher than the leader's term


# Step 5: commitIndex = min(leaderCommit, index of last new entry)


@pytest.mark.parametrize(
    ("current", "leader_commit", "last_proven", "expected"),
    [
        (0, 2, 3, 2),
        (0, 9, 3, 3),
        (3, 2, 9, 3),
        (3, 9, 2, 3),
        (0, 0, 9, 0),
    ],
    ids=[
        "follower is ahead of leader commit",
        "leader commit is ahead of follower",
        "stale leader commit",
        "stale request",
        "nothing is committed",
    ],
)
def test_step_5_commit_index_is_minimum_of_leader_commit_and_last_matched_index(
    current, leader_commit, last_proven, expected
):
    assert follower_commit_index(current, leader_commit, last_proven) == expected


def test_step_5_follower_does_not_commit_unverified_entries():
    # The follower's log is 1 1 2 2. The request has commit index 4 but verifies the log only up to 2.
    node = server("1122", term=3)

    on_append_entries(node, append_request(3, prev=(2, 1), commit=4))

    assert node.state.commit_index == 2


def test_step_5_request_can_commit_the_entries_it_carries():
    node = server("")

    on_append_entries(node, append_request(1, logs=entries("111"), commit=2))

    assert node.state.commit_index == 2


def test_step_5_rejected_request_commits_nothing():
    node = server("11", term=2)

    on_append_entries(node, append_request(2, prev=(2, 2), commit=2))

    assert node.state.commit_index == 0


# Behavior beyond Figure 2


def test_hashicorp_style_heartbeat_is_accepted_and_changes_nothing():
    node = server("1122", term=3)

    response = on_append_entries(node, append_request(3))

    assert response.success
    assert log_terms(node) == "1122"
    assert node.state.commit_index == 0


@pytest.mark.parametrize("version", [0, 1, 4])
def test_unsupported_protocol_version_is_rejected(version):
    node = server("1", term=1)
    request = AppendEntriesRequest(RpcHeader("s2", "s2", version), 2)

    response = handle_request(node, request)

    assert isinstance(response, UnsupportedProtocolError)
    assert node.state.hard_state.term == 1


def following(leader="s2", term=3):
    node = server("1", term=term)
    on_append_entries(node, append_request(term, leader=leader))
    return node


def test_transport_thread_handles_heartbeat_from_current_leader():
    node = following()
    node.runtime.at += 0.5

    response = handle_heartbeat_fast(node, append_request(3))

    assert response.success
    assert node.state.last_contact == node.runtime.at


@pytest.mark.parametrize(
    "request_", [append_request(2), append_request(4), append_request(3, leader="s3")], ids=str
)
def test_heartbeat_that_could_change_state_is_left_to_the_main_thread(request_):
    node = following()
    heard = node.state.last_contact
    node.runtime.at += 0.5

    assert handle_heartbeat_fast(node, request_) is None
    assert node.state.last_contact == heard


@pytest.mark.parametrize("role", [RaftState.CANDIDATE, RaftState.LEADER, RaftState.SHUTDOWN])
def test_heartbeat_fast_path_is_used_only_by_followers(role):
    node = following()
    node.state.role = role

    assert handle_heartbeat_fast(node, append_request(3)) is None


@pytest.mark.parametrize("kind", [LogType.ADD_PEER_DEPRECATED, LogType.REMOVE_PEER_DEPRECATED])
def test_deprecated_membership_entries_are_rejected_with_their_type_name(kind):
    """Storing and skipping them would leave this server with a different configuration than the leader."""
    node = server("11", term=2)

    response = on_append_entries(node, append_request(2, prev=(2, 1), logs=[Log(3, 2, kind, b"\x90")]))

    assert isinstance(response, TransportError)
    assert "PeerDeprecated" in str(response)
    assert "ProtocolVersion to 3" in str(response)
    assert log_terms(node) == "11"
    # A Go leader reports the error only in its own log.
    assert any(str(response) in text for text in node.problems.describe())

    # The no-op of a new leader.
    on_append_entries(node, append_request(2, prev=(2, 1), logs=[Log(3, 2, LogType.NOOP)]))

    assert not any("PeerDeprecated" in text for text in node.problems.describe())
