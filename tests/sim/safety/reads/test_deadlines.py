"""Every read ends: with a result, at its own deadline, or at shutdown."""

import pytest

from pyraft import ConfigError, RaftFuture, RaftShutdownError, ReadTimeoutError, UnsupportedProtocolError
from pyraft.core.reads.reader import ReadIndexThread
from pyraft.core.reads.rounds import ReadIndexRounds
from pyraft.messages import ReadIndexRequest, TimeoutNowResponse
from pyraft.runtime.limits import Limits
from pyraft.transport.base import IncomingRpc, OtherClusterError
from tests.support.nodes import server
from tests.support.read_scripts import ROUNDS, TIMEOUT, streams


def intercept_requests(cluster, respond):
    def call(request, send):
        return respond(send) if isinstance(request, ReadIndexRequest) else send()

    cluster.network.call_filter = call


@pytest.mark.parametrize("path", ROUNDS)
@pytest.mark.parametrize("reason", ["no leader confirmed", "has not applied it yet"])
def test_each_read_times_out_at_its_own_deadline(script, path, reason):
    cluster = script(2, path)
    if reason == "no leader confirmed":
        cluster.partition(["n1"])
    else:
        cluster.hold("n1-fsm")
        cluster.write("n2", forward=True)
    start, reads = cluster.now, {}
    for timeout in (0.08, 0.1, 0.07, 0.01):
        reads[timeout] = cluster["n1"].read_index(timeout)
        cluster.settle()
    patient = [cluster["n1"].read_index(100), cluster["n1"].when_applied(100, 100)]
    for timeout, read in sorted(reads.items()):
        assert not read.done()
        cluster.run(start + timeout + 0.005 - cluster.now)
        assert isinstance(read.exception(0), ReadTimeoutError) and reason in str(read.exception(0))
    assert not any(future.done() for future in patient)


def test_short_deadline_does_not_end_the_round_of_another_read(script):
    cluster = script(2)
    cluster.network.slow("n2:7000", "n1:7000", 0.05)
    hasty, patient = cluster["n2"].read_index(0.04), cluster["n2"].read_index(0.07)
    assert patient.result(TIMEOUT) and hasty.exception(0)


def test_rounds_adapt_to_a_slow_leader(script):
    cluster = script(2, "regular")

    def respond_slowly(send):
        cluster.scheduler.sleep(1.1 * TIMEOUT)
        return send()

    intercept_requests(cluster, respond_slowly)
    cluster["n2"].read(lambda: None).result(3 * TIMEOUT)


def test_lost_request_is_repeated(script):
    cluster = script(2)
    cluster.block("n2", "n1")
    read = cluster["n2"].read_index()
    cluster.settle()
    cluster.heal()
    read.result(1.1 * TIMEOUT)
    reads = [cluster["n2"].read_index()]
    cluster.delay_responses("n2")
    cluster.settle()
    reads.append(cluster["n2"].read_index())
    cluster.settle()
    cluster.deliver_responses("n2")
    assert all(read.done() for read in reads), "only a failed round delays the next one"


@pytest.mark.parametrize(
    ("outcome", "text"),
    [
        (UnsupportedProtocolError("unknown method"), "does not support ReadIndex"),
        (OtherClusterError("another cluster"), "another cluster"),
        (None, "no leader confirmed"),
    ],
)
def test_read_fails_with_the_reason_why_it_got_no_index(script, outcome, text):
    def respond(send):
        if outcome is None:
            return TimeoutNowResponse(send().header)
        raise outcome

    cluster = script(2)
    intercept_requests(cluster, respond)
    assert text in str(cluster["n2"].read_index(0.01).exception(TIMEOUT))


def test_leader_with_a_full_backlog_rejects_a_request_so_that_it_is_repeated(script):
    cluster = script(3, "regular")
    cluster["n1"].demote_voter("n3").result(TIMEOUT)
    cluster.use_limits(Limits(direct_reads=0, waiting_rpc_bytes=1))
    cluster.hold("n1-main")
    request, responses = ReadIndexRequest(cluster["n3"]._node.context.header), []
    for _ in range(2):
        cluster["n1"]._node.receive(IncomingRpc(request, responses.append, 100))
    assert len(responses) == 1 and "is busy" in str(responses[0])


@pytest.mark.parametrize("path", ROUNDS)
def test_each_round_starts_and_ends_without_a_timer(script, path):
    cluster = script(2, path)
    cluster.delay_responses("n1")
    reads = cluster.read_all("n1", ["verify_leader", "verify_leader", "read_index", "read"])
    cluster.deliver_responses("n1")
    assert all(read.is_done for read in reads)


def test_lease_serves_every_kind_of_read_without_a_round(script):
    cluster = script(2, "lease")
    cluster.hold("n1-beat-*", streams("n1"))
    assert cluster.read("n1", "read").is_done and cluster.read("n2").is_done
    assert cluster.read("n2", "verify_leader").value is None
    with pytest.raises(ConfigError):
        cluster["n1"].read_index("soon")


@pytest.mark.parametrize("id", ["n1", "n2"])
def test_shutdown_fails_the_reads_in_every_queue(script, id):
    cluster = script(2)
    cluster.partition(["n1"])
    reads = [cluster[id].read_index()]
    cluster.settle()
    cluster.hold(f"{id}-read")
    reader = cluster[id]._node.reader
    cluster[id].shutdown()
    cluster.settle()
    # A caller and the FSM thread had passed their checks before the shutdown began.
    reads += [RaftFuture(cluster.world), RaftFuture(cluster.world)]
    reader.submit(reads[1], None)
    reader.resubmit(reads[2:])
    cluster.release(f"{id}-read")
    assert all(isinstance(read.exception(TIMEOUT / 10), RaftShutdownError) for read in reads)


def test_read_expires_when_a_coarse_clock_shows_exactly_its_deadline(script, monkeypatch):
    cluster = script(2)
    clock = cluster.servers["n2"].clock
    now = clock.read()
    monkeypatch.setattr(clock, "read", lambda: now)
    assert isinstance(cluster["n2"].read_index(0).exception(0.001), ReadTimeoutError)


@pytest.mark.parametrize("is_deferred", [False, True])
def test_follower_that_reads_is_also_sent_the_commit_index(script, is_deferred):
    cluster = script(3, "lease")
    cluster.crash("n1", power_loss=True)
    cluster.hold("n2-repl-*")
    cluster.elect("n2", "n3")
    cluster.delay_responses("n3")
    cluster.scheduler.unhold(streams("n3"))
    if is_deferred:
        cluster.read("n3")
    cluster.release("n2-repl-*")
    cluster.read("n3")
    assert cluster["n3"].commit_index == cluster["n2"].commit_index


def test_response_that_arrives_during_shutdown_strands_no_read(script):
    cluster = script(2)
    cluster.delay_responses("n2")
    read = cluster["n2"].read(lambda: None)
    cluster.settle()
    cluster.hold("n2-read")
    cluster["n2"].shutdown()
    cluster.settle()
    cluster.deliver_responses("n2")
    cluster.release("n2-read")
    assert isinstance(read.exception(0), RaftShutdownError)


def test_round_ends_at_its_deadline_while_the_main_thread_is_stuck(script):
    cluster = script(1, "lease")
    before = cluster["n1"].metrics()["read_round_seconds_count"]
    cluster.hold("n1-main")
    cluster.read("n1", "read")
    cluster.run(1.1 * TIMEOUT)
    assert cluster["n1"].metrics()["read_round_seconds_count"] == before + 1
    cluster.finish()


def test_round_may_end_during_the_step_down_of_a_leader_that_never_followed(script, monkeypatch):
    cluster, fail_all = script(3, "regular"), ReadIndexRounds.fail_all

    def fail_and_pause(rounds, make_error):
        monkeypatch.undo()
        fail_all(rounds, make_error)
        cluster.scheduler.sleep(0.001)

    monkeypatch.setattr(ReadIndexRounds, "fail_all", fail_and_pause)
    cluster.depose("n2", "n3")
    cluster.read("n1")
    cluster.finish()


def test_shutdown_fails_a_read_although_the_read_thread_could_not_start():
    node = server()
    reader, read = ReadIndexThread(node), RaftFuture(node.runtime)
    reader.submit(read, None)
    reader.stop()
    reader.abandon()
    node.notifier.abandon()
    assert isinstance(read.exception(0), RaftShutdownError)
