"""How renewals reach the leader, and that the future of each one ends."""

import json

import pytest

from pyraft import NotDeliveredError, RaftError, RaftShutdownError
from tests.support.lease_scripts import TTL, LeaseScript
from tests.support.simulated_restores import hold


def record_requests(leader):
    """Return a list that receives the names of each request from another member."""
    rpc, requests = leader.raft._node.leases_channel.rpc, []
    answer = rpc.handler
    rpc.handler = lambda request: requests.append(json.loads(request)) or answer(request)
    return requests


def threads_of(cluster, server):
    return [task.name for task in cluster.scheduler.tasks(server.group) if not task.ended]


def test_a_large_batch_is_split_and_each_name_gets_its_own_result(cluster):
    names = [f"{number:x>{1000 if number % 3 else 1}}" for number in range(450)]
    cluster.restore_holders(names[::3])
    requests = record_requests(cluster.first)
    hold(cluster, cluster.others[0], "-renewals")
    renewals = [cluster.renew_lease(cluster.others[0], name) for name in names]
    cluster.scheduler.unhold("-renewals")

    assert [each.result(TTL) for each in renewals] == [number % 3 == 0 for number in range(450)]
    assert len(requests) == 2


def test_many_callers_share_requests(cluster):
    requests, renewals = record_requests(cluster.first), []
    for _ in range(100):
        renewals += [cluster.renew_lease(cluster.others[0], "a") for _ in range(2)]
        cluster.run(0.001)

    assert all(each.result(TTL) for each in renewals)
    assert len(requests) <= 8


def test_many_callers_that_never_overlap_come_to_share_requests(cluster):
    requests, renewals = record_requests(cluster.first), []
    for _ in range(160):
        renewals.append(cluster.renew_lease(cluster.others[0], "a"))
        cluster.run(0.015)

    assert all(each.result(TTL) for each in renewals)
    assert len(requests) < 120


def test_a_lone_caller_does_not_wait_for_others(cluster):
    start = cluster.now
    for _ in range(20):
        assert cluster.holds(cluster.others[0])

    assert (cluster.now - start) / 20 < 0.01


@pytest.mark.parametrize("counts", [(200, 200), (50, 100, 150, 200)], ids=str)
def test_callers_that_renew_one_name_after_another_rarely_wait_for_each_other(cluster, counts):
    start, ended = cluster.now, []

    def renew_all(count):
        results = [cluster.holds(cluster.others[0]) for _ in range(count)]
        ended.append((all(results), cluster.now))

    for count in counts:
        cluster.scheduler.spawn(f"caller-{count}", lambda count=count: renew_all(count))
    cluster.run(TTL)

    assert [is_held for is_held, _ in ended] == [True] * len(counts)
    assert (ended[-1][1] - start) / 200 < 0.01


@pytest.mark.parametrize("name", ["", 'a"\\\n', "\0", "名前", "\ud800"], ids=ascii)
def test_any_string_is_a_name(cluster, name):
    cluster.join(name)

    assert cluster.holds(cluster.others[0], name)


def test_a_request_that_is_too_large_does_not_end_the_renewals(cluster):
    assert isinstance(cluster.renew_lease(cluster.others[0], "x" * (17 << 20)).exception(TTL), RaftError)
    assert cluster.holds(cluster.others[0])


def test_a_frozen_leader_holds_up_renewals_only_until_it_is_replaced():
    with LeaseScript(ttl=600.0) as cluster:
        cluster.freeze(cluster.first)
        start = cluster.now
        while cluster.renew_lease(cluster.others[0], "a").exception(600):
            cluster.run(0.1)

        assert cluster.now - start < 5


@pytest.mark.parametrize("on_leader", [True, False], ids=["the leader", "a follower"])
def test_a_shutdown_fails_the_waiting_renewals_and_all_later_ones(on_leader):
    with LeaseScript(ttl=600.0) as cluster:
        server = cluster.first if on_leader else cluster.others[0]
        cluster.partition([server])
        renewals = [cluster.renew_lease(server, "a")]
        cluster.run(0.01)
        renewals += [cluster.renew_lease(server, "a") for _ in range(3)]
        cluster.stop(server)

        assert all(isinstance(each.exception(0), RaftError) for each in renewals)
        assert isinstance(cluster.renew_lease(server, "a").exception(0), RaftShutdownError)
        assert threads_of(cluster, server) == []


def test_a_shutdown_while_renewals_are_gathered_ends_the_threads(cluster):
    server = cluster.others[0]
    hold(cluster, server, "-renewals")
    renewal = cluster.renew_lease(server, "a")
    server.raft.shutdown().result(5)
    cluster.run(0.01)
    cluster.scheduler.unhold("-renewals")
    cluster.run(0.1)

    assert isinstance(renewal.exception(0), RaftShutdownError)
    assert threads_of(cluster, server) == []


def test_a_shutdown_during_an_expiry_ends_the_threads(cluster):
    release = cluster.stall_after_decision()
    cluster.partition([cluster.first])
    release()
    cluster.run(0.01)
    cluster.stop(cluster.first)

    assert threads_of(cluster, cluster.first) == []


def test_a_leader_without_leases_is_named_and_ends_no_lease(cluster):
    bare = cluster.others[0]
    cluster._add_leases = lambda server: None
    cluster.restart(bare)
    cluster.join("b")
    cluster.move_to(bare)

    with pytest.raises(NotDeliveredError, match=f"the leader {bare.id} has no Leases"):
        cluster.holds(cluster.first)
    cluster.run(1.3 * TTL)
    cluster.move_to(cluster.first)
    cluster.run(0.8 * TTL)
    assert cluster.listed() == ["a", "b"]
