"""Plan the single-server changes that take a cluster from its current voters to a given set, the *target*.

For ``change_members``, the leader (core/members/steps.py) makes a plan, carries out its first step, and plans again.
A member is *available* if it accepts the leader's entries. To *move* a member is to change its address.

Promoting an available server, or removing an unavailable voter, never lowers the failure tolerance. Removing an
available voter never raises it. A plan makes all changes of the first kind before any of the second, so the
tolerance rises from that of the start and then falls to that of the target.

Source: dissertation §4.1 and §4.4 (add servers before removing others).
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ..._util.addresses import display_name
from ...configuration import Configuration, MembershipStep, Server, StepAction
from ...errors import ConfigError, QuorumLossError
from .election import majority
from .membership import Change, MembershipChange, next_configuration

_CHANGES = {
    "add": Change.ADD_NONVOTER,
    "move": Change.ADD_NONVOTER,  # A voter keeps its vote.
    "promote": Change.ADD_VOTER,
    "remove": Change.REMOVE_SERVER,
}


class Plan(NamedTuple):
    """The remaining steps, and the failure tolerance below which none of them takes the cluster."""

    steps: list[MembershipStep]
    min_tolerance: int


def spare_voters(voters: Collection[str], available: Collection[str]) -> int:
    """Return the number of available voters beyond a quorum, which is negative if there is no quorum."""
    return sum(id in available for id in voters) - majority(len(voters))


def as_change(step: MembershipStep, prev_index: int = 0) -> MembershipChange | None:
    """Return the membership change that ``step`` makes, or None if it leaves the configuration as it is."""
    kind = _CHANGES.get(step.action)
    if kind is None:
        return None
    return MembershipChange(kind, step.id, "" if kind is Change.REMOVE_SERVER else step.address, prev_index)


def plan_change(
    current: Configuration,
    target: Mapping[str, str],
    leader: str,
    available: Collection[str],
    successors: Sequence[str],
    min_tolerance: int | None = None,
) -> Plan:
    """Return the steps after which exactly the servers in ``target`` vote. Other non-voters remain members.

    The plan assumes that every server that it adds, moves or promotes becomes available.

    Args:
        target: The address of each future voter, by ID.
        available: The members that accept the leader's entries, including the leader.
        successors: The future voters that can finish the plan as the leader, best first. If none of them is
            available, a leader that is not in ``target`` removes itself.
        min_tolerance: The limit of an earlier plan for the same change. Defaults to the smaller of the
            current failure tolerance and that of ``target`` with all of its voters available.

    Raises:
        ConfigError: If an address in ``target`` belongs to a member that cannot give it up first.
        QuorumLossError: If too many voters are unavailable.
    """
    planner = _Planner(current, target, available, min_tolerance)
    planner.stage()
    planner.replace_voters()
    planner.remove_old_voters(leader, next((id for id in successors if id in planner.available), None))
    return Plan(planner.steps, planner.min_tolerance)


class _Planner:
    """A plan under construction, with the configuration and the available members that it leads to."""

    def __init__(
        self,
        current: Configuration,
        target: Mapping[str, str],
        available: Collection[str],
        min_tolerance: int | None,
    ) -> None:
        self.steps: list[MembershipStep] = []
        self.available = set(available)
        self._members = current
        self._target = target
        unchanged = [voter.id for voter in current.voters if target.get(voter.id) == voter.address]
        self._staying_down = [id for id in unchanged if id not in available]
        at_end = spare_voters(target, [id for id in target if id not in self._staying_down])
        for voters, spare in (self._voters(), self._tolerance()), (list(target), at_end):
            if spare < 0:
                down = [id for id in voters if id not in available and current.is_voter(id)]
                raise QuorumLossError(
                    f"the voters {_names(voters)} have no quorum without {_names(down)}. Restart the "
                    "unavailable voters, or leave them out of the new voters"
                )
        # The limit counts every future voter as available. If a voter that is down lowered the limit, a call that
        # has refused a removal because of that voter would make the removal when it is repeated.
        default = min(self._tolerance(), spare_voters(target, target))
        self.min_tolerance = default if min_tolerance is None else min_tolerance

    def stage(self) -> None:
        """Give every future voter its address, as a non-voter if it is new, and let it catch up."""
        for id in self._target:
            self._place(id, ())
        for id in self._to_promote():
            self._step("catch_up", id)

    def replace_voters(self) -> None:
        """Promote the new voters, and remove the unavailable old ones as soon as they are surplus."""
        for id in self._to_promote():
            self._remove_unavailable()
            self._step("promote", id)
        self._remove_unavailable()

    def remove_old_voters(self, leader: str, successor: str | None) -> None:
        """Remove the remaining old voters. The leader is last, because its successor may not finish the plan."""
        for id in sorted(self._to_remove(), key=lambda id: id == leader):
            if id == leader and successor is not None:
                self._step("transfer", successor)
            self._step("remove", id)

    def _place(self, id: str, waiting: tuple[str, ...]) -> None:
        """Give ``id`` its target address. ``waiting`` has the servers that wait for this move, to detect a cycle."""
        address = self._target[id]
        holder = next((server for server in self._members.servers if server.address == address), None)
        if holder is not None and holder.id == id:
            return
        if holder is not None:
            self._free_address(holder, (*waiting, id))
        self._step("add" if self._members.find(id) is None else "move", id)

    def _free_address(self, holder: Server, waiting: tuple[str, ...]) -> None:
        if holder.id in self._target and holder.id not in waiting:
            self._place(holder.id, waiting)
            return
        if holder.id in self._target:
            advice = "Members cannot swap addresses in one change; move one of them to a third address first"
        elif holder.id in self.available:
            advice = "That member is still running there; stop it, or choose another address"
        elif not self._members.is_voter(holder.id):
            advice = f"Call remove_server({holder.id!r}) first, or choose another address"
        else:
            self._step("remove", holder.id)
            return
        raise ConfigError(
            f"{waiting[-1]!r} cannot have the address {holder.address!r}, which belongs to member "
            f"{holder.id!r}. {advice}"
        )

    def _remove_unavailable(self) -> None:
        # Keep the cluster at its size, because an unavailable voter may just be restarting.
        for id in self._to_remove():
            if id not in self.available and len(self._members.voters) > len(self._target):
                self._step("remove", id)

    def _step(self, action: StepAction, id: str) -> None:
        member = self._members.find(id)
        step = MembershipStep(action, id, self._target.get(id) or (member.address if member else ""))
        before, change = self._tolerance(), as_change(step)
        if change is not None:
            self._members = next_configuration(self._members, 0, change)
        if action in ("move", "catch_up"):
            self.available.add(id)
        if self._tolerance() < min(before, self.min_tolerance):
            down, them = _names(self._staying_down), "it" if len(self._staying_down) == 1 else "them"
            raise QuorumLossError(
                f"removing {display_name(id)} would lower the failure tolerance below {self.min_tolerance} "
                f"because of the failure of {down}. Restart {down}, or leave {them} out of the new voters"
            )
        self.steps.append(step)

    def _voters(self) -> list[str]:
        return [voter.id for voter in self._members.voters]

    def _tolerance(self) -> int:
        return spare_voters(self._voters(), self.available)

    def _to_promote(self) -> list[str]:
        return [id for id in self._target if not self._members.is_voter(id)]

    def _to_remove(self) -> list[str]:
        return [id for id in self._voters() if id not in self._target]


def _names(ids: Sequence[str]) -> str:
    return ", ".join(map(display_name, ids))
