"""Tests that a call at the wrong time or on the wrong thread fails immediately and leaves the server running.

Covers calls before start, after shutdown, in a forked child, inside the FSM or a callback, on an asyncio
loop, and while the proposal queue is full.
"""

import asyncio
import concurrent.futures
import dataclasses
import io
import math
import os
import subprocess
import sys

import pytest

from pyraft import (
    ConfigError,
    Configuration,
    EnqueueTimeoutError,
    LeadershipLostError,
    Log,
    NotAppliedError,
    NotLeaderError,
    NotStartedError,
    Raft,
    RaftError,
    RaftFuture,
    RaftShutdownError,
    RaftState,
    Server,
    WouldDeadlockError,
)
from pyraft.logstore import InmemStore
from pyraft.messages import RequestVoteRequest, RpcHeader
from pyraft.snapshots import DiscardSnapshotStore, InmemSnapshotStore, SnapshotMeta
from pyraft.testing import local_cluster
from pyraft.transport import GrpcTransport, InmemNetwork, InmemTransport, TcpTransport
from tests.support.clusters import (
    SINGLE_SERVER_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    GatedRecorder,
    Recorder,
    config,
    eventually,
    shorten_timers,
    start_single_server,
)
from tests.support.threads import held_notify_thread


def not_started(id="n1", transport=None, **changes):
    store = InmemStore()
    transport = transport or InmemTransport(InmemNetwork(), "n1.test:1")
    settings = dataclasses.replace(config(SINGLE_SERVER_TIMEOUT, **changes), local_id=id)
    return Raft(settings, Recorder(), store, store, DiscardSnapshotStore(), transport)


CALLS = {
    "apply": lambda raft: raft.apply(b"x"),
    "apply_log": lambda raft: raft.apply_log(Log(data=b"x")),
    "barrier": lambda raft: raft.barrier(),
    "read_index": lambda raft: raft.read_index(),
    "verify_leader": lambda raft: raft.verify_leader(),
    "bootstrap_cluster": lambda raft: raft.bootstrap_cluster(Configuration((Server("n1", "n1.test:1"),))),
    "wait_for_leader": lambda raft: raft.wait_for_leader(),
    "wait_applied": lambda raft: raft.wait_applied(10),
}
PROPERTIES = [
    "state",
    "leader_id",
    "leader_address",
    "term",
    "last_index",
    "commit_index",
    "applied_index",
    "last_contact",
    "failure",
]


def outcome(call, raft, timeout=WAIT_TIMEOUT):
    """Return the error of ``call``, whether it is raised directly or set on the future."""
    try:
        future = call(raft)
    except RaftError as error:
        return error
    return future.exception(timeout)


# -- before start, after shutdown --------------------------------------------------------------


def test_read_during_a_failed_start_fails(monkeypatch):
    transport, reads = InmemTransport(InmemNetwork(), "n1.test:1"), []

    def read_and_fail(raft):
        reads.append(raft.read_index())
        raise RuntimeError("cannot attach")

    monkeypatch.setattr(transport, "attach", read_and_fail)
    with pytest.raises(RuntimeError, match="cannot attach"):
        not_started(transport=transport).start()

    assert isinstance(reads[0].exception(WAIT_TIMEOUT), RaftShutdownError)


@pytest.mark.parametrize("name", CALLS)
def test_every_call_before_start_raises_not_started(name):
    raft = not_started()

    with pytest.raises(NotStartedError) as raised:
        CALLS[name](raft)

    assert isinstance(raised.value, NotAppliedError)
    assert "n1" in str(raised.value)
    assert "call start()" in str(raised.value)
    raft.shutdown().result(timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize("name", CALLS)
def test_every_call_after_shutdown_fails_immediately(name):
    raft = start_single_server()
    raft.shutdown().result(timeout=WAIT_TIMEOUT)

    error = outcome(CALLS[name], raft, timeout=0)

    assert type(error) is RaftShutdownError
    assert error.outcome_unknown is False
    assert "shut down" in str(error)
    assert "open it again" in str(error)


def test_properties_and_stats_are_readable_in_every_state():
    raft = not_started()
    for when in ("before start", "running", "after shutdown"):
        for name in PROPERTIES:
            getattr(raft, name)
        assert raft.stats()["state"] == str(raft.state), when
        assert raft.metrics(), when
        assert "n1" in repr(raft), when
        if when == "before start":
            raft.start()
        elif when == "running":
            raft.shutdown().result(timeout=WAIT_TIMEOUT)
    assert raft.state is RaftState.SHUTDOWN
    assert raft.wait_stopped(timeout=0)


def test_second_start_is_harmless_and_start_after_shutdown_is_rejected():
    raft = start_single_server()
    raft.start()
    assert raft.apply(b"x").result(timeout=WAIT_TIMEOUT) == 1
    raft.shutdown().result(timeout=WAIT_TIMEOUT)
    with pytest.raises(RaftShutdownError):
        raft.start()


@pytest.mark.parametrize(
    "make",
    [
        lambda: InmemTransport(InmemNetwork(), "n1.test:1"),
        lambda: TcpTransport("127.0.0.1:0"),
        lambda: GrpcTransport("127.0.0.1:0"),
    ],
    ids=["inmem", "tcp", "grpc"],
)
def test_transport_in_use_is_rejected_and_first_server_continues(make, tmp_path):
    transport = make()
    address = transport.local_address
    first = not_started("n1", transport)
    first.start()

    with pytest.raises(
        ConfigError, match=f"transport at {address} is already in use by server n1. Create a separate"
    ):
        not_started("n2", transport)
    with pytest.raises(ConfigError, match="in use by server n1"):
        Raft.open(str(tmp_path), id="n2", fsm=Recorder(), transport=transport)

    vote = RequestVoteRequest(RpcHeader("n3", "n3.test:1"), 1, 0, 0)
    assert transport.call(Server("n1", address), vote, WAIT_TIMEOUT).header.id == "n1"
    first.shutdown().result(timeout=WAIT_TIMEOUT)
    assert transport.in_use_by is None


# -- timeouts --


def test_timed_out_wait_does_not_cancel_command():
    fsm = GatedRecorder()
    raft = start_single_server(fsm)
    future = raft.apply(b"slow")
    fsm.inside.wait(WAIT_TIMEOUT)

    for wait in (future.result, future.exception):
        with pytest.raises(TimeoutError, match=r"not done after 0.01 s; the operation is still in progress"):
            wait(timeout=0.01)
    assert concurrent.futures.wait([future], timeout=0.01).not_done == {future}
    assert future.cancel() is False
    with pytest.raises(TimeoutError, match=r"n1 did not apply index 3 within .*\(applied index: 2\)"):
        raft.wait_applied(3, timeout=0.01)

    fsm.gate.set()
    assert future.result(timeout=WAIT_TIMEOUT) == 1
    assert fsm.applied == [b"slow"]
    raft.wait_applied(future.index, timeout=WAIT_TIMEOUT)
    raft.shutdown().result(timeout=WAIT_TIMEOUT)


def test_wait_for_leader_timeout_names_required_voters():
    with Cluster() as cluster:
        cluster.start("n1")
        with pytest.raises(TimeoutError) as raised:
            cluster.members["n1"].raft.wait_for_leader(timeout=0.05)
        for words in (
            "n1 has no known leader after 0.05 s",
            "quorum of the voters (n1, n2, n3)",
            "reach each other",
        ):
            assert words in str(raised.value)

        cluster.start().leader()
        cluster.members["n1"].raft.wait_for_leader(timeout=WAIT_TIMEOUT)


# -- very large and invalid timeouts --


def restore_nothing(raft, timeout):
    meta = SnapshotMeta("of nobody", 1, 1, Configuration((Server("n1", "n1.test:1"),)), 1, size=0)
    return raft.restore(meta, io.BytesIO(), timeout)


TIMED_CALLS = {
    "apply": lambda raft, timeout: raft.apply(b"x", timeout),
    "barrier": lambda raft, timeout: raft.barrier(timeout),
    "read_index": lambda raft, timeout: raft.read_index(timeout),
    "add_voter": lambda raft, timeout: raft.add_voter("n1", "n1.test:1", timeout=timeout),
    "restore": restore_nothing,
    "wait_for_leader": lambda raft, timeout: raft.wait_for_leader(timeout),
    "wait_applied": lambda raft, timeout: raft.wait_applied(1, timeout),
    "shutdown": lambda raft, timeout: raft.shutdown(timeout),
}


@pytest.mark.parametrize(
    "timeout", [math.inf, sys.maxsize, 1e10, 10**400], ids=["inf", "maxsize", "1e10", "10**400"]
)
def test_huge_timeout_behaves_like_no_timeout(timeout):
    with Cluster(
        ["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_snapshots=InmemSnapshotStore
    ) as cluster:
        raft = cluster.start().leader().raft

        for name, call in TIMED_CALLS.items():
            answer = call(raft, timeout)
            if isinstance(answer, RaftFuture):
                assert answer.exception(timeout=WAIT_TIMEOUT) is None, name

        assert raft.wait_stopped(timeout)
        assert raft.failure is None


@pytest.mark.parametrize("timeout", [math.nan, "5", True], ids=repr)
def test_non_numeric_timeout_is_rejected_on_calling_thread(timeout):
    with local_cluster(Recorder, 1) as [raft]:
        for call in TIMED_CALLS.values():
            with pytest.raises(
                ConfigError, match=f"timeout must be a number of seconds.* None for no limit, got {timeout!r}"
            ):
                call(raft, timeout)

        assert raft.apply(b"it goes on").result(timeout=WAIT_TIMEOUT) == 1


# -- full proposal queue --


class FullQueue:
    """A leader whose proposal queue is full, so that it accepts no more commands.

    Only one entry may be ahead of the FSM. The FSM is blocked on that entry, and the queue holds two more.
    """

    def __init__(self):
        self.fsm = GatedRecorder()
        self.raft = start_single_server(self.fsm, max_uncommitted_entries=1, max_proposals=2)
        self.futures = [self.raft.apply(b"in the fsm", timeout=WAIT_TIMEOUT)]
        self.fsm.inside.wait(WAIT_TIMEOUT)
        eventually(lambda: not self.raft.metrics()["proposals_waiting"], "the command left the queue")
        self.futures += [self.raft.apply(b"waits %d" % n, timeout=WAIT_TIMEOUT) for n in range(2)]

    def finish(self, *applied):
        self.fsm.gate.set()
        concurrent.futures.wait(self.futures, timeout=WAIT_TIMEOUT)
        assert [future.exception(timeout=0) for future in self.futures] == [None] * 3
        assert self.fsm.applied == [b"in the fsm", b"waits 0", b"waits 1", *applied]
        self.raft.shutdown().result(timeout=WAIT_TIMEOUT)


def test_apply_on_full_queue_waits_until_its_timeout():
    stuck = FullQueue()

    error = stuck.raft.apply(b"one too many", timeout=0.05).exception(timeout=0)

    assert type(error) is EnqueueTimeoutError
    assert isinstance(error, NotAppliedError)
    assert isinstance(error, TimeoutError)
    for words in ("2 commands", "0.05 s", "Retry later", "max_proposals"):
        assert words in str(error)
    stuck.finish()


def test_blocked_apply_proceeds_once_queue_has_capacity():
    stuck = FullQueue()
    got = concurrent.futures.ThreadPoolExecutor(1).submit(stuck.raft.apply, b"patient", None)
    eventually(lambda: stuck.raft._proposals._waiting, "the caller waits for capacity")

    stuck.fsm.gate.set()

    assert got.result(timeout=WAIT_TIMEOUT).result(timeout=WAIT_TIMEOUT) == 4
    stuck.finish(b"patient")


def test_blocked_apply_fails_on_shutdown():
    stuck = FullQueue()
    got = concurrent.futures.ThreadPoolExecutor(1).submit(stuck.raft.apply, b"too late", None)
    eventually(lambda: stuck.raft._proposals._waiting, "the caller waits for capacity")

    stopped = stuck.raft.shutdown()

    error = got.result(timeout=WAIT_TIMEOUT).exception(timeout=WAIT_TIMEOUT)
    assert type(error) is RaftShutdownError
    assert error.outcome_unknown is False
    stuck.fsm.gate.set()
    stopped.result(timeout=WAIT_TIMEOUT)


def test_apply_from_callback_on_full_queue_fails_immediately():
    """The callback runs on the FSM thread, so waiting for capacity would prevent the queue from draining."""
    stuck = FullQueue()
    seen = []

    def again(done):
        for n in range(3):
            future = stuck.raft.apply(b"again %d" % n, timeout=None)
            seen.append(future.done() and future.exception())

    def take_after_callback(*limits, take=stuck.raft._proposals.take, **options):
        eventually(lambda: len(seen) == 3, "the callback returned")
        return take(*limits, **options)

    stuck.raft._proposals.take = take_after_callback  # The queue must stay full while the callback runs.
    stuck.futures[0].add_done_callback(again)
    stuck.fsm.gate.set()
    eventually(lambda: len(seen) == 3, "the callback returned")

    for error in seen:
        assert type(error) is EnqueueTimeoutError
        assert "pyraft-n1-fsm" in str(error)
        assert "from another thread" in str(error)
    stuck.finish()


def test_callback_may_apply_while_queue_has_capacity():
    fsm = Recorder()
    with local_cluster(lambda: fsm, 1) as [raft]:
        chained = []
        raft.apply(b"first").add_done_callback(lambda done: chained.append(raft.apply(b"second")))

        eventually(lambda: chained, "the callback ran")
        assert chained[0].result(timeout=WAIT_TIMEOUT) == 2
        assert fsm.applied == [b"first", b"second"]


def test_apply_on_asyncio_loop_with_full_queue_fails_immediately():
    stuck = FullQueue()

    async def client():
        future = stuck.raft.apply(b"from a coroutine", timeout=None)
        assert future.done()
        with pytest.raises(EnqueueTimeoutError, match="asyncio loop"):
            await future

    asyncio.run(client())
    stuck.finish()


# -- asyncio -------------------------------------------------------------------------------------------


def test_awaiting_apply_returns_fsm_result_or_raises_its_exception():
    class RejectingFSM(Recorder):
        def apply(self, log):
            if log.data == b"bad":
                raise KeyError("bad")
            return super().apply(log)

    with local_cluster(RejectingFSM, 1) as [raft]:

        async def client():
            assert await raft.apply(b"one") == 1
            done = raft.apply(b"two")
            others = await asyncio.gather(*(_await(raft.apply(b"more")) for _ in range(20)))
            assert sorted([await done, *others]) == list(range(2, 23))
            with pytest.raises(KeyError):
                await raft.apply(b"bad")
            assert await done == 2  # a future can be awaited again

        asyncio.run(client())


async def _await(future):
    return await future


def test_canceled_await_does_not_cancel_command():
    fsm = GatedRecorder()
    raft = start_single_server(fsm)

    async def client():
        future = raft.apply(b"slow")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(_await(future), timeout=0.02)
        assert not future.done()
        fsm.gate.set()
        assert await future == 1

    asyncio.run(client())
    raft.shutdown().result(timeout=WAIT_TIMEOUT)


def test_blocking_calls_on_asyncio_loop_are_rejected_and_await_works():
    fsm = GatedRecorder()
    raft = start_single_server(fsm)

    async def client():
        future = raft.apply(b"slow")
        for wait in (future.result, future.exception, lambda: raft.wait_applied(99)):
            with pytest.raises(WouldDeadlockError, match="asyncio loop"):
                wait()
        fsm.gate.set()
        await future
        await raft.shutdown()  # shutdown() does not block, and its future is awaitable

    asyncio.run(client())
    eventually(lambda: raft.state is RaftState.SHUTDOWN, "the server has shut down")


def test_closed_event_loop_does_not_affect_server():
    fsm = GatedRecorder()
    raft = start_single_server(fsm)
    future = raft.apply(b"slow")

    async def client():
        waiting = asyncio.ensure_future(_await(future))
        await asyncio.sleep(0)
        waiting.cancel()

    asyncio.run(client())
    fsm.gate.set()
    assert future.result(timeout=WAIT_TIMEOUT) == 1
    assert raft.apply(b"next").result(timeout=WAIT_TIMEOUT) == 2
    raft.shutdown().result(timeout=WAIT_TIMEOUT)


# -- inside the FSM and in callbacks -------------------------------------------------------------------


class JobFSM(Recorder):
    """An FSM that calls ``job`` inside ``apply()`` and returns its result."""

    job = staticmethod(lambda: None)

    def apply(self, log):
        super().apply(log)
        return self.job()


FORBIDDEN = {
    "wait for its own future": lambda raft, own: own.result(),
    "wait for its own future with a timeout": lambda raft, own: own.exception(timeout=60),
    "wait for a new command": lambda raft, own: raft.apply(b"inner").result(),
    "wait for a barrier": lambda raft, own: raft.barrier().result(timeout=60),
    "wait for an index": lambda raft, own: raft.wait_applied(10**9),
    "wait for the end": lambda raft, own: raft.wait_stopped(),
    "shut down": lambda raft, own: raft.shutdown(),
}


@pytest.mark.parametrize("what", FORBIDDEN)
def test_waiting_inside_apply_raises_instead_of_deadlocking(what):
    fsm = JobFSM()
    with local_cluster(lambda: fsm, 1) as [raft]:
        own = concurrent.futures.Future()
        fsm.job = lambda: FORBIDDEN[what](raft, own.result(timeout=WAIT_TIMEOUT))

        future = raft.apply(b"outer")
        own.set_result(future)

        error = future.exception(timeout=WAIT_TIMEOUT)
        assert type(error) is WouldDeadlockError
        assert isinstance(error, RuntimeError)
        assert "pyraft-n1-fsm" in str(error)
        assert "another thread" in str(error) or "add_done_callback" in str(error)

        fsm.job = lambda: "fine"
        assert raft.apply(b"next").result(timeout=WAIT_TIMEOUT) == "fine"
        assert raft.failure is None


def test_command_may_be_proposed_inside_apply_without_waiting():
    fsm = JobFSM()
    with local_cluster(lambda: fsm, 1) as [raft]:
        inner = []

        def propose():
            if fsm.applied == [b"outer"]:
                inner.append(raft.apply(b"inner"))
            return len(fsm.applied)

        fsm.job = propose
        assert raft.apply(b"outer").result(timeout=WAIT_TIMEOUT) == 1
        assert inner[0].result(timeout=WAIT_TIMEOUT) == 2


def test_waiting_in_callback_on_notify_thread_raises():
    store = InmemStore()
    transport = InmemTransport(InmemNetwork(), "n1.test:1")
    settings = dataclasses.replace(config(SINGLE_SERVER_TIMEOUT), local_id="n1")
    fsm = GatedRecorder()  # It keeps the callback's command pending.
    raft = Raft(settings, fsm, store, store, DiscardSnapshotStore(), transport)
    raft.start()
    found = []

    def wait(_):
        for call in (lambda: raft.apply(b"x").result(), lambda: raft.wait_applied(10**9), raft.shutdown):
            try:
                found.append(call())
            except Exception as error:
                found.append(error)

    with held_notify_thread(raft):  # The callback of a future that is already done would run on this thread.
        raft.bootstrap_cluster(Configuration((Server("n1", "n1.test:1"),))).add_done_callback(wait)

    eventually(lambda: len(found) == 3, "the callback returned")
    assert type(found[0]) in (WouldDeadlockError, NotLeaderError)  # the election may still be in progress
    assert [type(error) for error in found[1:]] == [WouldDeadlockError] * 2
    assert "pyraft-n1-notify" in str(found[1])
    fsm.gate.set()
    raft.shutdown().result(timeout=WAIT_TIMEOUT)


def test_exception_in_callback_affects_neither_server_nor_other_callbacks(caplog):
    with local_cluster(Recorder, 1) as [raft]:

        def explode(_):
            raise RuntimeError("a callback's own trouble")

        future = raft.apply(b"x")
        called = []
        for callback in (explode, lambda done: sys.exit(3), called.append):
            future.add_done_callback(callback)
        future.result(timeout=WAIT_TIMEOUT)
        eventually(lambda: called, "later callbacks are called")
        raft.apply(b"y").result(timeout=WAIT_TIMEOUT)
        assert "a callback's own trouble" in caplog.text


# -- a forked child ------------------------------------------------------------------------------------

IN_A_CHILD = """
import asyncio, logging, os, sys, time
logging.basicConfig(level=logging.ERROR)
from pyraft import Config, ForkedProcessError, Raft, RaftError, WouldDeadlockError
from tests.support.clusters import GatedRecorder, eventually
{imports}

directory = sys.argv[1]
fsm = GatedRecorder()
raft = Raft.open(
    directory, id="n1", fsm=fsm, config=Config(heartbeat_timeout=.05, election_timeout=.05, leader_lease_timeout=.05),
    {arguments}
)
raft.start()
raft.wait_for_leader(timeout=20)
pending = raft.apply(b"before the fork")
assert fsm.inside.wait(20)

child = os.fork()
if child == 0:
    status = 1
    try:
        calls = [
            lambda: raft.apply(b"from the child"), raft.barrier, raft.shutdown, raft.start,
            lambda: raft.wait_for_leader(timeout=20), lambda: raft.wait_applied(99),
            raft.__enter__, raft.wait_stopped, pending.result, pending.exception,
        ]
        for number, call in enumerate(calls):
            try:
                call()
            except RaftError as error:
                assert "forked" in str(error), error
                # Waiting for a future of the parent is rejected like any wait that cannot end.
                assert isinstance(error, WouldDeadlockError if number > 7 else ForkedProcessError), error
            else:
                raise AssertionError(f"call {{number}} did not raise")
        async def wait():
            await pending
        try:
            asyncio.run(wait())
            raise AssertionError("it was awaited")
        except WouldDeadlockError as error:
            assert "Wait in the parent" in str(error), error
        raft.state, raft.stats(), raft.leader_id
        try:
            Raft.open(directory, id="n1", fsm=GatedRecorder(), {arguments})
            raise AssertionError("the parent's directory was opened a second time")
        except RaftError as error:
            pass
        status = 0
    except BaseException:
        import traceback
        traceback.print_exc()
    finally:
        os._exit(status)

deadline = time.monotonic() + 20
while True:
    done, status = os.waitpid(child, os.WNOHANG)
    if done:
        break
    if time.monotonic() > deadline:
        os.kill(child, 9)
        os.waitpid(child, 0)
        sys.exit("the child hangs")
    time.sleep(0.01)
assert status == 0, status

# The parent continues and still holds its directory.
fsm.gate.set()
assert pending.result(timeout=20) == 1
assert raft.apply(b"after the fork").result(timeout=20) == 2
assert fsm.applied == [b"before the fork", b"after the fork"]
raft.shutdown().result(timeout=20)
print("fine")
"""

IN_MEMORY = (
    "from pyraft.transport import InmemNetwork, InmemTransport",
    'bootstrap={"n1": "n1.test:1"}, transport=InmemTransport(InmemNetwork(), "n1.test:1")',
)
OVER_GRPC = (
    "from pyraft.transport import GrpcTransport; transport = GrpcTransport('127.0.0.1:0')",
    'bootstrap={"n1": transport.local_address}, transport=transport',
)


@pytest.mark.nightly
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.parametrize("parts", [IN_MEMORY, OVER_GRPC], ids=["in memory", "gRPC"])
def test_every_call_in_forked_child_fails_and_parent_continues(tmp_path, parts):
    imports, arguments = parts
    program = IN_A_CHILD.format(imports=imports, arguments=arguments)

    ran = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True, timeout=100
    )

    assert ran.returncode == 0, ran.stderr
    assert ran.stdout == "fine\n"


# -- on the wrong server -------------------------------------------------------------------------------


def test_follower_rejects_commands_and_names_leader():
    with Cluster() as cluster:
        leader = cluster.start().leader()
        for follower in cluster.followers(of=leader):
            follower.raft.wait_for_leader(timeout=WAIT_TIMEOUT)
            for call in (lambda raft: raft.apply(b"x"), lambda raft: raft.barrier()):
                error = call(follower.raft).exception(timeout=0)
                assert type(error) is NotLeaderError
                assert (error.leader_id, error.leader_address) == (leader.id, leader.address)
                assert f"send the command to {leader.id} at {leader.address}" in str(error)


def test_commands_waiting_for_capacity_fail_when_leader_steps_down():
    """Capacity is freed only as the FSM applies entries, and a leader without a quorum commits none."""
    settings = config(max_uncommitted_entries=4, max_proposals=4)
    with Cluster(settings=settings) as cluster:
        leader = cluster.start().leader()
        cluster.write()
        cluster.lose_entries()  # heartbeats get through, so the leader stays but commits nothing
        in_log = [leader.raft.apply(b"in the log %d" % n, timeout=WAIT_TIMEOUT) for n in range(4)]
        eventually(
            lambda: leader.raft.last_index - leader.raft.applied_index >= 4, "the in-flight limit is reached"
        )
        queued = [leader.raft.apply(b"queued %d" % n, timeout=0) for n in range(4)]
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            waits = pool.submit(leader.raft.apply, b"waits", None)
            eventually(lambda: leader.raft._proposals._waiting, "another caller waits for capacity")

            cluster.cut_off(leader.id)
            shorten_timers(leader.raft)

            queued.append(waits.result(timeout=WAIT_TIMEOUT))
        assert {type(future.exception(timeout=WAIT_TIMEOUT)) for future in in_log} == {LeadershipLostError}
        assert {type(future.exception(timeout=WAIT_TIMEOUT)) for future in queued} == {NotLeaderError}

        cluster.network.heal()
        cluster.check_nothing_lost()
