"""A verdict applies to the state that was compared, and lasts until evidence against it arrives."""

from functools import partial

import pytest

from pyraft.raft import RaftInternals
from tests.support.simulated import follower, roles
from tests.support.tills import HashedTill, Till, Tills


def verify(cluster):
    cluster.leader().raft.verify_state(20).result()
    cluster.run(0.5)


def hold_next_verdict(server):
    """Keep the next verdict from ``server``, and return a function that delivers it."""
    verifier, held = server.raft._node.verifier, []

    def hold(*verdict):
        held.append(verdict)
        del verifier._receive_result

    verifier._receive_result = hold
    return lambda: verifier._receive_result(*held[0])


def install_snapshot(cluster, server):
    server.raft._node.verifications._start = lambda *_, **__: None  # A new run would acquit it.
    leader = cluster.leader().raft
    taken = leader.snapshot()
    leader.restore(taken.result(5), taken.open()).result(10)
    cluster.run_until(lambda: server.raft.status().snapshot_index)
    cluster.run(0.5)


@pytest.mark.parametrize("is_late", [False, True])
def test_installed_snapshot_ends_the_verdict_on_the_state_that_it_replaces(is_late):
    with Tills(verify_interval=0) as cluster:
        odd = follower(cluster)
        odd.fsm.total = 9
        deliver = hold_next_verdict(odd) if is_late else lambda: None
        verify(cluster)
        install_snapshot(cluster, odd)
        deliver()

        assert cluster.answers()[odd.id] == 1
        odd.fsm.total = 9
        verify(cluster)
        assert cluster.answers()[odd.id] is None


def test_late_acquittal_does_not_end_a_newer_verdict():
    with Tills() as cluster:
        odd = follower(cluster)
        deliver = hold_next_verdict(odd)
        verify(cluster)
        odd.fsm.total = 9
        verify(cluster)
        deliver()

        assert cluster.answers()[odd.id] is None


def test_members_with_a_changed_replay_do_not_outvote_the_unchanged_one():
    with Tills(fsm=partial(HashedTill, wording="{}")) as cluster:
        unchanged, *edited = roles(cluster)
        for server in edited:
            cluster.crash(server)
        for server in edited:
            cluster.deploy(server, price=2)
        cluster.run(5)
        verify(cluster)

        assert cluster.answers()[unchanged.id] == 1


def test_verdict_on_snapshots_outlasts_a_restart_whose_outcomes_are_not_compared():
    with Tills(fsm=partial(Till, wording="{}")) as cluster:
        odd = follower(cluster)
        odd.raft.snapshot().result(5)
        cluster.deploy(odd, price=2)
        cluster.sell(4)
        assert cluster.answers()[odd.id] is None

        cluster.deploy(odd, price=2)
        odd.raft._node.context.outcome_check.outvoted = lambda: None
        cluster.run(4)
        assert cluster.answers()[odd.id] is None


def test_hash_from_before_the_changed_outcome_convicts_nobody():
    with Tills(fsm=partial(HashedTill, wording="sold")) as cluster:
        verify(cluster)
        cluster.apply(b"sale")
        edited = follower(cluster)
        cluster.run(0.5)
        cluster.partition([edited])

        class Rehashed(Salted):
            def apply(self, log):
                super().apply(log)
                return "sold" if self.total == 1 else "sold again"

        cluster.crash(edited)
        cluster.make_fsm = Rehashed
        cluster.restart(edited)
        edited.raft._node.verifications._start = lambda *_, **__: None
        cluster.heal()
        cluster.run_until(lambda: edited.raft.status().changed_replay)

        assert not RaftInternals(edited.raft).refusal.is_active


class Salted(HashedTill):
    def digest(self):
        return b"new" + super().digest()


@pytest.mark.parametrize(
    ("release", "count", "answer"),
    [(partial(HashedTill, price=2), 1, None), (Salted, 3, 1)],
    ids=["changed state", "changed digest"],
)
def test_first_read_after_a_replay_with_another_digest_waits_for_the_verdict(release, count, answer):
    with Tills() as cluster:
        verify(cluster)
        edited = roles(cluster)[-count:]
        cluster.make_fsm = release
        for server in edited:
            cluster.crash(server)
        for server in edited:
            cluster.restart(server)

        assert cluster.answers()[edited[0].id] == answer


def test_changed_code_records_no_hash_that_would_acquit_its_next_replay():
    with Tills(1, partial(HashedTill, wording="{}")) as cluster:
        for _ in range(2):
            cluster.deploy("n1", price=2)
            cluster.run(4)
            assert cluster.answers() == {"n1": None}

        cluster.deploy("n1")
        assert cluster.answers() == {"n1": 1}
