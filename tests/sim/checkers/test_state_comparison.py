"""The states of servers are compared however the state machine gives its snapshot."""

from __future__ import annotations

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


@pytest.mark.parametrize("fsm", [Streams, Drifts])
def test_states_that_are_written_later_are_compared(fsm):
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


def live_through(fsm, seeds=range(1)):
    """Servers that take snapshots all the time, and begin again from them."""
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
    """Answers with the number of the command."""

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
    """Writes the state as it is by then, and not as it was when it was captured."""

    def __init__(self, fsm):
        self.fsm = fsm

    def persist(self, sink):
        sink.write(Numbering.snapshot(self.fsm))


class Aliased(Numbering):
    def snapshot(self):
        return Live(self)


def test_a_snapshot_that_forgets_what_only_answers_show():
    live_through(Numbering)
    with pytest.raises(
        Violation,
        match=r"I5: n\d and n\d returned different results for entry \d+: .* Check that the snapshot",
    ):
        live_through(Forgetful)


def test_a_snapshot_that_refers_to_the_live_state():
    with pytest.raises(Violation, match="I5"):
        live_through(Aliased, seeds=range(3))


class Picky(Numbering):
    """Refuses every third command, which is an answer like any other."""

    def apply(self, log):
        if super().apply(log) % 3 == 0:
            raise ValueError(f"no {self.commands}")
        return self.commands


class ForgetfulAndPicky(Picky, Forgetful):
    """Its answers are errors only."""

    def apply(self, log):
        with suppress(ValueError):
            super().apply(log)
        raise ValueError(f"no {self.commands}")


def test_a_command_that_is_refused_is_one_that_was_applied():
    live_through(Picky)
    with pytest.raises(
        Violation, match=r"I5: n\d and n\d returned different results for entry \d+: ValueError"
    ):
        live_through(ForgetfulAndPicky)


class FullOnce(BatchingFSM, Numbering):
    """Stops the first server that gets the command ``b"big"``: the disk is full there."""

    full = []  # noqa: RUF012

    def apply_batch(self, logs):
        return [self.apply_one(log) for log in logs]

    def apply_one(self, log):
        if log.data == b"big" and not self.full:
            self.full.append(self)
            return OSError(errno.ENOSPC, "no space left")
        return Numbering.apply(self, log)


def test_an_error_that_stops_one_server_is_no_answer():
    FullOnce.full.clear()
    with SimCluster(servers=3, seed=1, fsm=FullOnce) as cluster:
        cluster.apply(b"a")
        with suppress(RaftError):
            cluster.apply(b"big")
        cluster.run(3)
        cluster.apply(b"c")
        assert [type(server.raft.failure) for server in cluster.servers.values()].count(FSMFailedError) == 1
