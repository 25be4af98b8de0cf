"""§5.4: the election restriction and the commit rule for entries of earlier terms."""

from itertools import combinations

import pytest

from pyraft.core.rpc_handlers import on_request_vote
from pyraft.core.rules.commitment import leader_commit_index
from pyraft.core.rules.election import HardState, decide_vote, grants_vote, is_elected, majority
from tests.support.logs import last_position
from tests.support.nodes import S1_TO_S3, S1_TO_S5, server, vote_request

# §5.4.1: election restriction


@pytest.mark.parametrize(
    ("voter", "candidate", "granted"),
    [
        ("1", "2", True),
        ("111", "12", True),
        ("12", "111", False),
        ("12", "122", True),
        ("122", "12", False),
        ("12", "12", True),
        ("", "", True),
        ("1", "", False),
        ("", "1", True),
    ],
)
def test_5_4_1_logs_are_compared_by_last_term_then_by_length(voter, candidate, granted):
    after = decide_vote(HardState(3), last_position(voter), S1_TO_S3, "s2", 3, last_position(candidate))

    assert grants_vote(after, "s2", 3) is granted


FIGURE_7_VOTERS = ["111445566", "1114", "11144556666", "111445566677", "1114444", "11122233333"]


def test_5_4_1_the_leader_of_figure_7_could_be_elected_by_a_b_e_f_and_itself():
    candidate = "1114455666"

    votes = [
        grants_vote(
            decide_vote(HardState(7), last_position(log), S1_TO_S3, "s2", 8, last_position(candidate)),
            "s2",
            8,
        )
        for log in FIGURE_7_VOTERS
    ]

    assert votes == [True, True, False, False, True, True]
    assert sum(votes) + 1 >= majority(7)


def test_5_4_1_vote_compares_against_last_entry_not_commit_index():
    node = server("12", term=2)  # the commit index is still 0

    assert not on_request_vote(node, vote_request(3, last=(1, 1))).granted
    assert on_request_vote(node, vote_request(4, last=(2, 2))).granted


# §5.4.2: committing entries from previous terms (Figure 8)
#
# The servers are S1 to S5. S1 appended index 2 in term 2, and S5 appended index 2 in term 3.


def matched(**up_to):
    return {"s1": 0, "s2": 0, "s3": 0, "s4": 0, "s5": 0, **up_to}.values()


FIGURE_8 = {
    "a": {"s1": "12", "s2": "12", "s3": "1", "s4": "1", "s5": "1"},
    "b": {"s1": "12", "s2": "12", "s3": "1", "s4": "1", "s5": "13"},
    "c": {"s1": "124", "s2": "12", "s3": "12", "s4": "1", "s5": "13"},
    "d": {"s1": "13", "s2": "13", "s3": "13", "s4": "13", "s5": "13"},
    "e": {"s1": "124", "s2": "124", "s3": "124", "s4": "1", "s5": "13"},
}


def supporters_of(candidate, logs):
    return {name for name, log in logs.items() if last_position(log) <= last_position(logs[candidate])}


def test_figure_8a_an_entry_on_a_minority_is_not_committed():
    assert leader_commit_index(1, matched(s1=2, s2=2, s3=1, s4=1, s5=1), first_of_term=2) == 1


def test_figure_8b_s5_can_be_elected_by_s3_s4_and_itself():
    logs = FIGURE_8["a"]  # the logs at the time of the election

    assert supporters_of("s5", logs) == {"s3", "s4", "s5"}
    assert is_elected(S1_TO_S5, supporters_of("s5", logs))


def test_figure_8c_entry_of_earlier_term_is_not_committed_by_counting_replicas():
    # S1 leads term 4. Its term-2 entry at index 2 is on S1, S2 and S3, but S5 could still win and overwrite
    # it, as in (d).
    assert leader_commit_index(1, matched(s1=3, s2=2, s3=2, s4=1, s5=1), first_of_term=3) == 1


def test_figure_8d_s5_can_still_be_elected_after_c():
    logs = FIGURE_8["c"]

    supporters = supporters_of("s5", {**logs, "s1": "12"})  # S1 crashed before replicating term 4

    assert {"s2", "s3", "s4", "s5"} <= supporters
    assert is_elected(S1_TO_S5, supporters)


def test_figure_8e_entry_of_current_term_commits_earlier_entries():
    assert leader_commit_index(1, matched(s1=3, s2=3, s3=3, s4=1, s5=1), first_of_term=3) == 3


def test_figure_8e_s5_can_no_longer_be_elected():
    supporters = supporters_of("s5", FIGURE_8["e"])

    assert supporters == {"s4", "s5"}
    assert not is_elected(S1_TO_S5, supporters)


def test_commit_index_never_decreases():
    assert leader_commit_index(5, [1, 1, 1], first_of_term=1) == 5


@pytest.mark.parametrize(
    ("up_to", "committed"),
    [([7], 7), ([7, 5], 5), ([7, 5, 0], 5), ([7, 7, 5, 0], 5), ([9, 7, 5, 3, 1], 5)],
    ids=["one server", "two", "three", "four", "five"],
)
def test_commit_index_is_the_highest_index_stored_on_a_majority(up_to, committed):
    assert leader_commit_index(0, up_to, first_of_term=1) == committed


def test_without_voters_nothing_is_committed():
    assert leader_commit_index(3, [], first_of_term=1) == 3


# §5.4.3: the safety argument (Figure 9)


@pytest.mark.parametrize("servers", [3, 4, 5])
def test_5_4_3_election_quorum_overlaps_commit_quorum(servers):
    # Figure 9: S1 (term T) commits a new entry; S5 is elected later (term U).
    names = [f"s{n}" for n in range(1, servers + 1)]
    size = majority(servers)

    for holders in combinations(names, size):
        for supporters in combinations(names, size):
            assert set(holders) & set(supporters)


@pytest.mark.parametrize("candidate", ["1", "11", "12", "13", "113"])
def test_5_4_3_voter_rejects_candidate_that_lacks_a_committed_entry(candidate):
    # The voter's log is 1 1 3 3, and index 4 (term 3) is committed.
    node = server("1133", term=3)

    response = on_request_vote(node, vote_request(9, last=(len(candidate), int(candidate[-1]))))

    assert not response.granted
