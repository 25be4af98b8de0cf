"""Whatever queues up for the FSM thread, it applies each command once and in order, and resolves each future.

| Dimension | Cases |
|---|---|
| The state machine | one command at a time or in batches, in memory or on disk |
| The entries | commands, no-ops, barriers and configurations, with or without a future |
| Their source | a batch, a batch that overlaps or follows a gap, the log, or a snapshot |
"""

import os
from contextlib import nullcontext
from io import BytesIO
from itertools import count
from random import Random

import pytest

from pyraft import BatchingFSM, Log, LogType
from pyraft.configuration import encode_configuration
from pyraft.core.apply.disk_fsm import DiskFsm
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.rules.election import LogPosition
from pyraft.errors import CorruptStoreError, FSMFailedError
from pyraft.futures import ApplyFuture
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import SnapshotMeta
from tests.support.logs import entries, node_log
from tests.support.nodes import fail_futures_inline, voters
from tests.support.write_scripts import Journal

TYPES = [LogType.COMMAND] * 5 + [LogType.NOOP, LogType.BARRIER, LogType.CONFIGURATION]


class Plain(Journal):
    committed, metadata = (), {}

    def open(self, directory):
        return self.metadata

    def commit(self, metadata):
        self.committed, self.metadata = [*self.commands], metadata

    def sync(self):
        pass


class Batching(Plain, BatchingFSM):
    def apply_batch(self, logs):
        results = []
        for log in logs:
            try:
                results.append(self.apply(log))
            except MemoryError as error:
                results.append(error)
        return results


@pytest.fixture(params=["plain", "batching", "plain on disk", "batching on disk"])
def new_runner(request, tmp_path, monkeypatch, plain_fsync):
    """A function that returns a runner without a thread, and its state machine."""

    monkeypatch.setattr(os, "fsync", int)

    def create(log):
        fsm, runtime = (Plain if "plain" in request.param else Batching)(), ThreadRuntime()
        disk = DiskFsm(runtime, fsm, str(tmp_path)) if "disk" in request.param else None
        if disk:
            disk.open()
        return FsmRunner(runtime, "n1", fsm, log, int, fail_futures_inline, disk=disk, max_batch=2), fsm

    return create


def drain(runner):
    runner.stop(drain=True)
    runner.run()


class History:
    """A random log, and what it should produce."""

    def __init__(self, rng):
        self.logs = []
        for index, kind in enumerate([LogType.CONFIGURATION, *rng.choices(TYPES, k=23)], 1):
            data = {LogType.COMMAND: b"%d" % index, LogType.CONFIGURATION: encode_configuration(voters("n1"))}
            self.logs.append(Log(index, 1 + index // 5, kind, data.get(kind, b"")))

    def commands(self, index):
        return [log.data for log in self.logs[:index] if log.type is LogType.COMMAND]

    def meta(self, index):
        changed_at = max(log.index for log in self.logs[:index] if log.type is LogType.CONFIGURATION)
        return SnapshotMeta("id", index, self.logs[index - 1].term, voters("n1"), changed_at, 0)

    def opener(self, index):
        return lambda: BytesIO(b"\n".join(self.commands(index)))


def test_any_queue_of_commits_and_snapshots_gives_the_state_and_the_results_of_the_log(new_runner):
    runtime = ThreadRuntime()
    for seed in range(150):
        rng, log, commit = Random(seed), node_log(""), 0
        history, futures, repeated, captured = History(rng), {}, [], []
        log.replace_suffix(history.logs)
        runner, fsm = new_runner(log)
        for source in rng.choices(["batch", "gap", "overlap", "log", "snapshot"], [3, 1, 1, 3, 1], k=6):
            before, commit = commit, commit + rng.randint(1, 4)
            if source == "log":
                runner.committed_up_to(commit)
            elif source == "snapshot":
                log.reset(LogPosition(history.meta(commit).term, commit))
                log.replace_suffix([*history.logs[commit:], Log(25, 9)])
                runner.restore(history.meta(commit), history.opener(commit))
            else:
                start = {"batch": before, "gap": commit - 1, "overlap": max(before - 1, 0)}[source]
                given = [rng.choice([ApplyFuture(runtime), None]) for _ in range(start, commit)]
                runner.committed(history.logs[start:commit], None if {*given} == {None} else given)
                futures |= {index: each for index, each in enumerate(given, start + 1) if index > before}
                repeated += given[: max(before - start, 0)]
        runner.capture(0, captured.append)
        drain(runner)

        state, meta = captured[0], history.meta(commit)
        assert (fsm.committed if runner.disk else fsm.commands) == history.commands(commit), seed
        assert (state.index, state.term, state.configuration_index) == (
            commit,
            meta.term,
            meta.configuration_index,
        ), seed
        assert all(future.done() for future in [*repeated, *futures.values()] if future is not None), seed
        for index, future in futures.items():
            if future is not None and (index > log.snapshot.index or not future.exception()):
                is_command = history.logs[index - 1].type is LogType.COMMAND
                assert future.result() == (len(history.commands(index)) if is_command else None), seed


def test_a_missing_entry_is_not_taken_for_a_pending_snapshot(new_runner):
    runner, _ = new_runner(node_log(""))
    runner.committed_up_to(1)
    with pytest.raises(CorruptStoreError):
        drain(runner)


@pytest.mark.parametrize("position", [1, 2, 3])
@pytest.mark.parametrize("end", ["fatal error", "stop", "abandon"])
def test_an_interrupted_batch_acknowledges_only_what_the_state_keeps(new_runner, end, position):
    def apply(log):
        if log.index == position:
            if end == "fatal error":
                raise MemoryError
            getattr(runner, end)()
        return Journal.apply(fsm, log)

    runner, fsm = new_runner(node_log("111"))
    fsm.apply, futures = apply, [ApplyFuture(ThreadRuntime()) for _ in range(3)]
    runner.committed(entries("111"), futures)
    with pytest.raises(FSMFailedError) if end == "fatal error" else nullcontext():
        drain(runner)

    acknowledged = [future.result() for future in futures if future.exception(0) is None]
    assert len(acknowledged) <= runner.applied.index <= len(fsm.committed if runner.disk else fsm.commands)
    assert not runner.disk or runner.disk.open().last_index == len(fsm.committed)
    if end != "stop":  # After an abandonment, another server may be using the directory.
        assert not fsm.committed


@pytest.mark.parametrize("reading", range(3))
def test_a_stop_at_any_reading_of_the_clock_counts_only_what_was_applied(new_runner, monkeypatch, reading):
    readings = count()
    runner, fsm = new_runner(node_log("111"))

    def read_clock():
        if next(readings) == reading:
            runner.stop()
        return 0.0

    monkeypatch.setattr(runner._runtime, "measured", read_clock)
    runner.committed(entries("111"))
    drain(runner)
    assert runner.applied.index == len(fsm.committed if runner.disk else fsm.commands)
