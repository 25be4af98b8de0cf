"""The planner of ``Raft.change_members``, checked against a model of the cluster for all small cases."""

from itertools import combinations, product

import pytest

from pyraft import ConfigError, Configuration, QuorumLossError, Server, Suffrage
from pyraft.core.rules.membership_plan import plan_change


def addresses(ids):
    return {id: f"{id}:1" for id in ids}


def members(voters, nonvoters=""):
    return Configuration(
        [
            Server(id, f"{id}:1", Suffrage.VOTER if id in voters else Suffrage.NONVOTER)
            for id in voters + nonvoters
        ]
    )


def plan(current, target, down="", successors=None, **options):
    available = [server.id for server in current.servers if server.id not in down]
    successors = list(target) if successors is None else successors
    steps = plan_change(current, target, "a", available, successors, **options).steps
    return ", ".join(f"{step.action} {step.id}" for step in steps)


def tolerance(voters, up):
    """Return the number of voters that can fail while more than half of them remain."""
    return len(set(voters) & up) - len(voters) // 2 - 1


class Model:
    def __init__(self, current, up):
        self.addresses = {server.id: server.address for server in current.servers}
        self.voters = {server.id for server in current.voters}
        self.up, self.leader = set(up), "a"

    def plan(self, target, min_tolerance=None):
        current = Configuration(
            Server(id, address, Suffrage.VOTER if id in self.voters else Suffrage.NONVOTER)
            for id, address in self.addresses.items()
        )
        return plan_change(current, target, self.leader, self.up, list(target), min_tolerance)

    def take(self, step):
        match step.action:
            case "add" | "move":
                assert (step.id in self.addresses) == (step.action == "move")
                assert step.address not in self.addresses.values()
                self.addresses[step.id] = step.address
                self.up |= {step.id} if step.action == "move" else set()
            case "catch_up":
                assert step.id in self.addresses
                self.up.add(step.id)
            case "promote":
                assert step.id in self.up - self.voters
                self.voters.add(step.id)
            case "transfer":
                assert step.id in self.up & self.voters
                self.leader = step.id
            case "remove":
                assert step.id != self.leader
                self.voters.remove(step.id)
                del self.addresses[step.id]


def check(current, target, down):
    """Execute the plan, and check the tolerance and the plan of a new call after each step."""
    model = Model(current, {server.id for server in current.servers} - set(down))
    size, nonvoters = len(model.voters), model.addresses.keys() - model.voters - target.keys()
    staying_down = {id for id in down if id in model.voters and target.get(id) == model.addresses[id]}
    at_end, promised = tolerance(target, target.keys() - staying_down), tolerance(target, set(target))

    def limit():
        return min(tolerance(model.voters, model.up), promised)

    floor = limit()
    if floor < 0 or at_end < max(floor, 0):
        with pytest.raises(QuorumLossError):
            model.plan(target)
        return
    steps, min_tolerance = model.plan(target)
    assert min_tolerance == floor
    for position, step in enumerate(steps, 1):
        model.take(step)
        assert tolerance(model.voters, model.up) >= floor, (current, target, down, step)
        assert len(model.voters) >= min(size, len(target))
        remaining = [step for step in steps[position:] if step.action != "catch_up"]
        # A new call starts from a tolerance that the promotions have raised, and does not give it up.
        resumed = model.plan(target, floor if at_end < limit() else None)
        assert [step for step in resumed.steps if step.action != "catch_up"] == remaining
    assert {id: model.addresses[id] for id in model.voters} == target
    assert model.addresses.keys() - model.voters == nonvoters


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
@pytest.mark.nightly
def test_every_change_between_small_clusters_keeps_its_tolerance_and_can_be_resumed(size):
    # The leader is a. Another voter is up or down, and stays, leaves or moves. Their order does not matter much.
    fates = list(product([False, True], ["stay", "leave", "move"]))
    for picks in combinations(range(len(fates) + size - 2), size - 1):
        others = [fates[pick - number] for number, pick in enumerate(picks)]
        voters = dict(zip("bcde", others, strict=False))
        for own_fate, newcomers, nonvoter in product(
            ["stay", "leave"], ["", "x", "xy", "xyz"], ["", "n", "x"]
        ):
            target = {
                id: f"{id}:{1 if fate == 'stay' else 2}"
                for id, (_, fate) in {"a": (False, own_fate), **voters}.items()
                if fate != "leave"
            } | addresses(newcomers)
            down = [id for id, (is_down, _) in voters.items() if is_down]
            if target:
                check(members("a" + "".join(voters), nonvoter), target, down)


def test_a_disjoint_target_is_built_before_any_old_voter_goes():
    assert plan(members("abc"), addresses("xy")) == (
        "add x, add y, catch_up x, catch_up y, promote x, promote y, remove b, remove c, transfer x, remove a"
    )


def test_the_current_voters_need_no_step():
    assert plan(members("abc", "n"), addresses("cab"), down="c") == ""


def test_a_dead_voter_is_removed_as_soon_as_it_is_replaced():
    steps = plan(members("abcde", "xy"), addresses("abcxy"), down="de")
    assert steps.endswith("promote x, remove d, promote y, remove e")


def test_the_leader_removes_itself_if_no_successor_could():
    assert plan(members("abc"), addresses("bc"), successors=[]) == "remove a"


def test_an_unavailable_successor_is_skipped():
    assert plan(members("abcd"), addresses("bcd"), down="b") == "transfer c, remove a"


def test_a_new_server_takes_the_address_of_a_dead_voter():
    target = {**addresses("ab"), "x": "c:1"}
    assert plan(members("abc"), target, down="c") == "remove c, add x, catch_up x, promote x"


def test_a_member_moves_only_after_the_previous_holder_of_the_address():
    assert plan(members("abc"), {"a": "a:1", "b": "c:1", "c": "c:2"}) == "move c, move b"


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"x": "c:1"}, "still running"),
        ({"x": "n:1"}, r"remove_server\('n'\)"),
        ({"b": "c:1", "c": "b:1"}, "cannot swap addresses"),
    ],
)
def test_an_address_that_cannot_be_freed_is_rejected(changes, text):
    with pytest.raises(ConfigError, match=text):
        plan(members("abc", "n"), {**addresses("ab"), **changes}, down="n")


def test_a_failure_during_the_change_does_not_lower_its_limit():
    with pytest.raises(QuorumLossError, match="removing b would lower the failure tolerance below 1 .* of y"):
        plan(members("abcxy"), addresses("axy"), down="y", min_tolerance=1)


def test_a_repeated_call_does_not_accept_the_tolerance_that_a_failed_future_voter_leaves():
    with pytest.raises(QuorumLossError, match="Restart y, or leave it out"):
        plan(members("abcxy"), addresses("axy"), down="y")
    assert plan(members("abcxy"), addresses("ax"), down="y") == "remove y, remove b, remove c"
