"""Direct rounds while a thread is descheduled inside ``AppendPipeline.send``."""

import pytest

from pyraft.core.reads.direct import ROUND_TIMEOUT
from pyraft.testing.sim.rpc import SimPipeline
from tests.support.read_scripts import streams


@pytest.fixture
def cluster(script):
    return script(2)


@pytest.fixture
def pause_in_send(cluster, monkeypatch):
    """A function that holds the next thread with the given name after its request has left."""
    send, busy, to_pause = SimPipeline.send, set(), []

    def send_alone(pipeline, request):
        assert pipeline not in busy, "transports may assume that only one thread sends at a time"
        busy.add(pipeline)
        try:
            send(pipeline, request)
            if to_pause and cluster.scheduler.current.name.endswith(to_pause[0]):
                cluster.hold(to_pause.pop())
                cluster.scheduler.sleep(0)
        finally:
            busy.remove(pipeline)

    monkeypatch.setattr(SimPipeline, "send", send_alone)
    yield to_pause.append
    assert not to_pause, "the thread never sent a request"


def provoke_probe(cluster):
    cluster.hold(streams("n1"))
    cluster.read("n1")
    cluster.run(2 * ROUND_TIMEOUT)
    cluster.release(streams("n1"))
    cluster.run(0.3)


def test_no_probe_is_sent_while_a_round_is_being_sent(cluster, pause_in_send):
    pause_in_send("n1-user")
    provoke_probe(cluster)
    cluster.finish()


def test_no_round_is_sent_while_a_probe_is_being_sent(cluster, pause_in_send):
    pause_in_send("n1-beat-n2")
    provoke_probe(cluster)
    cluster.read("n1")
    cluster.finish()


def test_sender_starts_a_direct_round_for_the_reads_that_arrived_meanwhile(cluster, pause_in_send):
    cluster.read("n1")  # From now on, the read thread watches the deadline of the rounds.
    cluster.hold("n1-main")
    pause_in_send("n1-user")
    cluster.read("n1")
    cluster.run(2 * ROUND_TIMEOUT)  # The deadline of that round must not apply to the next reads.
    reads = [cluster["n1"].read_index() for _ in range(2)]
    cluster.settle()
    cluster.release("n1-user")
    assert all(read.done() for read in reads)


def test_later_reads_do_not_keep_a_read_waiting_for_a_stuck_sender(cluster, pause_in_send):
    cluster.read("n1")  # From now on, the read thread watches the deadline of the rounds.
    pause_in_send("n1-user")
    cluster.read("n1")
    reads = []
    for _ in range(3):
        reads.append(cluster["n1"].read_index())
        cluster.run(0.6 * ROUND_TIMEOUT)
    assert reads[0].done()
    cluster.finish()
