"""A lease ends before any other leader can be elected.

Each script cuts the leader off, elects a successor as early as the voters allow, writes there, and reads at the
former leader. Its main thread is paused, so that no step-down hides a lease that lasts too long.
"""

from dataclasses import replace

import pytest

from pyraft import RaftFuture, TransportError
from pyraft.core.reads.lease import is_free_to_elect
from pyraft.core.state.events import ReadIndexRequested, TransferRequested
from pyraft.messages import GIVES_LEASE_BACK, AppendEntriesRequest, RequestVoteRequest, TimeoutNowRequest
from tests.support.read_scripts import LEADER_READS, TIMEOUT, calls, streams

NO_GRANTS = {"lease_reads": False}
SHORT = {"heartbeat_timeout": TIMEOUT / 5, "leader_lease_timeout": TIMEOUT / 5}


def overthrow(cluster, candidate, *voters, leader="n1"):
    cluster.hold(f"{leader}-main")
    cluster.partition([candidate, *voters])
    for voter in voters:
        # A refused connection makes the voter forget the leader, so that only its grant restrains it.
        if watched := cluster[voter]._node.watch_leader():
            watched[1]()
    cluster[candidate].campaign()

    def successor():
        return next((id for id in (candidate, *voters) if cluster[id].leader_id == id), None)

    cluster.run_until(successor, 8 * TIMEOUT)
    cluster.write(successor())
    cluster.read_all(leader, LEADER_READS)
    cluster.release(f"{leader}-main")


@pytest.fixture
def cluster(script):
    """A cluster whose lease rests on the grant of n2 alone. n3 asks for votes often, and without a pre-vote."""
    eager = SHORT | {"election_timeout": TIMEOUT / 5, "pre_vote": False}
    cluster = script(3, "lease", {"n3": NO_GRANTS | eager})
    assert cluster["n1"].read_index().done()
    return cluster


def test_voter_elects_no_other_server_during_its_grant(cluster):
    overthrow(cluster, "n3", "n2")


@pytest.mark.parametrize("pre_vote", [True, False])
def test_voter_does_not_elect_itself_during_its_grant(script, pre_vote):
    overthrow(script(3, "lease", {"n2": {"pre_vote": pre_vote}, "n3": NO_GRANTS}), "n2", "n3")


@pytest.mark.parametrize("settings", [{}, NO_GRANTS, SHORT], ids=["same", "disabled", "shorter"])
def test_grant_survives_restarts_with_any_settings(cluster, settings):
    cluster.servers["n2"].settings = settings
    for _ in range(2):
        cluster.crash("n2", power_loss=True)
        cluster.restart("n2")
        # An old heartbeat reaches the main thread, which must not store a shorter duration yet.
        heartbeat = AppendEntriesRequest(cluster["n1"]._node.context.header, cluster["n1"].term)
        cluster.network.deliver_again("n1:7000", "n2:7000", heartbeat, 0)
        cluster.settle()
    overthrow(cluster, "n3", "n2")


@pytest.mark.parametrize("settings", [NO_GRANTS, SHORT], ids=["none", "shorter"])
def test_leader_relies_only_on_the_duration_that_was_granted(script, settings):
    overthrow(script(3, "lease", {"n2": settings, "n3": NO_GRANTS}), "n2", "n3")


def reload_timeout(cluster, id, seconds):
    cluster[id].reload_config(replace(cluster[id].reloadable_config(), heartbeat_timeout=seconds))
    cluster.run(0.2 * TIMEOUT)  # the longest interval between heartbeats


def test_longer_grant_after_a_reload_survives_a_restart(script):
    cluster = script(3, "lease", {"n2": SHORT, "n3": NO_GRANTS})
    reload_timeout(cluster, "n2", TIMEOUT)
    cluster.partition(["n1"])
    cluster.restart("n2")
    overthrow(cluster, "n2", "n3")


def test_shorter_grant_after_a_reload_does_not_end_the_earlier_one(script):
    cluster = script(3, "lease", {"n2": {"leader_lease_timeout": TIMEOUT / 5}, "n3": NO_GRANTS})
    cluster.block("n2", "n1")
    reload_timeout(cluster, "n2", TIMEOUT / 5)
    overthrow(cluster, "n2", "n3")


def test_each_heartbeat_renews_the_grant_and_the_lease_allows_for_clock_drift(script):
    cluster = script(3, "lease", {"n3": NO_GRANTS})
    cluster.servers["n1"].clock.drift(0.9)
    cluster.servers["n2"].clock.drift(1.1)
    cluster.run(0.4 * TIMEOUT)
    assert cluster["n1"].read_index().done()
    overthrow(cluster, "n2", "n3")


def test_lease_counts_from_the_request_and_not_from_a_late_response(script):
    cluster = script(3, "lease", {"n3": NO_GRANTS})
    cluster.delay_responses("n1")
    cluster.run(0.6 * TIMEOUT)
    cluster.partition(["n1"])
    cluster.deliver_responses("n1")
    overthrow(cluster, "n2", "n3")


def test_acknowledged_entries_do_not_extend_the_lease(script):
    cluster = script(3, "lease", {"n3": NO_GRANTS})
    cluster.hold("n1-beat-*")
    cluster.run(0.6 * TIMEOUT)
    cluster.write("n1")
    overthrow(cluster, "n2", "n3")


def test_lease_expires_while_the_machine_is_suspended(script):
    cluster = script(3, "lease")
    leader = cluster.servers["n1"]
    cluster.freeze(leader)
    cluster.run(0.9 * TIMEOUT)
    cluster.depose("n2", "n3")
    leader.clock.sleep(leader.frozen_clock)
    cluster.thaw(leader)
    cluster.read_all("n1", LEADER_READS)


def test_grants_of_a_minority_are_no_lease(script):
    cluster = script(5, "lease", dict.fromkeys(["n3", "n4", "n5"], NO_GRANTS))
    cluster.depose("n3", "n4", "n5")
    cluster.read_all("n1", LEADER_READS)
    cluster.read("n2")


def test_grant_of_a_former_voter_no_longer_counts(script):
    cluster = script(5, "lease", {"n4": NO_GRANTS, "n5": NO_GRANTS})
    assert cluster["n1"].read_index().done()
    for id in ("n2", "n3"):
        cluster["n1"].demote_voter(id).result(TIMEOUT)
    cluster.settle()
    cluster.depose("n4", "n5")
    cluster.read_all("n1", LEADER_READS)


def test_leader_that_is_demoting_itself_has_no_lease(script):
    cluster = script(4, "lease", {"n3": NO_GRANTS, "n4": NO_GRANTS})
    cluster.hold(streams("n1"))
    cluster["n1"].demote_voter("n1")
    cluster.settle()
    cluster.depose("n3", "n4")
    cluster.read_all("n1", LEADER_READS)


def test_transfer_ends_the_lease(script):
    cluster = script(3, "lease")

    def isolate_leader(source, target, request):
        if isinstance(request, TimeoutNowRequest):
            cluster.partition(["n1"])

    cluster.network.on_receive = isolate_leader
    cluster["n1"].leadership_transfer("n2")
    cluster.run_until(lambda: cluster["n2"].leader_id == "n2", TIMEOUT / 2)
    cluster.write("n2")
    cluster.read_all("n1", LEADER_READS)
    cluster.finish()


def test_lease_does_not_resume_after_a_failed_transfer(script):
    cluster = script(3, "lease", {"n3": NO_GRANTS})
    delayed = []

    def delay_timeout_now(request, send):
        if not isinstance(request, TimeoutNowRequest):
            return send()
        delayed.append(request)
        raise TransportError("the connection was reset")

    cluster.network.call_filter = delay_timeout_now
    assert cluster["n1"].leadership_transfer("n2").exception(TIMEOUT)
    cluster.run(0.3 * TIMEOUT)
    cluster.hold(calls("n1"), "n1-beat-*")
    cluster.network.deliver_again("n1:7000", "n2:7000", delayed[0], 0)
    cluster.settle()
    cluster.write("n2")
    cluster.read_all("n1", LEADER_READS)


@pytest.mark.parametrize("message", ["release", "TimeoutNow"])
def test_message_from_an_earlier_transfer_releases_no_later_grant(script, message):
    cluster = script(3, "lease", {"n3": NO_GRANTS})
    header, term = cluster["n1"]._node.context.header, cluster["n1"].term
    for source, target in [("n1", "n2"), ("n2", "n1")]:
        cluster[source].leadership_transfer(target).result(TIMEOUT)
        cluster.settle()
    assert cluster["n1"].read_index().done()
    late = {
        "release": AppendEntriesRequest(header, term, lease=GIVES_LEASE_BACK),
        "TimeoutNow": TimeoutNowRequest(header, term),
    }[message]
    cluster.hold(calls("n1"), "n1-beat-*")
    cluster.network.deliver_again("n1:7000", "n2:7000", late, 0)
    cluster.settle()
    overthrow(cluster, "n2", "n3")


def test_voter_grants_no_lease_while_it_stores_a_vote(script):
    cluster = script(3, "lease", {"n3": NO_GRANTS | {"pre_vote": False}})
    cluster.hold("n1-beat-*", "n1-repl-*", "n1-main")
    cluster.run(0.9 * TIMEOUT)
    cluster.servers["n2"].clock.leap(0.1 * TIMEOUT)
    cluster.slow_disk("n2", 0.01, lasting=0.01)
    cluster["n3"].campaign()
    cluster.settle()
    cluster.release("n1-beat-*")
    cluster.run_until(lambda: cluster["n3"].leader_id == "n3", TIMEOUT / 10)
    cluster.write("n3")
    cluster.read_all("n1", LEADER_READS)


@pytest.mark.parametrize("timeout", [TIMEOUT, TIMEOUT / 5], ids=["same timeout", "shorter timeout"])
def test_repeated_vote_request_of_the_holder_does_not_shorten_the_stored_grant(script, timeout):
    cluster = script(3, "lease", {"n2": {"leader_lease_timeout": TIMEOUT / 5}, "n3": NO_GRANTS})
    cluster["n2"].reload_config(replace(cluster["n2"].reloadable_config(), heartbeat_timeout=timeout))
    request = RequestVoteRequest(cluster["n1"]._node.context.header, cluster["n1"].term, 1, 1, False)
    cluster.network.deliver_again("n1:7000", "n2:7000", request, 0.001)
    cluster.run(0.002)
    cluster.restart("n2")
    overthrow(cluster, "n2", "n3")


def test_stored_duration_follows_the_settings_once_no_grant_binds(script):
    cluster = script(3, "lease", {"n2": {"leader_lease_timeout": TIMEOUT / 5}})
    cluster.crash("n1", power_loss=True)
    cluster["n2"].reload_config(replace(cluster["n2"].reloadable_config(), heartbeat_timeout=TIMEOUT / 5))
    cluster.settle()
    cluster.hold("n3-beat-*", "n3-repl-*")
    cluster.elect("n3", "n2")
    assert cluster["n2"]._node.context.state.hard_state.max_lease_s == TIMEOUT / 5


def test_restarted_holder_is_elected_again_during_the_grants(script):
    cluster = script(2, "lease")
    cluster.restart("n1")
    cluster.elect("n1")


def test_grant_from_before_lease_reads_were_disabled_is_not_renewed(script):
    cluster = script(2, "lease")
    cluster.servers["n2"].settings = NO_GRANTS
    cluster.restart("n2")
    cluster.run(0.9 * TIMEOUT)
    assert not cluster["n1"].read_index().done()
    cluster["n1"].leadership_transfer("n2").result(TIMEOUT)
    assert is_free_to_elect(cluster["n2"]._node.context, "n1")


def test_forced_transfer_waits_until_a_quorum_without_the_leader_is_released(script):
    cluster = script(3, "lease")
    cluster.hold(streams("n[23]"), "n1-beat-n3")
    cluster["n1"].barrier()  # The target lacks this entry, so it needs the vote of n3.
    cluster.settle()
    cluster["n1"]._node.submit(TransferRequested(RaftFuture(cluster.world), "n2", None, is_forced=True))
    cluster.settle()
    cluster.release("n1-beat-n3")
    assert cluster["n2"].leader_id == "n2"


def test_request_that_the_lease_confirms_gets_one_response(script):
    cluster, responses = script(2, "lease"), []
    cluster["n1"]._node.context.inbox.put(ReadIndexRequested(responses.append))
    cluster.settle()
    assert responses == [cluster["n1"].commit_index]
