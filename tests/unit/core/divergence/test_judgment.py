"""The comparisons that end a member's refusal, and those that must not."""

import pytest

from pyraft.core.apply.record.states import StateHash
from pyraft.core.divergence.judgment import Comparison, judge
from pyraft.core.state.verdict import Verdict
from pyraft.status import Verification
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

        judge(node, Comparison(result, witnesses, is_by_snapshot=False), StateHash(9, 0, "", "same"))

        assert node.fsm.refusal.is_active != is_cleared
