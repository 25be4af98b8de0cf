"""When a member hashes its state although nobody has asked: after a restart, alone, and at a stop."""

from functools import partial

import pytest

from tests.support.simulated import follower
from tests.support.tills import HashedTill, Till, Tills


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_edited_member_is_convicted_within_seconds_of_its_first_command(has_snapshot):
    with Tills() as cluster:
        edited = follower(cluster)
        if has_snapshot:
            edited.raft.snapshot().result(5)
        cluster.deploy(edited, price=2)
        cluster.sell(3)

        assert cluster.answers() == {"n1": 2, "n2": 2, "n3": 2, edited.id: None}


def test_early_runs_become_rarer_and_skip_an_unchanged_state():
    with Tills() as cluster:
        restarted = follower(cluster)
        assert restarted.fsm.hashes == 0
        cluster.deploy(restarted)
        cluster.run(6)
        assert restarted.fsm.hashes == 1

        for _ in range(30):
            cluster.sell(1)
        assert 10 < restarted.fsm.hashes < 22 and set(cluster.answers().values()) == {31}


@pytest.mark.parametrize(("padding", "interval"), [(2 << 20, 300), (0, 0)], ids=["large", "disabled"])
def test_restart_causes_no_early_run(padding, interval):
    with Tills(fsm=partial(HashedTill, padding=padding), verify_interval=interval) as cluster:
        restarted = follower(cluster)
        restarted.raft.snapshot().result(5)
        cluster.deploy(restarted)
        cluster.sell(4)

        assert restarted.fsm.hashes == 0


def test_early_run_leaves_the_report_of_a_reworded_result():
    with Tills() as cluster:
        edited = follower(cluster)
        edited.raft.snapshot().result(5)
        cluster.deploy(edited, wording="done")
        cluster.sell(5)

        assert [report.members for report in edited.raft.status().divergences] == [(edited.id,)]
        assert set(cluster.answers().values()) == {2}


@pytest.mark.parametrize("fsm", [Till, HashedTill])
@pytest.mark.parametrize(("change", "answer"), [({"price": 2}, None), ({"wording": "now {}"}, 1)])
def test_single_member_judges_its_replay_after_a_kill(fsm, change, answer):
    with Tills(1, partial(fsm, wording="{}")) as cluster:
        cluster.crash("n1")
        cluster.deploy("n1", **change)

        assert cluster.answers() == {"n1": answer}


def test_single_member_hashes_a_larger_state_only_at_the_interval():
    with Tills(1, partial(HashedTill, padding=2 << 20), verify_interval=10) as cluster:
        (single,) = cluster.servers.values()
        single.raft.snapshot().result(5)
        single.fsm.hashes = 0
        cluster.sell(4)
        assert single.fsm.hashes == 0
        cluster.run(20)
        assert single.fsm.hashes == 1


@pytest.mark.parametrize(("objects", "hashes"), [(10**5, 1), (10**7, 0)])
def test_stop_after_a_long_log_hashes_only_in_a_small_process(objects, hashes, monkeypatch):
    monkeypatch.setattr("sys.getallocatedblocks", lambda: objects)
    with Tills(1, verify_interval=0) as cluster:
        (single,) = cluster.servers.values()
        fsm = single.fsm
        for _ in range(8):
            cluster.apply(bytes(300_000))
        single.raft.shutdown().result(10)

        assert fsm.hashes == hashes
