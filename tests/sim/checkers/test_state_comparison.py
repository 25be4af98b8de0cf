"""Tests that the servers' states are compared regardless of how the state machine produces snapshots."""

import errno
from contextlib import suppress

import pytest

from pyraft import FSM, BatchingFSM, Config, FSMFailedError, FSMSnapshot, RaftError
from pyraft.testing import KvFsm, SimCluster, Violation
from pyraft.testing.sim_kv import encode_command


class Captured(FSMSnapshot):
    def __init__(self, data):
        self.data = data
        self.released = False

    def persist(self, sink):
        assert not self.released
        sink.write(self.data[:1])
        sink.write(self.data[1:])
        sink.close()

    def release(self):
        self.released = True


class Streams(KvFsm):
    made = []  # noqa: RUF012

    def __init__(self):
        super().__init__()
        self.made.append(self)

    def snapshot(self):
        self.captured = Captured(super().snapshot())
        return self.captured


class Drifts(Streams):
    def apply(self, log):
        result = super().apply(log)
        if self is self.made[-1]:
            self.data["x"] = "mine"
        return result


@pytest.mark.nightly
@pytest.mark.parametrize("fsm", [Streams, Drifts])
def test_states_from_streamed_snapshots_are_compared(fsm):
    Streams.made.clear()
    with SimCluster(servers=3, seed=7, fsm=fsm) as cluster:
        cluster.apply(encode_command("y", ("put", "1")))
        if fsm is Drifts:
            with pytest.raises(Violation, match=r"I5: the states of n\d and n\d differ"):
                cluster.check()
        else:
            cluster.check()
            captured = [fsm.captured for fsm in Streams.made if hasattr(fsm, "captured")]
            assert captured
            assert all(state.released for state in captured)


def run_with_restarts(fsm, seeds=range(1)):
    """Run clusters whose servers take frequent snapshots and restart from them."""
    often = Config(snapshot_threshold=10, snapshot_interval=0.2, trailing_logs=5)
    for seed in seeds:
        with SimCluster(servers=3, seed=seed, fsm=fsm, config=often) as cluster:
            for _ in range(3):
                cluster.client(rate=30, draw_command=lambda rng: rng.choice((b"a", b"b")))
            cluster.run(2)
            follower = next(server for server in cluster.servers.values() if server is not cluster.leader())
            cluster.crash(follower)
            cluster.run(0.5)
            cluster.restart(follower)
            cluster.run(0.5)
            cluster.check()


class Numbering(FSM):
    """A state machine that returns the sequence number of each command."""

    def __init__(self):
        self.last, self.commands = b"", 0

    def apply(self, log):
        self.last = log.data
        self.commands += 1
        return self.commands

    def snapshot(self):
        return self.last + b"%d" % self.commands

    def restore(self, source):
        self.last, self.commands = source.read(1), int(source.read())


class Forgetful(Numbering):
    def snapshot(self):
        return self.last + b"0"


class Live(FSMSnapshot):
    """A snapshot that persists the live state instead of the state at the time of capture."""

    def __init__(self, fsm):
        self.fsm = fsm

    def persist(self, sink):
        sink.write(Numbering.snapshot(self.fsm))


class Aliased(Numbering):
    def snapshot(self):
        return Live(self)


@pytest.mark.nightly
def test_snapshot_that_omits_state_visible_only_in_results_is_detected():
    run_with_restarts(Numbering)
    with pytest.raises(
        Violation,
        match=r"I5: n\d and n\d returned different results for entry \d+: .* Check that the snapshot",
    ):
        run_with_restarts(Forgetful)


def test_snapshot_that_refers_to_live_state_is_detected():
    with pytest.raises(Violation, match="I5"):
        run_with_restarts(Aliased, seeds=range(3))


class Rejecting(Numbering):
    """A state machine that rejects every third command. The error counts as an ordinary result."""

    def apply(self, log):
        if super().apply(log) % 3 == 0:
            raise ValueError(f"no {self.commands}")
        return self.commands


class ForgetfulAndRejecting(Rejecting, Forgetful):
    """A state machine whose results are all errors."""

    def apply(self, log):
        with suppress(ValueError):
            super().apply(log)
        raise ValueError(f"no {self.commands}")


@pytest.mark.nightly
def test_command_rejected_by_the_fsm_counts_as_applied():
    run_with_restarts(Rejecting)
    with pytest.raises(
        Violation, match=r"I5: n\d and n\d returned different results for entry \d+: ValueError"
    ):
        run_with_restarts(ForgetfulAndRejecting)


class FullOnce(BatchingFSM, Numbering):
    """A state machine that fails with a full disk on the first server that applies ``b"big"``."""

    full = []  # noqa: RUF012

    def apply_batch(self, logs):
        return [self.apply_one(log) for log in logs]

    def apply_one(self, log):
        if log.data == b"big" and not self.full:
            self.full.append(self)
            return OSError(errno.ENOSPC, "no space left")
        return Numbering.apply(self, log)


def test_fatal_error_on_one_server_is_not_compared_as_a_result():
    FullOnce.full.clear()
    with SimCluster(servers=3, seed=1, fsm=FullOnce) as cluster:
        cluster.apply(b"a")
        with suppress(RaftError):
            cluster.apply(b"big")
        cluster.run(3)
        cluster.apply(b"c")
        assert [type(server.raft.failure) for server in cluster.servers.values()].count(FSMFailedError) == 1
