"""Only a quorum of voters, responding in the leader's term to requests sent after a read began, confirms it."""

from fnmatch import fnmatchcase
from types import SimpleNamespace

import pytest

from pyraft.core.reads.direct import ROUND_TIMEOUT
from pyraft.core.state.leadership import Leadership
from pyraft.core.state.node_state import NodeState
from pyraft.messages import AppendEntriesResponse, ReadIndexRequest
from pyraft.transport.base import IncomingRpc
from tests.support.read_scripts import LEADER_READS, ROUNDS, TIMEOUT, calls, streams

each_round = pytest.mark.parametrize("path", ROUNDS)


@each_round
def test_leader_alone_confirms_no_read(script, path):
    cluster = script(3, path)
    cluster.depose("n2", "n3")
    cluster.read_all("n1", LEADER_READS)
    cluster.run(2 * ROUND_TIMEOUT)
    cluster.finish()


@each_round
def test_minority_confirms_no_read_however_often_it_responds(script, path):
    def deliver_twice(message, arrive):
        return (lambda: (arrive(), arrive())) if isinstance(message, AppendEntriesResponse) else arrive

    cluster = script(5, path)
    cluster.depose("n3", "n4", "n5")
    cluster.network.journal = SimpleNamespace(follow=deliver_twice)
    for _ in range(3):  # Each direct round that expires leaves one usable pipeline fewer.
        cluster.read("n1")
        cluster.run(1.5 * ROUND_TIMEOUT)
    cluster.read_all("n1", LEADER_READS)
    cluster.read("n2")
    cluster.network.journal = None
    cluster.finish()


@each_round
@pytest.mark.parametrize("change", ["demote_voter", "remove_server"])
def test_former_voter_confirms_no_read(script, path, change):
    cluster = script(4, path, shutdown_on_remove=False)
    getattr(cluster["n1"], change)("n2").result(TIMEOUT)
    cluster.depose("n3", "n4")
    cluster.read_all("n1", LEADER_READS)
    if change == "demote_voter":
        cluster.read("n2")
    cluster.finish()


@each_round
def test_leader_that_is_demoting_itself_does_not_count_itself(script, path):
    cluster = script(4, path)
    cluster.hold(streams("n1", "n3"), streams("n1", "n4"))
    cluster["n1"].demote_voter("n1")
    cluster.settle()
    cluster.depose("n3", "n4")
    cluster.read_all("n1", LEADER_READS)
    cluster.read("n2")
    cluster.finish()


@each_round
def test_response_in_a_later_term_confirms_no_read(script, path):
    cluster = script(3, path)
    cluster.depose("n3", "n2")
    cluster.partition(["n3"])
    cluster.read("n1")
    cluster.finish()


@pytest.mark.parametrize("thread", ["beat", "repl"])
def test_response_in_a_later_term_is_no_contact_while_the_step_down_is_queued(script, thread):
    cluster = script(3, "regular")
    cluster.hold(streams("n1", "n3"))
    cluster.write("n1")
    cluster.depose("n3", "n2")
    cluster.partition(["n3"])
    cluster.hold(calls("n2"), streams("n2"))
    cluster.read("n1")
    cluster["n1"].barrier()
    cluster.settle()
    cluster.hold("n1-main")
    cluster.release(streams("n1", "n3"))  # This acknowledgment makes the leader count its contacts first.
    cluster.release(calls("n2") if thread == "beat" else streams("n2"))
    cluster.release("n1-main")
    cluster.finish()


@each_round
def test_response_confirms_only_the_reads_that_preceded_its_request(script, path):
    cluster = script(3, path)
    cluster.delay_responses("n1")
    earlier = cluster.read("n1")
    cluster.depose("n2", "n3")
    cluster.read_all("n1", LEADER_READS)
    cluster.deliver_responses("n1")
    assert earlier.is_done
    cluster.finish()


@pytest.mark.parametrize("expired", [1, 2])
@pytest.mark.parametrize("pause", [0, 0.3], ids=["at once", "after heartbeats"])
def test_response_to_an_expired_direct_round_confirms_no_later_read(script, expired, pause):
    cluster = script()
    cluster.hold(streams("n1"))
    for _ in range(expired):
        read = cluster.read("n1")
        cluster.run(1.5 * ROUND_TIMEOUT)
        assert read.is_done
    cluster.run(pause)
    cluster.depose("n2", "n3")
    cluster.read("n1")
    cluster.release(streams("n1"))
    cluster.finish()


def test_response_to_a_round_that_another_peer_broke_confirms_no_later_read(script):
    cluster = script(5)
    cluster.hold(streams("n1"))
    for broken in ("n2", "n4"):
        cluster.read("n1")
        cluster.network.reset("n1:7000", f"{broken}:7000")
        cluster.settle()
    cluster.depose("n3", "n4", "n5")
    cluster.read("n1")
    cluster.release(streams("n1"))
    cluster.finish()


def test_response_to_a_probe_confirms_no_read(script):
    cluster = script()
    cluster["n1"].leadership_transfer("n2").result(TIMEOUT)
    cluster.settle()
    cluster.hold(streams("n2"))
    cluster.open_pipelines("n2")
    cluster.depose("n1", "n3")
    cluster.read("n2")
    cluster.release(streams("n2"))
    cluster.finish()


def test_late_acknowledgment_of_an_entry_confirms_no_read(script):
    cluster = script(3, "regular")
    cluster.delay_responses("n1")
    barrier = cluster["n1"].barrier()
    cluster.settle()
    cluster.depose("n2", "n3")
    cluster.read_all("n1", LEADER_READS)
    cluster.deliver_responses("n1")
    barrier.result(0)
    cluster.finish()


def test_broken_connections_confirm_no_read(script):
    cluster = script()
    cluster.depose("n2", "n3")
    cluster.read_all("n1", LEADER_READS)
    for peer in ("n2", "n3"):
        cluster.network.reset("n1:7000", f"{peer}:7000")
        cluster.read("n1")
    cluster.finish()


def test_new_address_of_a_voter_is_no_contact_with_it(script):
    cluster = script(3, "regular")
    cluster.depose("n3", "n2")
    cluster.hold("n1-beat-*", "n1-repl-*")
    cluster.read("n1")
    cluster.crash("n2")
    cluster.servers["n2"].address = "n2:7001"
    cluster.restart("n2")
    cluster.partition(["n3"])
    cluster["n1"].add_voter("n2", "n2:7001")
    cluster.settle()
    assert cluster.servers["n1"].sessions["n2"].peer.address == "n2:7001"
    cluster.read("n1", "verify_leader")


@each_round
def test_reads_that_are_pending_at_the_step_down_ask_the_new_leader(script, path):
    cluster = script(3, path)
    cluster.hold("n2-beat-n1", "n2-repl-n1")
    cluster.depose("n2", "n3")
    cluster.read_all("n1", LEADER_READS)
    cluster.heal()
    cluster.release("n2-beat-n1")
    cluster.run(2 * ROUND_TIMEOUT)
    cluster.finish()


def test_read_that_is_queued_behind_the_step_down_asks_the_new_leader(script):
    cluster = script(3, "regular")
    cluster.hold("n1-main", "n2-repl-n1")
    cluster.elect("n2", "n3")
    cluster.write("n2")
    cluster.read_all("n1", LEADER_READS)
    cluster.release("n1-main")
    cluster.finish()


@pytest.mark.parametrize("change", ["alive", "term"])
def test_leader_confirms_nothing_once_its_step_down_has_begun(script, monkeypatch, change):
    cluster = script()
    node = cluster["n1"]._node.context
    cluster.pause_after_loading(monkeypatch, Leadership, "commit_index", "receiver")
    request, responses = ReadIndexRequest(cluster["n2"]._node.context.header, cluster["n1"].term), []
    cluster.hold("n1-main")
    cluster.depose("n3", "n2")
    cluster.scheduler.spawn(
        "receiver", lambda: cluster["n1"]._node.receive(IncomingRpc(request, responses.append))
    )
    cluster.settle()
    # Depending on the cause of the step-down, the main thread makes either change first.
    if change == "alive":
        node.leadership.alive = False
    else:
        node.state.adopt_term(node.leadership.term + 1)
    cluster.release("receiver")
    assert not responses


def test_slow_probe_is_not_followed_by_another_whose_response_could_confirm_a_read(script):
    def withhold_on_pipelines(message, arrive):
        def receive():
            if fnmatchcase(cluster.scheduler.current.name, streams("n2")):
                withheld.append(arrive)
            else:
                arrive()

        return receive

    cluster, withheld = script(), []
    cluster.elect("n2", "n3")
    cluster.network.journal = SimpleNamespace(follow=withhold_on_pipelines)
    cluster.open_pipelines("n2")
    cluster.servers["n2"].clock.leap(0.2)
    cluster.read("n2", "verify_leader")
    cluster.depose("n1", "n3")
    assert withheld
    for deliver in withheld:
        deliver()
        cluster.read("n2")


def test_leader_does_not_count_itself_between_its_demotion_and_its_step_down(script, monkeypatch):
    cluster, advance_commit = script(4), NodeState.advance_commit

    def commit_and_pause(state, index):
        advance_commit(state, index)
        if state.server_id == "n1" and not state.configurations.committed.is_voter("n1"):
            monkeypatch.undo()
            cluster.hold("n1-main")
            cluster.scheduler.sleep(0)

    monkeypatch.setattr(NodeState, "advance_commit", commit_and_pause)
    cluster["n1"].demote_voter("n1")
    cluster.settle()
    cluster.depose("n3", "n4")
    assert cluster["n1"].leader_id == "n1"
    cluster.read_all("n1")
    cluster.read("n2")
