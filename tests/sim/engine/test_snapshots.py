"""Tests for the timeouts and failure handling of snapshot transfers between simulated servers.

The timeouts are implemented for every transport in ``transport/_snapshot_stream.py``, and are measured here
in virtual time.
"""

from io import BytesIO

import pytest

from pyraft.configuration import Configuration, Server
from pyraft.errors import RaftError, TransportError
from pyraft.messages import InstallSnapshotRequest, InstallSnapshotResponse, RpcHeader
from pyraft.testing import check_snapshot_store
from pyraft.testing.sim.disk import SimDisk
from pyraft.testing.sim.network import SimNetwork, SimTransport
from pyraft.testing.sim.runtime import SimRuntime
from pyraft.testing.sim.scheduler import Scheduler
from pyraft.testing.sim.stores import SimSnapshotStore
from pyraft.testing.sim.tasks import TaskGroup
from pyraft.transport._snapshot_stream import RECEIVE_TIMEOUT_SECONDS

MEMBERS = Configuration.of_voters({"a": "a:1", "b": "b:1"})
RESPONSE = InstallSnapshotResponse(RpcHeader("b", "b:1"), 7, True)
DATA = bytes(range(256)) * 40


def test_sim_snapshot_store_meets_the_snapshot_store_contract(tmp_path):
    scheduler = Scheduler(seed=1)
    disks = {}

    def reopen(path):
        disk = disks.setdefault(path, SimDisk(scheduler, "n1"))
        return SimSnapshotStore(disk, SimRuntime(scheduler, TaskGroup("n1")))

    check_snapshot_store(reopen, tmp_path)


class SnapshotReceiver:
    """An RPC handler that reads snapshots and sleeps for ``pause`` seconds after each chunk."""

    def __init__(self, runtime, pause=0.0, pause_at_end=0.0, reads=10**9):
        self.runtime = runtime
        self.pause, self.pause_at_end, self.reads = pause, pause_at_end, reads
        self.outcomes = []

    def receive(self, rpc):
        rpc.respond(TransportError("nothing else was expected"))

    def receive_snapshot(self, request, source):
        data = b""
        try:
            for _ in range(self.reads):
                chunk = source.read(1000)
                if not chunk:
                    break
                data += chunk
                self.runtime.sleep(self.pause)
            self.runtime.sleep(self.pause_at_end)
        except TransportError as error:
            self.outcomes.append(error)
            raise
        self.outcomes.append((request, data))
        return RESPONSE


class Transfer:
    """Two simulated servers, where ``a`` sends a snapshot to ``b``."""

    def __init__(self, seed=1, **receiving):
        self.scheduler = Scheduler(seed)
        self.network = SimNetwork(self.scheduler)
        self.a, self.b = TaskGroup("a"), TaskGroup("b")
        runtime_b = SimRuntime(self.scheduler, self.b)
        self.sender = SimTransport(self.network, SimRuntime(self.scheduler, self.a), "a:1")
        self.receiver = SimTransport(self.network, runtime_b, "b:1")
        self.handler = SnapshotReceiver(runtime_b, **receiving)
        self.receiver.serve(self.handler)
        self.is_over = False
        self.outcome = None
        self.took = None

    def send(self, data=DATA, timeout=1.0, size=None, source=None):
        """Start a transfer. When it finishes, ``outcome`` holds its result and ``took`` its duration."""
        source = BytesIO(data) if source is None else source
        header = RpcHeader("a", "a:1")
        self.request = InstallSnapshotRequest(
            header, 7, 42, 6, MEMBERS, 1, len(data) if size is None else size
        )

        def run():
            began = self.scheduler.time
            try:
                self.outcome = self.sender.install_snapshot(
                    Server("b", "b:1"), self.request, source, timeout, lambda: self.is_over
                )
            except RaftError as error:
                self.outcome = error
            self.took = self.scheduler.time - began

        self.scheduler.spawn("sender", run, self.a, is_internal=True)
        return self

    def after(self, seconds):
        self.scheduler.sleep(seconds)
        return self


def test_snapshot_arrives_in_order_and_the_sender_receives_the_response():
    transfer = Transfer().send().after(5)
    assert transfer.outcome == RESPONSE
    assert transfer.handler.outcomes == [(transfer.request, DATA)]


def test_an_empty_snapshot_arrives():
    transfer = Transfer().send(b"").after(5)
    assert transfer.outcome == RESPONSE
    assert transfer.handler.outcomes == [(transfer.request, b"")]


@pytest.mark.parametrize("seed", range(30))
def test_lost_delayed_or_duplicated_messages_never_corrupt_a_snapshot(seed):
    transfer = Transfer(seed)
    conditions = transfer.network.conditions
    conditions.loss, conditions.duplication, conditions.lateness = 0.005, 0.2, 0.01
    transfer.send().after(60)
    assert transfer.outcome == RESPONSE or isinstance(transfer.outcome, TransportError)
    for outcome in transfer.handler.outcomes:
        assert isinstance(outcome, TransportError) or outcome == (transfer.request, DATA)
    if transfer.outcome == RESPONSE:
        assert transfer.handler.outcomes == [(transfer.request, DATA)]


def test_equal_seeds_give_equal_runs():
    def digest():
        transfer = Transfer(seed=5)
        transfer.network.conditions.loss = 0.01
        return transfer.send().after(60).scheduler.digest

    assert digest() == digest()


# ── Timeouts ──


def test_slow_receiver_does_not_time_out_while_it_makes_progress():
    transfer = Transfer(pause=0.9).send(timeout=1.0).after(200)  # 40 chunks
    assert transfer.outcome == RESPONSE
    assert transfer.took > 30


def test_sender_times_out_if_the_receiver_stops_reading():
    transfer = Transfer(pause=100.0).send(timeout=3.0).after(20)
    assert "accepted no data for 3 s" in str(transfer.outcome)
    assert 3.0 <= transfer.took < 3.5


def test_sender_waits_ten_timeouts_for_the_response_after_the_last_byte():
    assert Transfer(pause_at_end=29.0).send(timeout=3.0).after(40).outcome == RESPONSE
    transfer = Transfer(pause_at_end=31.0).send(timeout=3.0).after(40)
    assert "no response within 30 s" in str(transfer.outcome)


@pytest.mark.parametrize("receiving", [{"pause": 100.0}, {"pause_at_end": 100.0}])
def test_canceled_transfer_stops_promptly(receiving):
    transfer = Transfer(**receiving).send(timeout=60.0).after(1.0)
    assert transfer.outcome is None
    transfer.is_over = True
    transfer.after(0.2)
    assert "the transfer was canceled" in str(transfer.outcome)


def test_receiver_times_out_if_the_sender_stops_sending():
    transfer = Transfer().send(timeout=1000.0)
    transfer.network.conditions.reset_probability = 0.0
    transfer.after(0.005)
    transfer.network.partition(["a:1"])
    transfer.after(RECEIVE_TIMEOUT_SECONDS - 1)
    assert transfer.handler.outcomes == []
    transfer.after(2)
    (outcome,) = transfer.handler.outcomes
    assert f"no data received for {RECEIVE_TIMEOUT_SECONDS:g} s" in str(outcome)


# ── Failures ──


def test_source_shorter_than_its_declared_size_fails_the_transfer():
    transfer = Transfer().send(size=len(DATA) + 1).after(5)
    assert "shorter than its declared size" in str(transfer.outcome)
    (outcome,) = transfer.handler.outcomes
    assert isinstance(outcome, TransportError)


def test_partition_fails_the_transfer_on_both_sides():
    transfer = Transfer()
    transfer.network.conditions.reset_probability = 1.0
    transfer.send(timeout=1000.0).after(0.005)
    transfer.network.partition(["a:1"])
    transfer.after(5)
    assert "reset" in str(transfer.outcome)
    (outcome,) = transfer.handler.outcomes
    assert "reset" in str(outcome)


def test_receiver_crash_fails_the_transfer_for_the_sender():
    transfer = Transfer(pause=0.01)
    transfer.network.conditions.reset_probability = 1.0
    transfer.send(timeout=1000.0).after(0.1)
    transfer.scheduler.kill(transfer.b)
    transfer.network.reset_connections("b:1")
    transfer.after(2)
    assert "reset" in str(transfer.outcome)
    assert transfer.handler.outcomes == []


def test_restarted_receiver_resets_an_unknown_transfer():
    transfer = Transfer(pause_at_end=1000.0)
    transfer.network.conditions.reset_probability = 0.0
    transfer.send(timeout=1000.0).after(5)
    transfer.scheduler.kill(transfer.b)
    SimTransport(transfer.network, SimRuntime(transfer.scheduler, TaskGroup("b again")), "b:1").serve(
        transfer.handler
    )
    transfer.after(9)
    assert transfer.outcome is None
    transfer.after(2)
    assert "reset" in str(transfer.outcome)


class BlockingSource(BytesIO):
    """A snapshot source that blocks instead of reporting the end of the file."""

    def __init__(self, data, runtime):
        super().__init__(data)
        self.runtime = runtime

    def read(self, size=-1):
        data = super().read(size)
        if not data:
            self.runtime.sleep(10**6)
        return data


def test_sender_crash_fails_the_transfer_for_the_receiver():
    transfer = Transfer()
    transfer.network.conditions.reset_probability = 1.0
    source = BlockingSource(DATA, transfer.sender.runtime)
    transfer.send(timeout=1000.0, size=len(DATA) + 1, source=source).after(5)
    assert transfer.handler.outcomes == []
    transfer.scheduler.kill(transfer.a)
    transfer.network.reset_connections("a:1")
    transfer.after(1)
    (outcome,) = transfer.handler.outcomes
    assert isinstance(outcome, TransportError)
    assert transfer.outcome is None


@pytest.mark.parametrize("end", ["sender", "receiver"])
def test_closing_either_transport_aborts_the_transfer(end):
    transfer = Transfer()
    transfer.network.conditions.reset_probability = 0.0
    source = BlockingSource(DATA, transfer.sender.runtime) if end == "receiver" else None
    transfer.send(timeout=10.0, size=len(DATA) + 1, source=source).after(0.01)
    transfer.scheduler.spawn("close", getattr(transfer, end).close, is_internal=True)
    transfer.after(1)
    (outcome,) = transfer.handler.outcomes
    assert isinstance(outcome, TransportError)
    assert end == "receiver" or isinstance(transfer.outcome, TransportError)
    assert not transfer.scheduler.tasks(transfer.b)


def test_early_response_stops_the_sender():
    transfer = Transfer(reads=2).send(DATA * 100).after(5)
    assert transfer.outcome == RESPONSE
    assert transfer.network.counts["sent"] < 60
