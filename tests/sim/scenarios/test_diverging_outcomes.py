"""State machines whose commands have different outcomes on different servers."""

import itertools

import pytest

from pyraft import FSM, BatchingFSM, Config, Configuration
from pyraft.core.apply.record import outcomes
from pyraft.core.replication import comparison as comparison
from pyraft.status import Divergence
from pyraft.store import Replicated, Sessions, Store, command, encode_call
from pyraft.testing import SimCluster, Violation

CONFIG = Config(heartbeat_timeout=0.5, election_timeout=0.5, leader_lease_timeout=0.25, trailing_logs=0)


class Counter(FSM):
    """A counter that raises ``errors[data]`` for a command instead of counting it."""

    def __init__(self):
        self.value, self.errors = 0, {}

    def apply(self, log):
        if error := self.errors.get(log.data.split()[0]):
            raise error
        self.value += 1

    def snapshot(self):
        return b"%d" % self.value

    def restore(self, source):
        self.value = int(source.read())


class HashedCounter(Counter):
    def digest(self):
        return self.snapshot()


class BatchingCounter(Counter, BatchingFSM):
    def apply_batch(self, logs):
        return [self.errors.get(log.data.split()[0]) for log in logs]


class Story:
    """A cluster in which divergence is allowed."""

    def __init__(self, servers=3, fsm=Counter, config=CONFIG):
        self.cluster = SimCluster(servers, 1, fsm, config)
        self.cluster.checker.expects_divergence = True
        self._numbers = itertools.count()
        self.leader = self.cluster.leader()
        self.followers = [server for server in self.cluster.servers.values() if server is not self.leader]
        self.write(3)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.cluster.close()

    def write(self, count=1, word=b"add"):
        """Apply commands, and return the index of the last one."""
        for _ in range(count):
            self.cluster.submit(self.cluster.leader(), b"%b %d" % (word, next(self._numbers)), 5)
        return self.cluster.leader().raft.applied_index

    def fail_on(self, server):
        """Make one command fail on ``server`` alone, and return the report that this must cause."""
        server.fsm.errors[b"odd"] = TimeoutError("database is locked")
        index = self.write(word=b"odd")
        return Divergence("results", (server.id,), True, index, index)

    def reports(self):
        up = [server for server in self.cluster.servers.values() if server.is_serving]
        return {server.raft.status().divergences for server in up}

    def expect(self, *reports):
        """Require that all running servers report exactly this within three seconds, and keep doing so."""
        self.cluster.run_until(lambda: self.reports() == {reports}, 3)
        self.cluster.run(2)
        assert self.reports() == {reports}

    def snapshot(self, server):
        self.cluster.scheduler.spawn("snapshot", server.raft.snapshot, server.group)
        self.cluster.run(1)
        assert server.raft._state.log.snapshot.index


@pytest.mark.parametrize("fsm", [Counter, BatchingCounter])
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_exception_on_one_member_of_an_idle_cluster_is_reported_everywhere(fsm, role):
    with Story(fsm=fsm) as story:
        story.expect(story.fail_on(story.leader if role == "leader" else story.followers[0]))


def test_type_of_an_exception_is_compared_but_not_its_message():
    with Story() as story:
        odd = story.followers[0]
        for server in story.cluster.servers.values():
            server.fsm.errors = {b"text": KeyError(server.id), b"type": KeyError()}
        odd.fsm.errors[b"type"] = IndexError()

        story.write(word=b"text")
        story.expect()
        index = story.write(word=b"type")
        story.expect(Divergence("results", (odd.id,), True, index, index))


SERIAL = itertools.count()


class Tickets(Replicated):
    __transient__ = ["SERIAL"]  # noqa: RUF012

    @command
    def draw(self):
        return next(SERIAL)


@pytest.mark.parametrize("fsm", [Tickets, lambda: Sessions(Tickets())])
def test_results_that_differ_everywhere_have_no_majority(fsm):
    with Story(fsm=fsm) as story:
        story.cluster.apply(encode_call(Tickets.draw))
        index = story.leader.raft.applied_index

        story.expect(Divergence("results", ("n1", "n2", "n3"), False, index, index))


def test_majority_is_found_when_the_missing_member_returns():
    with Story() as story:
        odd, absent = story.followers
        story.cluster.crash(absent)
        report = story.fail_on(odd)
        pair = tuple(sorted([odd.id, story.leader.id]))
        story.expect(Divergence("results", pair, False, report.first_index, report.last_index))

        story.cluster.restart(absent)
        story.expect(report)


def test_two_members_of_five_diverge_at_different_entries():
    with Story(5) as story:
        first = story.fail_on(story.followers[0])
        story.expect(first)
        story.expect(first, story.fail_on(story.followers[1]))


def test_report_survives_snapshots_and_restarts_until_the_member_is_rebuilt():
    with Story() as story:
        cluster, odd = story.cluster, story.followers[0]
        report = story.fail_on(odd)
        cluster.run_until(lambda: odd.raft.applied_index >= report.last_index)
        story.snapshot(odd)  # Once the member is found to be wrong, it stores none.
        story.expect(report)
        for server in cluster.servers.values():
            story.snapshot(server)
        for server in cluster.servers.values():
            cluster.restart(server)
        cluster.leader()
        story.expect(report)

        cluster.wipe(odd)
        cluster.restart(odd)
        story.write()
        cluster.run_until(lambda: odd.is_serving and odd.fsm.value == cluster.leader().fsm.value)
        story.expect()


def test_report_survives_the_loss_of_the_diverged_leader():
    with Story() as story:
        report = story.fail_on(story.leader)
        story.cluster.run_until(lambda: story.leader.raft.status().divergences, 3)
        assert story.reports() == {(report,)}  # The leader reports last, because its report may stop it.
        story.cluster.crash(story.leader)
        story.cluster.leader()

        story.expect(report)


def test_snapshot_from_the_leader_clears_the_report():
    with Story() as story:
        cluster, odd = story.cluster, story.followers[0]
        report = story.fail_on(odd)
        cluster.run_until(lambda: odd.raft.applied_index >= report.last_index)
        story.snapshot(odd)
        story.expect(report)
        cluster.crash(odd)
        story.write(3)
        for server in story.leader, story.followers[1]:
            story.snapshot(server)
            cluster.restart(server)  # This empties its cache of recent entries.
        cluster.leader()
        cluster.restart(odd)
        cluster.run_until(lambda: odd.is_serving and odd.fsm.value == cluster.leader().fsm.value)

        story.expect()


def test_restart_that_replays_the_entry_correctly_clears_the_report():
    with Story() as story:
        story.expect(story.fail_on(story.followers[0]))
        story.cluster.restart(story.followers[0])

        story.expect()


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_state_machine_that_skips_replayed_entries_is_not_reported(role):
    skips_up_to = 0

    class StoredCounter(Counter):
        """Like a state machine in a database, which already contains the entries from before a restart."""

        def __init__(self):
            super().__init__()
            self.errors[b"bad"], self.skips_up_to = ValueError(), skips_up_to

        def apply(self, log):
            if log.index > self.skips_up_to:
                super().apply(log)

    with Story(fsm=StoredCounter) as story:
        skips_up_to = story.write(word=b"bad")
        story.expect()
        restarted = story.leader if role == "leader" else story.followers[0]
        story.cluster.restart(restarted)
        story.write(word=b"bad")
        story.expect()

        story.expect(story.fail_on(restarted))


def test_members_that_started_from_different_snapshots_are_compared():
    with Story() as story:
        for server in story.cluster.servers.values():
            server.fsm.errors[b"bad"] = ValueError()
        story.write(word=b"bad")
        story.cluster.run(0.5)
        for server in story.followers:
            story.snapshot(server)
            story.cluster.restart(server)
            story.write(2)
            story.cluster.run(1)
        story.expect()

        story.expect(story.fail_on(story.followers[0]))


@pytest.mark.parametrize(("fsm", "scheme"), [(Counter, 2), (Store, 2), (Replicated, 3)])
def test_only_method_calls_have_another_scheme_than_in_release_0_3(fsm, scheme):
    with SimCluster(1, 1, lambda: Sessions(fsm()), CONFIG) as cluster:
        assert cluster.leader().raft._node.context.fsm.applied.outcomes.scheme == scheme


def test_member_with_another_scheme_is_not_compared():
    with Story() as story:
        story.followers[0].raft._node.context.fsm.applied.outcomes.scheme = 99
        story.fail_on(story.followers[0])

        story.expect()


def test_follower_that_replays_old_entries_differently_is_narrowed_to_a_block(monkeypatch):
    monkeypatch.setattr(outcomes, "EXACT_OUTCOMES", 8)
    monkeypatch.setattr(comparison, "_FAN_OUT", 4)
    for module in outcomes, comparison:
        monkeypatch.setattr(module, "BLOCK", 4)
    changed = {}

    def make_fsm():
        fsm = Counter()
        fsm.errors = {b"add": ValueError(), **changed}
        return fsm

    with Story(fsm=make_fsm) as story:
        story.write(4)
        index = story.write(word=b"odd")
        story.write(40)
        story.expect()
        changed[b"odd"] = KeyError()
        story.cluster.restart(story.followers[0])

        last = -(-index // 4) * 4
        story.expect(Divergence("results", (story.followers[0].id,), True, last - 3, last))


def test_simulator_fails_a_run_in_which_a_server_reports_a_divergence():
    with SimCluster(3, 1) as cluster, pytest.raises(Violation, match="reported a divergence"):
        history = cluster.leader().raft._node.context.fsm.applied.outcomes
        cluster.run(1)
        history.add(history.end, b"a false alarm")
        cluster.run(3)


@pytest.mark.parametrize("kind", ["results", "state"])
def test_member_that_is_removed_and_added_again_starts_without_a_report(kind):
    with Story(fsm=HashedCounter) as story:
        cluster, odd, raft = story.cluster, story.followers[0], story.leader.raft
        if kind == "results":
            story.expect(story.fail_on(odd))
        else:
            odd.fsm.value += 1
            assert raft.verify_state(2).result(3).divergence.members == (odd.id,)

        # Do not call status() until the member is back, because that would notice its absence.
        raft.remove_server(odd.id).result(5)
        cluster.run(1)
        cluster.wipe(odd)
        cluster.restart(odd)
        raft.add_voter(odd.id, odd.address).result(10)
        cluster.run_until(lambda: odd.is_serving and odd.fsm.value == story.leader.fsm.value)

        story.expect()


def test_report_is_kept_while_a_server_does_not_know_the_member_yet():
    with Story() as story:
        report = story.fail_on(story.followers[0])
        story.expect(report)
        raft = story.followers[1].raft
        known = raft._state.configurations

        raft._state.configurations = known.with_appended(Configuration(), raft.last_index + 1)
        assert raft.status().divergences == ()
        raft._state.configurations = known
        story.expect(report)


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_verification_ends_a_dispute_only_if_the_states_are_equal(role):
    with Story(fsm=HashedCounter) as story:
        odd, leader = story.leader if role == "leader" else story.followers[0], story.leader
        story.expect(report := story.fail_on(odd))
        story.cluster.scheduler.spawn("verify", leader.raft.verify_state, leader.group)
        story.cluster.run(2)
        assert report in leader.raft.status().divergences

        odd.fsm.value += 1
        story.cluster.scheduler.spawn("verify", leader.raft.verify_state, leader.group)
        story.expect()
        story.expect(story.fail_on(odd))


def test_cluster_serves_and_reports_a_replay_that_changed_on_all_members():
    errors = {}

    def release():
        fsm = HashedCounter()
        fsm.errors = dict(errors)
        return fsm

    with Story(fsm=release) as story:
        cluster, index = story.cluster, story.write(word=b"odd")
        cluster.run(1)
        errors[b"odd"] = ValueError()
        for step in (cluster.crash, cluster.restart):
            for server in cluster.servers.values():
                step(server.id)
        story.write()
        cluster.scheduler.spawn("verify", cluster.leader().raft.verify_state, cluster.leader().group)
        story.expect()

        assert {s.raft.status().changed_replay for s in cluster.servers.values()} == {(index, index)}
