"""A restore overlaps with another operation, in either order, while each is held in one of its phases.

A case starts and holds both operations, adds writes and reads, lets one event happen, and releases them. Every
call must then end and report its effect truthfully, and the members must agree. A member may need a rebuild
only if the leader failed between the confirmation of a restore and its commit.

The ID of a case names both phases and the event, and is the seed of its other settings.
"""

from dataclasses import dataclass
from itertools import product
from random import Random

import pytest

from pyraft.testing.liveness.final import FinalChecks
from pyraft.testing.sim.determinism import guarded
from pyraft.testing.sim.threads import one_cpu
from tests.support.held_operations import PHASES, Outcome, Restore, prepare
from tests.support.restore_scripts import STATE_MACHINES, TIMEOUT, RestoreScript, state_of

# All times are in virtual seconds.
REACH_PHASE = 0.03
SHORT_TIMEOUT = 0.12  # expires while both operations are held
OVERLAP = 0.2
PATIENCE = 40.0

RESTORES = [name for name in PHASES if name.startswith("Restore.")]
TRAFFIC = ["Write.free", "FollowerWrite.free", "Read.free", "FollowerRead.free"]


def leader_deposed(script):
    script.excuse_uncommitted_restore()
    script.partition([script.n1])
    # Some phases prevent an election, and so does a cluster with fewer than three voters.
    script.scheduler.wait_until(
        lambda: script.current_leader() not in (script.n1, None), script.now + 3 * TIMEOUT
    )
    script.heal()


def quorum_lost(script):
    script.excuse_uncommitted_restore()
    script.partition(*script.servers)
    script.scheduler.wait_until(lambda: script.current_leader() is None, script.now + 3 * TIMEOUT)
    script.heal()
    script.n1.raft.campaign()


def leader_loses_power(script):
    script.excuse_uncommitted_restore()
    script.crash(script.n1, power_loss=True)


def leader_stops(script):
    script.excuse_uncommitted_restore()
    script.n1.raft.shutdown()


def follower_restarts(script):
    script.restart(script.n2)


def disk_slows(script):
    script.slow_disk(script.n1, 0.7 * TIMEOUT, lasting=0.4)


def disk_fills(script):
    script.excuse_uncommitted_restore()
    script.n1.disk.is_full = True


MISHAPS = {
    mishap.__name__: mishap
    for mishap in (
        leader_deposed,
        quorum_lost,
        leader_loses_power,
        leader_stops,
        follower_restarts,
        disk_slows,
        disk_fills,
    )
}
WITHOUT_MISHAP = ["first_times_out", "second_times_out", "undisturbed"]


@dataclass
class Settings:
    fsm: str = "sessions"
    voters: int = 3
    lease_reads: bool = False
    catch_up_rounds: int = 10
    backup_index: int = 0
    has_traffic: bool = True
    releases_second_first: bool = False
    release_gap: float = REACH_PHASE
    ends_with_power_loss: bool = False

    @classmethod
    def draw(cls, seed):
        choose = Random(seed).choice
        return cls(
            fsm=choose(list(STATE_MACHINES)),
            voters=choose([3, 3, 3, 3, 2, 1]),
            lease_reads=choose([False, True]),
            catch_up_rounds=choose([10, 10, 0]),
            backup_index=choose([0, 50]),
            has_traffic=choose([True, True, False]),
            releases_second_first=choose([False, True]),
            release_gap=choose([0, 0.002, REACH_PHASE, 0.2]),
            ends_with_power_loss=choose([False, False, False, True]),
        )


def run_case(first, second, event, settings):
    config = {"lease_reads": settings.lease_reads, "catch_up_rounds": settings.catch_up_rounds}
    with (
        one_cpu(),
        RestoreScript(settings.fsm, settings.voters, trailing_logs=0, **config) as (script, *_),
        guarded(),
    ):
        pair = [
            prepare(script, first, "first", SHORT_TIMEOUT if event == "first_times_out" else None),
            prepare(script, second, "second", SHORT_TIMEOUT if event == "second_times_out" else None),
        ]
        traffic = [prepare(script, name, name, 5 * TIMEOUT) for name in TRAFFIC if settings.has_traffic]
        for restore in restores_among(pair):
            restore.backup_index = settings.backup_index
        overlap(script, pair, traffic)
        if event in MISHAPS:
            MISHAPS[event](script)
        for operation in reversed(pair) if settings.releases_second_first else pair:
            operation.holds.release()
            script.run(settings.release_gap)
        wait_for_results(script, pair + traffic)
        check_results(script, pair + traffic, settings)


def restores_among(operations):
    return [operation for operation in operations if isinstance(operation, Restore)]


def overlap(script, pair, traffic):
    for operation in pair:
        operation.start()
        script.run(REACH_PHASE)
    for operation in traffic:
        operation.start()
    script.run(OVERLAP)


def finish_shutdowns(script, operations):
    """Let stopping servers end their calls, because a restart would hide a call that never ends."""
    for server in script.servers.values():
        if server.is_up and not server.is_serving:
            script.until(server.raft._node.stopped_future.done, PATIENCE)
            script.run(REACH_PHASE)
            assert not [each for each in operations if each.server is server and each.is_pending]


def wait_for_results(script, operations):
    script.run(REACH_PHASE)
    finish_shutdowns(script, operations)
    script.stop_faults()
    deadline = script.now + PATIENCE
    while pending := [operation for operation in operations if operation.is_pending]:
        assert script.now < deadline, f"{pending} never end\n{script.describe()}"
        script.run(REACH_PHASE)
        finish_shutdowns(script, operations)
        script.revive_all()


def converge(script, operations):
    checks = FinalChecks(script)
    checks.check_liveness(PATIENCE)
    checks.check_equal_states(PATIENCE)
    members = script.checker.voter_sets.member_servers()
    configurations = {member.raft.get_configuration().result() for member in members}
    assert len(configurations) == 1
    return Outcome(state_of(members[0]), configurations.pop(), restores_among(operations))


def check_results(script, operations, settings):
    """Check the calls and the cluster. ``check_outcome`` would add an election to every case."""
    outcome = converge(script, operations)
    assert ("old" in outcome.state) != ("backup" in outcome.state)
    assert all(map(outcome.members.find, script.leader().sessions)), "the leader replicates to a non-member"
    for operation in operations:
        operation.check(outcome)
    FinalChecks(script).check_reads()
    if settings.ends_with_power_loss:
        for server in script.checker.voter_sets.member_servers():
            script.crash(server, power_loss=True)
        assert converge(script, operations) == outcome
    FinalChecks(script).check_shutdown()


def covering_cases():
    """Return every pair whose second operation is a restore, and half of the pairs in the opposite order.

    An earlier restore keeps most operations from reaching their phase, so those pairs differ less. The events
    rotate, so that each phase meets many of them.
    """
    events = [*WITHOUT_MISHAP * 4, *MISHAPS]
    cases = []
    for (row, restore), (column, other) in product(enumerate(RESTORES), enumerate(PHASES)):
        cases.append((other, restore, events[(4 * row + column) % len(events)]))
        if other not in RESTORES and (row + column) % 2 == 0:
            cases.append((restore, other, events[(4 * row + column + 10) % len(events)]))
    return cases


SLOW_CASES = frozenset(sorted(covering_cases())[::5])


def test_the_slow_cases_have_every_phase_and_event():
    assert {name for case in SLOW_CASES for name in case} == {*PHASES, *WITHOUT_MISHAP, *MISHAPS}


@pytest.mark.parametrize(
    ("first", "second", "event"),
    [
        pytest.param(*case, marks=pytest.mark.slow if case in SLOW_CASES else pytest.mark.nightly)
        for case in covering_cases()
    ],
)
def test_pair(first, second, event):
    run_case(first, second, event, Settings.draw(f"{first}-{second}-{event}"))


@pytest.mark.parametrize(
    ("first", "second", "event"),
    [
        ("AddNonvoter.first_contact", "Restore.load", "first_times_out"),
        ("AddNonvoter.first_contact", "Restore.confirm", "first_times_out"),
        ("FollowerWrite.commit", "Restore.free", "undisturbed"),
        ("Restore.load", "ShutdownWithSnapshot.free", "undisturbed"),
        ("Restore.confirm", "Transfer.free", "undisturbed"),
        ("Restore.confirm", "Restore.free", "first_times_out"),
        ("Restore.confirm", "Remove.free", "leader_deposed"),
    ],
)
def test_pair_with_default_settings(first, second, event):
    run_case(first, second, event, Settings())


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in RESTORES else pytest.mark.slow)
        for name in PHASES
        if not name.endswith(".free")
    ],
)
def test_phase_holds_its_operation(name):
    """A renamed thread or method would otherwise leave the pairs passing without any overlap."""
    with RestoreScript("sessions", trailing_logs=0) as (script, *_):
        operation = prepare(script, name, "only")
        operation.start()
        script.run(OVERLAP)
        assert operation.is_pending
        if name in RESTORES:
            assert (not script.restore_indexes) == (operation.phase in Restore.reversible_phases)

        operation.holds.release()
        script.until(lambda: not operation.is_pending)
        if operation.future is not None:
            assert operation.has_succeeded == (operation.phase not in ("failing_read", "rollback"))
