"""§7 and dissertation chapter 5: log compaction, and the state that a server retains about compacted entries."""

import pytest

from pyraft import CorruptStoreError, TransportError
from pyraft.configuration import Configuration
from pyraft.core.rpc_handlers import handle_heartbeat_fast, on_append_entries, on_request_vote
from pyraft.core.rules.election import LogPosition
from pyraft.snapshots.base import SnapshotMeta
from tests.support.logs import entries, node_log, terms
from tests.support.nodes import append_request, server, vote_request


def snapshot_of(index, term):
    return SnapshotMeta("s", index, term, Configuration.of_voters({"n1": "a1"}), 1, 0)


def compacted(drawn, upto, trailing=0):
    """Return a follower whose log ``drawn`` is fully committed and snapshotted up to ``upto``."""
    node = server(drawn, term=int(drawn[-1]))
    log = node.state.log
    node.state.commit_index = log.last.index
    log.snapshot = LogPosition(log.term_at(upto), upto)
    while log.drop_prefix(upto - trailing, max_entries=2):
        pass
    return node


def test_snapshot_position_is_known_after_compaction():
    log = compacted("1112223", upto=4).state.log

    assert (log.first_index, log.term_at(4), log.term_at(3), log.term_at(5)) == (5, 2, None, 2)


def test_index_zero_has_no_term_in_a_compacted_log():
    log = compacted("1112223", upto=4).state.log

    assert log.term_at(0) is None
    assert node_log("11").term_at(0) == 0
    assert node_log("").term_at(0) == 0


def test_fully_compacted_log_ends_at_the_snapshot_position():
    log = compacted("1112", upto=4).state.log

    assert log.first_index == 0
    assert log.last == LogPosition(2, 4)
    log.replace_suffix(entries("3", first=5))
    assert (log.first_index, terms(log)[-1]) == (5, "3")


@pytest.mark.parametrize("trailing", [0, 2])
@pytest.mark.parametrize("prev", range(8))
@pytest.mark.parametrize("count", range(9))
def test_late_request_for_compacted_entries_changes_nothing(prev, count, trailing):
    """The request may be a duplicate, and the entries in a snapshot match every leader's log (§5.4.3).

    The follower accepts it only if it can verify a match, at the snapshot's last entry or before it.
    """
    drawn = "11122233"
    node = compacted(drawn, upto=6, trailing=trailing)
    logs = entries(drawn)[prev : prev + count]

    response = on_append_entries(
        node, append_request(3, prev=(prev, int(drawn[prev - 1]) if prev else 0), logs=logs, commit=8)
    )

    shows_agreement = prev + len(logs) >= 6 or prev >= 7 - trailing
    assert response.success is shows_agreement
    assert node.state.log.last == LogPosition(3, 8)
    assert node.state.commit_index == 8


def test_leader_log_that_conflicts_with_the_snapshot_raises_corrupt_store_error():
    # Every leader has all committed entries, so one of the two servers must have been recovered manually.
    node = compacted("1112", upto=4)

    with pytest.raises(CorruptStoreError, match="has diverged from it"):
        on_append_entries(node, append_request(3, prev=(3, 1), logs=entries("1113")[3:], commit=4))


# (prev, terms of the entries after it)
DIVERGED_LOGS = [((2, 3), ""), ((1, 1), "3"), ((3, 1), "1"), ((4, 1), "3")]


@pytest.mark.parametrize(("prev", "drawn"), DIVERGED_LOGS)
def test_divergence_is_detected_before_the_snapshot_index(prev, drawn):
    # Terms never decrease along a log, so a log with term 3 at index 2 cannot have term 2 at index 4.
    node = compacted("1112", upto=4)

    with pytest.raises(CorruptStoreError, match="has diverged from it"):
        on_append_entries(
            node, append_request(3, prev=prev, logs=entries(drawn, first=prev[0] + 1), commit=4)
        )


@pytest.mark.parametrize(("prev", "drawn"), DIVERGED_LOGS)
def test_diverged_leader_is_rejected_while_the_conflict_is_uncommitted(prev, drawn):
    """The snapshot may be a user restore held by a quorum, which can overwrite the leader's log (Figure 8)."""
    node = compacted("1112", upto=4)
    shown = min(prev[0] + len(drawn), 4)
    request = append_request(3, prev=prev, logs=entries(drawn, first=prev[0] + 1), commit=shown - 1)

    assert isinstance(on_append_entries(node, request), TransportError)

    assert node.current_leader() is None  # so that this server can vote and campaign
    assert isinstance(on_append_entries(node, append_request(3)), TransportError)
    assert handle_heartbeat_fast(node, append_request(3)) is None
    assert on_request_vote(node, vote_request(4, (2, 4), "s3")).granted
    assert on_append_entries(node, append_request(4, leader="s3")).success


def test_heartbeat_is_accepted_without_a_consistency_check():
    node = compacted("1112", upto=4)

    assert on_append_entries(node, append_request(3)).success


def test_request_that_starts_in_the_compacted_prefix_appends_new_entries():
    node = compacted("1112", upto=4)

    response = on_append_entries(node, append_request(2, prev=(1, 1), logs=entries("1112222")[1:], commit=6))

    assert response.success
    assert node.state.log.last == LogPosition(2, 7)
    assert node.state.commit_index == 6


def test_snapshot_beyond_the_end_of_the_log_replaces_the_log():
    node = server("111", term=3)

    node.state.install_snapshot(snapshot_of(10, 2))

    assert node.state.log.last == LogPosition(2, 10)
    assert node.state.log.first_index == 0
    assert node.state.commit_index == 10


def test_conflicting_snapshot_replaces_the_entire_log():
    node = server("111222", term=3)

    node.state.install_snapshot(snapshot_of(4, 3))

    assert node.state.log.last == LogPosition(3, 4)
    assert node.state.log.term_at(5) is None


def test_entries_after_a_matching_snapshot_are_retained():
    node = server("111222", term=3)

    node.state.install_snapshot(snapshot_of(4, 2))

    assert node.state.log.last == LogPosition(2, 6)
    assert node.state.commit_index == 4


@pytest.mark.parametrize(
    ("drawn", "snapshot", "left"),
    [
        ("111", LogPosition(2, 10), LogPosition(2, 10)),  # the log ends before the snapshot
        ("111222", LogPosition(3, 4), LogPosition(3, 4)),  # the log conflicts with the snapshot
        ("111222", LogPosition(2, 4), LogPosition(2, 6)),  # the log matches and continues
        ("", LogPosition(2, 4), LogPosition(2, 4)),
    ],
)
def test_restart_reconciles_log_and_snapshot_after_a_crash(drawn, snapshot, left):
    from pyraft.core.state.node_log import NodeLog
    from tests.support.logs import stored

    store = stored(drawn)

    assert NodeLog(store, snapshot).last == left
    assert NodeLog(store, snapshot).last == left  # a second restart changes nothing


def test_gap_between_snapshot_and_log_is_rejected():
    from pyraft.core.state.node_log import NodeLog

    store = compacted("1111111", upto=5).state.log._store

    with pytest.raises(
        CorruptStoreError, match="starts at entry 6, but the latest readable snapshot ends at entry 3"
    ):
        NodeLog(store, LogPosition(1, 3))


def test_drop_prefix_removes_at_most_the_requested_number_of_entries():
    log = node_log("1111111")
    log.snapshot = LogPosition(1, 5)

    assert log.drop_prefix(7, max_entries=3)
    assert log.first_index == 4
    assert not log.drop_prefix(7, max_entries=3)
    assert log.first_index == 6
