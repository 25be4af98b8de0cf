"""Figure 6: each log entry has a term and a command, and is committed once a majority stores it."""

from pyraft.core.rules.commitment import leader_commit_index
from pyraft.core.rules.election import LogPosition
from tests.support.logs import entries, node_log, terms

LEADER = "11123333"
FOLLOWERS = ["11123", "11123333", "11", "1112333"]


def test_log_has_the_terms_and_indexes_of_the_figure():
    log = node_log(LEADER)

    assert terms(log) == LEADER
    assert [log.term_at(index) for index in (1, 4, 8)] == [1, 2, 3]
    assert log.last == LogPosition(term=3, index=8)


def test_entries_are_committed_up_to_index_7():
    matched = [len(LEADER), *(len(follower) for follower in FOLLOWERS)]

    assert leader_commit_index(0, matched, first_of_term=LEADER.index("3") + 1) == 7


def test_term_is_zero_at_index_zero_and_none_past_the_end():
    log = node_log(LEADER)

    assert log.term_at(0) == 0
    assert log.term_at(9) is None


def test_entry_is_read_back_with_its_command():
    assert node_log(LEADER).read(4, 4, 1000) == [entries(LEADER)[3]]
