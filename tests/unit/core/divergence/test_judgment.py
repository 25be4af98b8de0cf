"""The comparisons that end a member's refusal, and those that must not."""

import pytest

from pyraft import Configuration
from pyraft.core.apply.record.states import StateHash
from pyraft.core.divergence.judgment import (
    Comparison,
    Judgment,
    Member,
    apply_comparison,
    choose_member,
    judge,
)
from pyraft.core.state.verdict import Verdict
from pyraft.status import Divergence, Verification
from pyraft.testing import SimCluster

IDS = ["n1", "n2", "n3", "n4", "n5"]


@pytest.mark.parametrize(
    ("equal", "witnesses", "is_cleared"),
    [
        (IDS[:3], ["n2"], True),
        (IDS[:2], ["n2"], False),  # Both may be wrong.
        (IDS[:3], [], False),
        (IDS[:3], ["n1"], False),  # A member cannot vouch for itself.
        (IDS, [], True),
    ],
)
def test_an_equal_state_clears_a_member_with_a_witness_in_a_quorum_or_if_all_agree(
    equal, witnesses, is_cleared
):
    with SimCluster(5, 1) as cluster:
        node = cluster.servers["n1"].raft._node.context
        node.fsm.refusal.set_verdict(Verdict("it differed"))
        unchecked = {id: "down" for id in IDS if id not in equal}
        result = Verification(9, dict.fromkeys(equal, "same"), unchecked)

        apply_comparison(
            node, Comparison(result, witnesses, is_by_snapshot=False), StateHash(9, 0, "", "same")
        )

        assert node.fsm.refusal.is_active != is_cleared


@pytest.mark.parametrize("is_tie", [False, True])
def test_sharing_the_chosen_state_ends_only_the_refusal_after_a_lost_tie(is_tie):
    with SimCluster(5, 1) as cluster:
        node = cluster.servers["n1"].raft._node.context
        node.fsm.refusal.set_verdict(Verdict("it differed", is_tie=is_tie))
        digests = dict(zip(IDS, "aabbc", strict=True))
        result = Verification(9, digests, {}, Divergence("state", tuple(IDS), False, 1, 9))

        apply_comparison(node, Comparison(result, IDS[1:], False, chosen="n2"), StateHash(9, 0, "", "a"))

        assert node.fsm.refusal.is_active != is_tie


@pytest.mark.parametrize(("refusing", "chosen"), [((), "n2"), (("n1", "n2"), "n3"), (IDS, None)])
def test_a_tie_goes_to_the_leader_but_never_to_a_member_that_refuses_calls(refusing, chosen):
    responses = {
        id: {"is_proven": True, "is_in_doubt": False, "is_refusing": id in refusing} for id in IDS[:3]
    }
    members = Configuration.of_voters({id: f"{id}:1" for id in responses})

    assert choose_member(responses, {id: id for id in responses}, members, leader="n2") == chosen


def test_a_tie_has_no_winner_if_only_some_digests_include_retained_results():
    responses = {"n1": {"is_proven": True, "without_results": "a"}, "n2": {"is_proven": True}}
    members = Configuration.of_voters({id: f"{id}:1" for id in responses})

    assert choose_member(responses, {"n1": "a", "n2": "b"}, members, leader="n1") is None


@pytest.mark.parametrize(
    ("odd", "is_by_snapshot", "is_convicted"),
    [
        ("n1", False, True),
        ("n2", False, False),
        ("n1", True, False),  # Equal states can have different snapshots.
    ],
)
def test_only_a_differing_digest_of_its_own_convicts_a_member(odd, is_by_snapshot, is_convicted):
    with SimCluster(5, 1) as cluster:
        node = cluster.servers["n1"].raft._node.context
        digests = dict.fromkeys(IDS, "a") | {odd: "b"}
        result = Verification(9, digests, {}, Divergence("state", (odd,), True, 1, 9))

        apply_comparison(
            node, Comparison(result, [], is_by_snapshot, chosen="n2"), StateHash(9, 0, "", digests["n1"])
        )

        assert node.fsm.refusal.is_active == is_convicted


@pytest.mark.parametrize(
    ("digests", "differing"), [("abb", ("n1",)), ("abc", ("n1", "n2", "n3"))], ids=["majority", "tie"]
)
def test_a_preliminary_comparison_convicts_nobody(digests, differing):
    member = Member("n1", Configuration.of_voters({id: f"{id}:1" for id in IDS[:3]}), None, None, False, True)
    divergence = Divergence("state", differing, len(differing) == 1, 1, 9)
    final = Comparison(
        Verification(9, dict(zip(IDS[:3], digests, strict=True)), {}, divergence), IDS[:3], False, "n2"
    )

    assert judge(final, member).is_tie == (not divergence.has_majority)
    assert judge(final._replace(is_preliminary=True), member) is Judgment.UNDECIDED
