"""A follower's read needs a read index that was requested after the read began."""

from dataclasses import replace

import pytest

from pyraft.messages import AppendEntriesRequest, ReadIndexRequest, ReadIndexResponse
from pyraft.transport.base import IncomingRpc
from tests.support.read_scripts import LEADER_READS, PATHS, ROUNDS, TIMEOUT, calls, streams


@pytest.mark.parametrize("path", PATHS)
def test_isolated_follower_serves_no_read(script, path):
    cluster = script(3, path)
    assert cluster.read("n3").is_done
    cluster.partition(["n3"])
    cluster.write("n1")
    cluster.read_all("n3")
    cluster.network.reset("n3:7000", "n1:7000")
    cluster["n3"].campaign()  # It now knows no leader.
    cluster.run(0.05)
    cluster.finish()


@pytest.mark.parametrize("path", ROUNDS)
def test_follower_and_leader_are_no_quorum_of_five(script, path):
    cluster = script(5, path)
    cluster.depose("n3", "n4", "n5")
    cluster.read_all("n2")
    cluster.finish()


@pytest.mark.parametrize("delay", [0, 1.1 * TIMEOUT], ids=["within its round", "in a later round"])
def test_late_read_index_serves_no_later_read(script, delay):
    cluster = script()
    cluster.read("n3")
    cluster.delay_responses("n3")
    cluster.read("n3")
    cluster.hold("n3-main")
    cluster.write("n1")
    cluster.read_all("n3")
    cluster.run(delay)
    cluster.deliver_responses("n3")
    cluster.finish()


def test_read_index_for_an_expired_read_serves_no_later_read(script):
    cluster = script()
    cluster.read("n3")
    cluster.delay_responses("n3")
    assert cluster["n3"].read_index(0.005).exception(TIMEOUT)
    cluster.hold("n3-main")
    cluster.write("n1")
    cluster.read("n3")
    cluster.deliver_responses("n3")
    cluster.finish()


@pytest.mark.parametrize("path", ROUNDS)
def test_late_request_confirms_only_its_own_read(script, path):
    cluster = script(3, path)
    cluster.hold(calls("n1", "n2"))
    cluster.read("n2")
    cluster.depose("n3", "n2")
    cluster.read_all("n1", LEADER_READS)
    cluster.release(calls("n1", "n2"))
    cluster.read_all("n1", LEADER_READS)
    cluster.finish()


@pytest.mark.parametrize("sender", ["later term", "earlier term", "no term", "replaced server", "stranger"])
def test_deposed_leader_gives_no_read_index_for_a_request_that_proves_nothing(script, sender):
    cluster = script()
    header, term = cluster["n2"]._node.context.header, cluster["n1"].term
    request = {
        "later term": ReadIndexRequest(header, term + 1),
        "earlier term": ReadIndexRequest(header, term - 1),
        "no term": ReadIndexRequest(header, 0),
        "replaced server": ReadIndexRequest(replace(header, addr="n2:7001"), term),
        "stranger": ReadIndexRequest(replace(header, id="n9"), term),
    }[sender]
    cluster.depose("n3", "n2")
    responses = []
    cluster["n1"]._node.receive(IncomingRpc(request, responses.append))
    cluster.heal()
    cluster.run_until(lambda: responses, TIMEOUT)
    assert not isinstance(responses[0], ReadIndexResponse), "the index precedes an acknowledged write"


def test_former_leader_gives_no_read_index(script):
    cluster = script(5)
    cluster.depose("n3", "n4", "n5")
    cluster.hold(calls("n1", "n3"), calls("n2", "n3"), streams("n2"))
    cluster.heal()
    assert cluster.read("n1", "verify_leader").is_done
    cluster.read_all("n2")
    cluster.finish()


def test_snapshot_at_the_read_index_or_just_before_it_does_not_block_the_read(script):
    cluster = script()
    cluster.read("n3")
    cluster["n3"].snapshot().result(TIMEOUT)
    cluster.restart("n3")
    cluster.read("n1", "verify_leader")
    assert cluster.read("n3", "read").is_done
    cluster.elect("n2", "n3")
    assert cluster.read("n3").is_done


def test_heartbeat_of_an_earlier_term_is_not_acknowledged_although_its_sender_leads_again(script):
    cluster = script()
    header, term = cluster["n1"]._node.context.header, cluster["n1"].term
    cluster.elect("n2", "n3")
    cluster.elect("n1", "n3")
    responses = []
    cluster["n3"]._node.receive(IncomingRpc(AppendEntriesRequest(header, term), responses.append))
    cluster.settle()
    assert responses[0].term > term and not responses[0].success


def test_late_read_index_does_not_expose_a_state_machine_that_has_failed(script):
    cluster = script(2)
    cluster.read("n2")
    cluster.delay_responses("n2")
    cluster.scheduler.unhold(streams("n2"))
    read = cluster["n2"].read_index()
    cluster.settle()
    cluster.hold("n2-fsm")
    for _ in range(2):  # The second request announces the commit of the first.
        cluster.write("n1")
    cluster.hold("n2-main")
    cluster.servers["n2"].fsm_error = MemoryError()
    cluster.release("n2-fsm")
    cluster.deliver_responses("n2")
    assert read.exception(TIMEOUT), "the state may hold half a command"
