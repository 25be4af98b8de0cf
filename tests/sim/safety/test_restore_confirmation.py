"""A leader replaces its log with a backup only if a quorum responds after the load, and the log has not grown.

A ``RestoreScript`` fails if a member needs a rebuild.
"""

import json
from itertools import permutations

import pytest

from pyraft import ConfigError, EnqueueTimeoutError, NotLeaderError
from pyraft.core.leader.user_restore import UserRestore
from pyraft.raft import RaftInternals
from pyraft.testing.sim_kv import encode_command
from tests.support.restore_scripts import OLD_STATE, STATE_MACHINES, TIMEOUT, Holds, RestoreScript, state_of
from tests.support.simulated import check_outcome
from tests.support.simulated_restores import BACKUP, restore
from tests.support.write_scripts import MOMENT

RESTORED_STATE = json.loads(BACKUP)

with_and_without_lease = pytest.mark.parametrize("lease_reads", [False, True], ids=["no_lease", "lease"])


def begin_load(script):
    """Start a restore on n1, and return its future and the hold that keeps ``FSM.restore`` from returning."""
    load = Holds(script)
    load.after(script.n1.fsm, "restore")
    restored = restore(script.n1)
    script.until(lambda: load.is_blocking)
    script.run(2 * MOMENT)  # Heartbeats during the load must not count as the confirmation.
    return restored, load


def check_final_state(script, expected):
    check_outcome(script)
    assert [state_of(server) for server in script.servers.values()] == [expected] * 3


def write_on_successor(script):
    script.until(lambda: script.current_leader() not in (script.n1, None))
    script.put("new", "2")


def partition_early(script, load):
    script.partition([script.n1])
    write_on_successor(script)
    load.release()
    script.run(MOMENT)


def partition_at_the_end(script, load):
    """The leader's last contact is still fresh when the load ends, and so is its lease."""
    script.partition([script.n1])
    load.release()
    write_on_successor(script)


def pause(script, load):
    script.freeze(script.n1)
    load.release()
    write_on_successor(script)
    script.thaw(script.n1)


def pause_and_partition(script, load):
    """No message tells the resumed leader about the new term."""
    script.partition([script.n1])
    pause(script, load)


@with_and_without_lease
@pytest.mark.parametrize("fsm", STATE_MACHINES)
@pytest.mark.parametrize("interrupt", [partition_early, partition_at_the_end, pause, pause_and_partition])
def test_leader_that_loses_its_quorum_during_the_load_changes_nothing(interrupt, fsm, lease_reads):
    with RestoreScript(fsm, lease_reads=lease_reads) as (script, n1, _, _):
        restored, load = begin_load(script)
        interrupt(script, load)
        error = restored.exception(3 * TIMEOUT)

        script.heal()
        expected = OLD_STATE | {"new": "2"}
        script.run_until(lambda: not n1.is_serving or state_of(n1) == expected)
        assert n1.raft.failure is None
        assert isinstance(error, NotLeaderError)
        check_final_state(script, expected)


@with_and_without_lease
def test_sole_voter_restores_without_its_non_voters(lease_reads):
    with RestoreScript(voters=1, lease_reads=lease_reads) as (script, n1, _, _):
        script.partition([n1])
        restore(n1).result(MOMENT)
        check_final_state(script, RESTORED_STATE)


@with_and_without_lease
@pytest.mark.parametrize("down", ["n2", "n3"])
def test_restore_succeeds_with_a_member_down(down, lease_reads):
    with RestoreScript(lease_reads=lease_reads) as (script, n1, _, _):
        script.crash(script.servers[down], power_loss=True)
        restore(n1).result(TIMEOUT)
        check_final_state(script, RESTORED_STATE)


@with_and_without_lease
def test_restore_succeeds_over_slow_links(lease_reads):
    with RestoreScript(lease_reads=lease_reads) as (script, n1, n2, n3):
        for source, target in permutations([n1, n2, n3], 2):
            script.network.slow(source.address, target.address, 0.2 * TIMEOUT)
        restore(n1).result(10 * TIMEOUT)
        check_final_state(script, RESTORED_STATE)


@with_and_without_lease
def test_restore_succeeds_if_a_partition_heals_during_the_confirmation(lease_reads):
    with RestoreScript(lease_reads=lease_reads) as (script, n1, n2, _):
        restored, load = begin_load(script)
        script.partition([n1])
        load.release()
        script.run(2 * MOMENT)
        assert not restored.done()
        assert not script.restore_indexes

        script.heal()
        # The simulator does not retransmit, and the wait for a lost heartbeat would outlast the leadership.
        script.network.reset(n1.address, n2.address)
        restored.result(3 * TIMEOUT)
        check_final_state(script, RESTORED_STATE)


def test_restore_is_refused_if_an_entry_has_taken_its_index(monkeypatch):
    with RestoreScript() as (script, n1, _, _):
        restored, load = begin_load(script)
        with monkeypatch.context() as bug:  # A correct leader appends nothing during a restore.
            bug.setattr(UserRestore, "is_active", False)
            written = n1.raft.apply(encode_command("new", ("put", "2")))
            script.run(MOMENT)
        load.release()

        with pytest.raises(ConfigError, match="the log grew from entry 3 to 4"):
            restored.result(TIMEOUT)
        written.result(TIMEOUT)
        check_final_state(script, OLD_STATE | {"new": "2"})


@pytest.mark.parametrize("is_loading", [False, True])
def test_snapshot_behind_an_aborted_restore_fails_only_if_the_load_has_not_returned(is_loading):
    with RestoreScript() as (script, n1, _, _):
        restored, load = begin_load(script)
        taken = n1.raft.snapshot()
        script.partition([n1])
        if not is_loading:
            load.release()

        assert isinstance(restored.exception(3 * TIMEOUT), NotLeaderError)
        if is_loading:
            assert isinstance(taken.exception(TIMEOUT), EnqueueTimeoutError)
        else:
            taken.result(TIMEOUT)
            with taken.open() as state:
                assert json.load(state) == OLD_STATE
        load.release()
        check_final_state(script, OLD_STATE)


def test_last_snapshot_does_not_wait_behind_a_queued_restore(caplog):
    with RestoreScript() as (script, n1, _, _):
        Holds(script).threads("n1-snap")
        restore(n1)
        assert not RaftInternals(n1.raft).take_last_snapshot(MOMENT)
        assert "a restore is running" in caplog.text
