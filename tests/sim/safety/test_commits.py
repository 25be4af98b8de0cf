"""Each script tempts a server to commit an entry that is then overwritten, or to drop one that is committed."""

from dataclasses import replace

import pytest

from pyraft.core.state.events import PeerMatched
from pyraft.runtime.limits import Limits
from tests.support.write_scripts import WriteScript, appends, entries_from


@pytest.mark.parametrize("size", [3, 5])
def test_entry_on_a_minority_is_not_acknowledged(size):
    with WriteScript(size) as (script, *servers):
        script.isolate(*servers[: size // 2])
        script.write(servers[0], b"overwritten")
        script.elect(servers[-1])
        script.write(servers[-1], b"kept")
        assert script.finish() == [b"kept"]


@pytest.mark.parametrize("size", [2, 4])
def test_half_of_the_voters_neither_commit_nor_elect(size):
    with WriteScript(size) as (script, *servers):
        script.isolate(*servers[: size // 2])
        write = script.write(servers[0], b"a")
        script.campaign(servers[-1])
        assert not write.done() and script.current_leader() is servers[0]


def test_demoted_voter_does_not_count():
    with WriteScript(4) as (script, n1, n2, n3, _):
        n1.raft.demote_voter(n2.id).result(1)
        script.isolate(n1, n2)
        script.write(n1, b"overwritten")
        script.elect(n3)
        assert script.finish() == []


@pytest.mark.parametrize("change", ["remove_server", "demote_voter"])
def test_leader_that_gives_up_its_vote_does_not_count_itself(change):
    with WriteScript(3) as (script, n1, _, n3):
        script.isolate(n3)
        changed = getattr(n1.raft, change)(n1.id, force=True)
        write = script.write(n1, b"a")
        assert n1.disk.last_index == 4 and not changed.done() and not write.done()


def test_quorum_grows_as_soon_as_a_promotion_is_appended():
    with WriteScript(4) as (script, n1, n2, n3, n4):
        n1.raft.demote_voter(n4.id).result(1)
        script.write(n1, b"a")
        for server in n3, n4:
            script.intercept("hold request", entries_from(5), dst=server)
        n1.raft.add_voter(n4.id, n4.address, force=True)
        script.until(lambda: n2.disk.last_index == 5)
        assert not script.write(n1, b"b").done()
        assert script.finish() == [b"a", b"b"]


def test_entry_of_an_earlier_term_is_not_committed_by_counting_copies():
    """Figure 8 of the Raft paper."""
    with WriteScript(max_append_entries=1) as (script, n1, n2, n3):
        script.isolate(n1)
        script.write(n1, b"overwritten")
        silence = script.intercept("lose request", appends, src=n3)
        script.elect(n3)
        script.crash(n3)
        script.release(silence)

        script.restart(n1)
        script.isolate()
        no_op = script.intercept("lose request", entries_from(4), src=n1)
        script.elect(n1)
        script.until(lambda: n1.sessions[n2.id].match_index == 3)
        script.isolate(n1)
        script.release(no_op)

        script.restart(n3)
        script.elect(n3)
        assert script.finish() == []


@pytest.mark.parametrize("stored", [1, 2])
def test_only_the_replicated_part_of_a_batch_is_acknowledged(stored):
    with WriteScript() as (script, n1, n2, _):
        commands = [b"a", b"b", b"c"]
        script.isolate(n1)
        script.write(n1, *commands)
        leadership = n1.raft._node.context.leadership
        leadership.config = replace(leadership.config, max_append_entries=1)
        script.intercept("lose request", entries_from(3 + stored), src=n1)
        script.isolate()
        script.until(lambda: n1.raft.applied_index == n2.disk.last_index == 2 + stored)
        script.isolate(n1)
        script.elect(n2)
        assert script.finish() == commands[:stored]


def test_longer_log_of_a_former_leader_does_not_count_as_a_copy():
    with WriteScript() as (script, n1, n2, _):
        script.isolate(n1)
        script.write(n1, b"stale 1", b"stale 2", b"stale 3")
        script.elect(n2)
        script.intercept("lose request", entries_from(3), src=n2)
        write = script.write(n2, b"kept")
        script.isolate()
        script.run(5)  # n1 responds to probes and heartbeats.
        assert n1.raft.leader_id == n2.id and not write.done() and not n1.fsm.commands
        assert script.finish() == [b"kept"]


def test_response_of_a_later_term_does_not_count_as_a_copy():
    with WriteScript() as (script, n1, n2, _):
        script.isolate(n1)
        script.elect(n2)
        script.write(n2, b"kept")
        script.intercept("lose request", appends, n2, n1)
        script.isolate()
        script.write(n1, b"overwritten")
        assert n1.raft.term == n2.raft.term
        assert script.finish() == [b"kept"]


@pytest.mark.parametrize("restarts", [False, True])
def test_voter_accepts_no_entry_from_the_leader_that_it_voted_out(restarts):
    with WriteScript() as (script, n1, n2, n3):
        script.intercept("lose request", appends, src=n3)
        script.isolate(n1)
        script.elect(n3)
        if restarts:
            script.crash(n2, power_loss=True)
            script.restart(n2)
        script.isolate(n3)
        script.write(n1, b"overwritten").exception(10)
        assert script.finish() == []


def test_acknowledgment_does_not_carry_over_to_the_next_term_of_the_same_leader():
    with WriteScript(5) as (script, n1, n2, n3, *_):
        script.isolate(n1, n2)
        script.write(n1, b"stale 1", b"stale 2", b"stale 3")
        late = PeerMatched(n1.sessions[n2.id], 5)
        script.elect(n3)
        script.isolate(n2)
        script.until(lambda: n1.raft.applied_index == 3)
        n3.raft.leadership_transfer(n1.id).result(5)
        script.isolate(n1, n3)
        write = script.write(n1, b"on two of five")
        n1.raft._node.context.inbox.put(late)
        script.run(0.1)
        assert n1.raft.last_index == 5 and not write.done()


@pytest.mark.parametrize("restarts", [False, True])
def test_late_requests_remove_no_acknowledged_entry(restarts):
    with WriteScript(commit_timeout=5.0) as (script, n1, n2, n3):
        script.isolate(n1)
        script.write(n1, b"stale 1", b"stale 2", b"stale 3")
        script.elect(n2)
        script.write(n2, b"a")
        script.write(n2, b"b").result(0)
        script.crash(n2)
        if restarts:
            script.crash(n3, power_loss=True)
            script.restart(n3)
        script.repeat(appends, n3)
        script.restart(n1)
        script.isolate()
        script.elect(n3)
        script.restart(n2)
        assert script.finish() == [b"a", b"b"]


@pytest.mark.parametrize("slow", [0, 1], ids=["leader", "follower"])
def test_copy_counts_only_once_it_is_durable(slow):
    with WriteScript() as (script, *servers):
        script.isolate(servers[2])
        script.slow_disk(servers[slow], 1.0, lasting=0.5)
        write = script.write(servers[0], b"a")
        assert servers[slow].disk.last_index == 2 and not write.done()
        assert write.result(2) == 1


def test_snapshot_counts_as_a_copy_only_of_the_entries_that_it_covers():
    with WriteScript(trailing_logs=0) as (script, n1, n2, n3):
        script.use_limits(Limits(recent_entries=1, chunk_entries=0))
        script.isolate(n3)
        script.write(n1, b"a")
        script.write(n1, b"b")
        n1.raft.snapshot().result(1)
        script.intercept("lose request", entries_from(3), src=n1)
        script.write(n1, b"overwritten")
        script.isolate()
        script.until(lambda: n1.sessions[n3.id].match_index >= 4)
        script.isolate(n1)
        script.elect(n2)
        assert script.finish() == [b"a", b"b"]


def test_only_voter_commits_alone_once_it_has_demoted_the_other():
    with WriteScript(2) as (script, n1, n2):
        script.isolate(n2)
        script.write(n1, b"a")
        n1.raft.demote_voter(n2.id, force=True).result(1)
        assert script.write(n1, b"b").result(0) == 2


def test_restore_is_not_acknowledged_before_a_quorum_has_its_first_entry():
    with WriteScript() as (script, n1, n2, _):
        script.write(n1, b"a")
        snapshot = n1.raft.snapshot()
        meta = snapshot.result(1)
        replication = script.intercept("lose request", entries_from(4))
        discarded = script.write(n1, b"discarded")
        restore = n1.raft.restore(meta, snapshot.open())
        script.until(lambda: n2.raft.applied_index > 4)
        read = n1.raft.read_index()
        script.run(0.1)
        assert not restore.done() and not read.done()
        script.release(replication)
        restore.result(10)
        assert script.finish() == [b"a"] and discarded.exception(0)


@pytest.mark.parametrize("limit", [3, 4, 5])
def test_batches_that_commit_in_parts_are_applied_in_order(limit):
    commands = [b"%d" % number for number in range(12)]
    with WriteScript(max_append_entries=limit) as (script, n1, _, _):
        script.isolate(n1)
        # The requests with which the followers catch up end in the middle of these batches.
        for start in range(0, len(commands), limit - 1):
            last = script.write(n1, *commands[start : start + limit - 1])
        assert script.finish() == commands
        assert last.result(0) == len(commands)
