"""§5.3: the leader brings every follower's log into agreement with its own.

Logs use the notation of Figure 7: one digit per entry, giving its term, starting at index 1.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.replication import (
    agreement_bound,
    count_already_stored,
    next_index_after_hint,
    next_index_after_rejection,
)
from tests.support.logs import entries, node_log, terms
from tests.support.nodes import append_request, server

FIGURE_7_LEADER = "1114455666"
FIGURE_7_FOLLOWERS = {
    "a misses the last entry": "111445566",
    "b misses six entries": "1114",
    "c has one entry too many": "11144556666",
    "d has two of a later term": "111445566677",
    "e has two that were never committed": "1114444",
    "f has unreplicated entries of terms 2 and 3": "11122233333",
}


def replicate(leader, follower, term, batch=1):
    """Probe backward until the follower accepts, send the remaining entries, and return the rejection count."""
    next_index, rejected = len(leader), 0
    while True:
        prev = next_index - 1
        prev_term = int(leader[prev - 1]) if prev else 0
        sent = entries(leader)[prev : prev + batch]
        response = on_append_entries(follower, append_request(term, prev=(prev, prev_term), logs=sent))
        if response.success:
            next_index += len(sent)
            if next_index > len(leader):
                return rejected
        else:
            rejected += 1
            next_index = next_index_after_rejection(next_index, response.last_log)


@pytest.mark.parametrize("batch", [1, 3, 100])
@pytest.mark.parametrize("follower_log", FIGURE_7_FOLLOWERS.values(), ids=FIGURE_7_FOLLOWERS)
def test_figure_7_every_follower_converges_to_the_leaders_log(follower_log, batch):
    leader = FIGURE_7_LEADER + "8"  # a new leader starts by appending a no-op
    follower = server(follower_log, term=7)

    replicate(leader, follower, term=8, batch=batch)

    assert terms(follower.state.log) == leader


@pytest.mark.parametrize(
    ("name", "conflict"),
    [
        ("a misses the last entry", 10),
        ("b misses six entries", 5),
        ("c has one entry too many", 11),
        ("d has two of a later term", 11),
        ("e has two that were never committed", 6),
        ("f has unreplicated entries of terms 2 and 3", 4),
    ],
)
def test_figure_7_first_entry_to_store_is_where_the_logs_diverge(name, conflict):
    log = node_log(FIGURE_7_FOLLOWERS[name])

    known = count_already_stored(entries(FIGURE_7_LEADER + "8"), log.last.index, log.term_at)

    assert known + 1 == conflict


def test_replication_leaves_the_leaders_log_unchanged():
    # replicate() passes only values to the follower, so the handler cannot modify the leader's log.
    leader = node_log(FIGURE_7_LEADER)
    follower = server(FIGURE_7_FOLLOWERS["d has two of a later term"], term=7)

    replicate(FIGURE_7_LEADER, follower, term=8)

    assert terms(leader) == FIGURE_7_LEADER


def test_rejection_decrements_next_index():
    assert next_index_after_rejection(next_index=11, last_log_hint=12) == 10


def test_last_index_hint_skips_to_the_end_of_a_short_log():
    assert next_index_after_rejection(next_index=1000, last_log_hint=3) == 4


def test_next_index_never_falls_below_the_first_entry():
    assert next_index_after_rejection(next_index=1, last_log_hint=0) == 1
    assert next_index_after_rejection(next_index=2, last_log_hint=0) == 1


@given(st.integers(2, 10_000), st.integers(0, 20_000))
def test_every_rejection_lowers_next_index_so_probing_terminates(next_index, hint):
    assert 1 <= next_index_after_rejection(next_index, hint) < next_index


def test_figure_7_b_matches_on_the_second_probe():
    follower = server(FIGURE_7_FOLLOWERS["b misses six entries"], term=4)

    rejected = replicate(FIGURE_7_LEADER + "8", follower, term=8)

    assert rejected == 1


ascending = st.lists(st.integers(1, 7), max_size=12).map(lambda terms_: "".join(map(str, sorted(terms_))))


@settings(max_examples=200, deadline=None)
@given(st.integers(0, 12), ascending, ascending, st.integers(1, 5))
def test_any_follower_log_converges_to_the_leaders_log(shared, leader, follower, batch):
    leader += "8"
    agreed = leader[: min(shared, len(leader) - 1)]
    # After the common prefix, the follower has only terms that do not occur in the leader's log.
    rest = "".join(t for t in follower if t > agreed[-1:] and t not in leader)
    node = server(agreed + rest, term=7)

    replicate(leader, node, term=8, batch=batch)

    assert terms(node.state.log) == leader


def test_entry_is_appended_only_after_a_matching_predecessor():
    # The induction step of Log Matching: entry 5 is accepted only if entry 4 matches the leader's.
    follower = server("1112", term=2)

    rejected = on_append_entries(follower, append_request(4, prev=(4, 4), logs=entries("4", first=5)))

    assert not rejected.success
    assert terms(follower.state.log) == "1112"


# One round trip per conflicting term instead of one per entry (end of §5.3)


def term_in(terms):
    return lambda index: 0 if index == 0 else terms[index - 1] if index <= len(terms) else None


def probes_until_agreement(leader, follower):
    """Return the number of probes needed to find a matching index, and that index."""
    next_index, probes = len(leader) + 1, 0
    while True:
        probes += 1
        prev = next_index - 1
        if term_in(follower)(prev) == term_in(leader)(prev):
            return probes, prev
        upto = min(prev - 1, len(follower))
        hint = agreement_bound(term_in(follower), 0, upto, term_in(leader)(prev))
        bound = agreement_bound(term_in(leader), 0, hint.index, hint.term)
        next_index = next_index_after_hint(next_index, bound.index)


ascending_terms = st.lists(st.integers(1, 6), max_size=60).map(sorted)


@given(ascending_terms, ascending_terms)
def test_hints_find_a_match_in_about_one_probe_per_term(leader, follower):
    # Unlike real logs, generated logs may match at an index although their prefixes differ. The index that is
    # found must still be a match.
    probes, agreed = probes_until_agreement(leader, follower)

    assert term_in(leader)(agreed) == term_in(follower)(agreed)
    assert probes <= len({*leader, *follower}) + 2


@given(ascending_terms, ascending_terms)
def test_hints_never_skip_a_matching_index(leader, follower):
    _, agreed = probes_until_agreement(leader, follower)
    later = range(agreed + 1, min(len(leader), len(follower)) + 1)

    assert not any(leader[index - 1] == follower[index - 1] for index in later)


def test_thousand_conflicting_entries_need_two_probes():
    leader, follower = [1] * 10 + [3] * 1000, [1] * 10 + [2] * 1000

    assert probes_until_agreement(leader, follower) == (2, 10)
