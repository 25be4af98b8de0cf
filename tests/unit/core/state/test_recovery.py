"""The record of a recovery, the mark of a gap that is still owed, and the restores that need one."""

import pytest

from pyraft import Configuration, CorruptStoreError, Log, LogType
from pyraft.core.rules.election import LogPosition
from pyraft.core.rules.gap import (
    ELECTION_TERM_GAP,
    RECOVERY_TERM_GAP,
    restore_needs_gap,
    without_recovery_entry,
)
from pyraft.core.state.recovery import Recovery, decode_recovery, encode_recovery, gap_mark, marked_gap_end

MEMBERS = Configuration.of_voters({"n1": "a", "n2": "b"})


def test_a_record_counts_only_once_the_log_has_its_members():
    record = encode_recovery(Recovery(7, 10**15), MEMBERS)

    assert decode_recovery(record, Configuration(MEMBERS.servers[::-1])) == Recovery(7, 10**15)
    assert decode_recovery(record, Configuration(MEMBERS.servers[:1])) is None


def test_a_truncated_record_is_reported_as_corrupt():
    with pytest.raises(CorruptStoreError, match="last recovery"):
        decode_recovery(encode_recovery(Recovery(7, 0), MEMBERS)[:-1], MEMBERS)


def test_a_leader_that_owes_no_gap_leaves_its_no_op_unmarked():
    assert gap_mark(0) == b""


@pytest.mark.parametrize(("extensions", "end"), [(gap_mark(9), 9), (gap_mark(9) + b"x", 0), (b"gap:", 0)])
def test_only_a_whole_mark_names_a_gap(extensions, end):
    assert marked_gap_end(Log(2, 1, LogType.NOOP, extensions=extensions)) == end


def test_a_state_of_no_known_cluster_needs_a_gap_only_if_it_is_ahead():
    assert [restore_needs_gap(index, b"", 5, b"") for index in (4, 5, 6)] == [False, False, True]


@pytest.mark.parametrize(
    ("previous_term", "skipped", "is_counted"),
    [
        (ELECTION_TERM_GAP + 5, RECOVERY_TERM_GAP, False),
        (ELECTION_TERM_GAP + 5, 1, True),  # An ordinary change of the members, in a recovered cluster.
        (5, RECOVERY_TERM_GAP, True),  # The first recovery, whose entry every voter has.
    ],
)
def test_an_election_overlooks_only_the_entry_of_a_repeated_recovery(previous_term, skipped, is_counted):
    last = LogPosition(previous_term + skipped, 9)

    assert without_recovery_entry(last, previous_term) == (
        last if is_counted else LogPosition(previous_term, 8)
    )
