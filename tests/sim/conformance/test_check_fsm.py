"""Tests that check_fsm() detects broken state machines and explains each failure."""

import contextvars
import datetime
import importlib
import io
import json
import os
import pickle
import random
import sqlite3
import struct
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path
from time import time as seconds_since_1970

import pytest

from pyraft import FSM, BatchingFSM, ConfigError, ConfigurationStore, FSMSnapshot
from pyraft.testing import KvFsm, check_fsm
from pyraft.testing.conformance.common import describe
from pyraft.testing.sim_kv import encode_command
from tests.support.sums import COMMANDS, Sums

# Import the module by its full name, because the package exports a function of the same name.
checks = importlib.import_module("pyraft.testing.check_fsm")


class Copy(FSMSnapshot):
    def __init__(self, state):
        self.state = state
        self.released = 0

    def persist(self, sink):
        for key, value in sorted(self.state.items()):
            sink.write(json.dumps([key, value]).encode() + b"\n")
        sink.close()

    def release(self):
        self.released += 1
        assert self.released == 1


class Streams(Sums):
    """A correct state machine whose snapshot is persisted later, line by line."""

    def state(self):
        return {"count": self.count, **self.sums}

    def snapshot(self):
        return Copy(self.state())

    def restore(self, source):
        self.sums = dict(json.loads(line) for line in source)
        self.count = self.sums.pop("count")


class Batches(BatchingFSM, Sums):
    """A correct state machine that applies commands in batches."""

    def apply_batch(self, logs):
        results = []
        for log in logs:
            try:
                results.append(Sums.apply(self, log))
            except ValueError as error:
                results.append(error)
        return results


class Pickles(Sums):
    """A state machine that is correct as long as all servers run the same version."""

    def snapshot(self):
        return pickle.dumps(sorted(self.state().items()))

    def restore(self, source):
        self.__dict__.update(pickle.load(source))  # noqa: S301


class Lengths(Sums):
    """A correct state machine that reads a length-prefixed snapshot."""

    def snapshot(self):
        body = super().snapshot()
        return struct.pack(">I", len(body)) + body

    def restore(self, source):
        (length,) = struct.unpack(">I", source.read(4))
        super().restore(io.BytesIO(source.read(length)))


class UsesEntryTimestamp(Sums):
    """A correct state machine that uses the entry's timestamp, which is the same on every server."""

    def apply(self, log):
        return super().apply(log), log.appended_at, log.index, log.term, {"a set", "of texts"}


class MovesItsMembers(Sums, ConfigurationStore):
    """A correct state machine whose snapshot has another order after a repeated configuration."""

    def store_configuration(self, index, configuration):
        self.sums.pop("members", None)
        self.sums["members"] = len(configuration.servers)

    def snapshot(self):
        return json.dumps(self.state()).encode()


class KnowsItsMembers(Sums, ConfigurationStore):
    def store_configuration(self, index, configuration):
        self.count += {"berlin": 0}[configuration.servers[0].id]


GOOD = [Sums, Streams, Batches, Pickles, Lengths, UsesEntryTimestamp]


# ── deliberately broken state machines ──


class StopsAtABadCommand(Sums):
    def is_fatal(self, error):
        return True


class ExitsAtABadCommand(Sums):
    def apply(self, log):
        if log.data == b"no command":
            sys.exit("no such command")
        return super().apply(log)


class RaisesFromABatch(Batches):
    def apply_batch(self, logs):
        return [Sums.apply(self, log) for log in logs]


class ForgetsResultsOfABatch(Batches):
    def apply_batch(self, logs):
        super().apply_batch(logs)
        return []


class DecodesInPlace(Sums):
    def apply(self, log):
        result = super().apply(log)
        log.data = log.data.decode()
        return result


class ReadsTheClock(Sums):
    def apply(self, log):
        return super().apply(log), int(time.time() / 86400)


class ReadsTheImportedClock(Sums):
    def apply(self, log):
        if seconds_since_1970() // 86400 % 7 >= 0:
            self.sums["day"] = seconds_since_1970() // 86400
        return super().apply(log)


class MeasuresAndKeeps(Sums):
    def apply(self, log):
        began = time.perf_counter()
        result = super().apply(log)
        self.count += time.perf_counter() - began
        return result


class ReadsTheYear(Sums):
    def apply(self, log):
        return super().apply(log), datetime.datetime.now().year


class UsesLocalTime(Sums):
    def apply(self, log):
        return super().apply(log), datetime.datetime.fromtimestamp(log.appended_at / 1e9).hour


class UsesRandomNumbers(Sums):
    def apply(self, log):
        return super().apply(log) + (random.random() < 0.3)


class MakesNames(Sums):
    def apply(self, log):
        super().apply(log)
        return str(uuid.uuid4())


class DependsOnSetOrder(Sums):
    def apply(self, log):
        super().apply(log)
        return next(iter(set(self.sums)))


class SnapshotsASet(Sums):
    def snapshot(self):
        return json.dumps([list(set(self.sums)), self.sums, self.count]).encode()

    def restore(self, source):
        _, self.sums, self.count = json.loads(source.read())


class RemembersItsProcess(Sums):
    def apply(self, log):
        return super().apply(log), os.getpid()


class SharesItsState(Sums):
    sums = {}  # noqa: RUF012  (that is the bug)

    def __init__(self):
        self.count = 0


class ReturnsItsState(Sums):
    def apply(self, log):
        super().apply(log)
        return self.sums


class CountsBatches(Batches):
    def apply_batch(self, logs):
        results = super().apply_batch(logs)
        self.count += 1
        return results


class LastOneOfABatchWins(Batches):
    def apply_batch(self, logs):
        return super().apply_batch(logs)[-1:] * len(logs)


class CountsSnapshots(Sums):
    def snapshot(self):
        self.count += 1
        return super().snapshot()


class ClearsWhenReleased(Streams):
    def snapshot(self):
        captured = super().snapshot()
        captured.release = self.sums.clear
        return captured


class CapturesNothing(Streams):
    def state(self):
        return self.sums

    def restore(self, source):
        self.sums = dict(json.loads(line) for line in source)


class CapturesShallowCopy(Sums):
    """A state machine whose snapshot is a shallow copy."""

    def __init__(self):
        super().__init__()
        self.seen = {}

    def apply(self, log):
        result = super().apply(log)
        self.seen.setdefault("indexes", []).append(log.index)
        return result

    def snapshot(self):
        return Copy({"seen": self.seen} | self.state() | {"sums": dict(self.sums)})

    def restore(self, source):
        self.__dict__.update(dict(json.loads(line) for line in source))


class ForgetsAField(Sums):
    def apply(self, log):
        return super().apply(log), self.count

    def snapshot(self):
        return json.dumps(self.sums, sort_keys=True).encode()

    def restore(self, source):
        self.__init__()
        self.sums = json.loads(source.read())


class RestoresAnotherType(Sums):
    def __init__(self):
        super().__init__()
        self.by_number = {}

    def apply(self, log):
        key = len(log.data) % 3
        self.by_number[key] = self.by_number.get(key, 0) + 1
        return self.by_number[key]

    def state(self):
        return self.by_number

    def restore(self, source):
        self.by_number = json.loads(source.read())


class SeededOnce(Sums):
    """A state machine whose random numbers are the same on every server except a restored one."""

    def __init__(self):
        super().__init__()
        self.random = random.Random(1)

    def apply(self, log):
        return super().apply(log) + self.random.randrange(1000)

    def restore(self, source):
        super().restore(source)
        self.random = random.Random(1)


class AddsToWhatIsThere(Sums):
    def restore(self, source):
        state = json.loads(source.read())
        self.sums.update(state["sums"])
        self.count = state["count"]


class KeepsItsCache(Sums):
    def __init__(self):
        super().__init__()
        self.cache = {}

    def apply(self, log):
        result = super().apply(log)
        return self.cache.setdefault(log.data.split()[1], result)

    def state(self):
        return super().state() | {"firsts": {key.decode(): value for key, value in self.cache.items()}}

    def restore(self, source):
        state = json.loads(source.read())
        self.sums, self.count = state["sums"], state["count"]
        for key, value in state["firsts"].items():
            self.cache.setdefault(key.encode(), value)


class IgnoresAnEmptySnapshot(Streams):
    def restore(self, source):
        found = dict(json.loads(line) for line in source)
        if found["count"]:
            self.count = found.pop("count")
            self.sums = found


class Seeks(Sums):
    def restore(self, source):
        size = source.seek(0, os.SEEK_END)
        source.seek(0)
        super().restore(io.BytesIO(source.read(size)))


class ReadsAPart(Streams):
    def restore(self, source):
        text = source.read(1 << 20).decode()
        pairs = (json.loads(line) for line in text.splitlines() if line.endswith("]"))
        self.sums = dict(pairs)
        self.count = self.sums.pop("count", 0)


class ReturnsADict(Sums):
    def snapshot(self):
        return self.state()


class PersistsText(Streams):
    def snapshot(self):
        captured = super().snapshot()
        captured.persist = lambda sink: sink.write(json.dumps(captured.state))
        return captured


class PersistsToAFile(Streams):
    def snapshot(self):
        captured = super().snapshot()
        captured.persist = lambda sink: os.write(sink.fileno(), b"state")
        return captured


class CancelsTheSink(Streams):
    def snapshot(self):
        captured = super().snapshot()
        captured.persist = lambda sink: sink.cancel()
        return captured


class BoundToOneThread(Sums):
    """A state machine with a sqlite3 connection, which only the thread that created it may use."""

    def __init__(self):
        super().__init__()
        self.database = sqlite3.connect(":memory:")

    def apply(self, log):
        self.database.execute("select 1")
        return super().apply(log)


class ConnectsInRestore(Sums):
    database = None

    def apply(self, log):
        if self.database is not None:
            self.database.execute("select 1")
        return super().apply(log)

    def restore(self, source):
        super().restore(source)
        self.database = sqlite3.connect(":memory:")


class CountsPerThread(Sums):
    count = property(lambda self: getattr(self.local, "count", 0))
    count = count.setter(lambda self, value: setattr(self.local, "count", value))

    def __init__(self):
        self.local = threading.local()
        super().__init__()

    def restore(self, source):
        super().restore(source)
        self.count = vars(self).pop("count")


class RefillsASharedList(Sums):
    """A state machine that only appends, so that a capture needs just the length of its list."""

    def __init__(self):
        self.rows = []

    def apply(self, log):
        self.rows.append(log.index)

    def snapshot(self):
        captured, rows, count = Copy({}), self.rows, len(self.rows)
        captured.persist = lambda sink: sink.write(json.dumps(rows[:count]).encode())
        return captured

    def restore(self, source):
        self.rows[:] = json.loads(source.read())


class CountsConfigurations(Sums, ConfigurationStore):
    def store_configuration(self, index, configuration):
        self.count += 1


BROKEN_AROUND_RESTORE = {
    ConnectsInRestore: ("restored_state_works_on_another_thread", "command 16 .*created in a thread"),
    CountsPerThread: ("restored_state_works_on_another_thread", "the state differs"),
    RefillsASharedList: ("snapshot_survives_a_restore", "persisted after a restore"),
    CountsConfigurations: ("repeated_configuration_has_no_effect", "after the second call"),
}
BROKEN = {
    StopsAtABadCommand: ("commands_are_not_fatal", "is_fatal"),
    ExitsAtABadCommand: ("commands_are_not_fatal", "SystemExit"),
    RaisesFromABatch: ("commands_are_not_fatal", r"apply_batch\(\) raised ValueError"),
    ForgetsResultsOfABatch: ("commands_are_not_fatal", "1 commands and returned 0 results"),
    DecodesInPlace: ("apply_does_not_modify_entries", "after command 0"),
    ReadsTheClock: ("apply_is_deterministic", "a different clock"),
    ReadsTheImportedClock: ("apply_is_deterministic", "a different clock"),
    MeasuresAndKeeps: ("apply_is_deterministic", "count"),
    UsesRandomNumbers: ("apply_is_deterministic", "command"),
    MakesNames: ("apply_is_deterministic", "command 0"),
    SharesItsState: ("apply_is_deterministic", "command"),
    ReadsTheYear: ("deterministic_across_processes", "a different clock"),
    UsesLocalTime: ("deterministic_across_processes", "time zone"),
    DependsOnSetOrder: ("deterministic_across_processes", "PYTHONHASHSEED"),
    SnapshotsASet: ("deterministic_across_processes", "the final state differs"),
    RemembersItsProcess: ("deterministic_across_processes", "command 0"),
    ReturnsItsState: ("results_do_not_change", "after all commands were applied"),
    CountsBatches: ("batching_is_equivalent", "batches of 32"),
    LastOneOfABatchWins: ("batching_is_equivalent", "batches of 32, command 0"),
    CountsSnapshots: ("snapshot_has_no_side_effects", "after many snapshots"),
    ClearsWhenReleased: ("snapshot_has_no_side_effects", "with a snapshot before each command"),
    CapturesNothing: ("snapshot_is_point_in_time", "after 0 commands"),
    CapturesShallowCopy: ("snapshot_is_point_in_time", "indexes"),
    ForgetsAField: ("restore_matches_replay", "after 3 commands, command 3"),
    RestoresAnotherType: ("restore_matches_replay", "restored from a snapshot after 3"),
    SeededOnce: ("restore_matches_replay", "after 3 commands, command 3"),
    AddsToWhatIsThere: ("restore_discards_previous_state", "an instance that applied every command"),
    KeepsItsCache: ("restore_discards_previous_state", "an instance that applied"),
    IgnoresAnEmptySnapshot: ("restore_discards_previous_state", "after 0 commands"),
    Seeks: ("restore_matches_replay", "UnsupportedOperation"),
    ReadsAPart: ("restore_handles_short_reads", "loaded a partial state"),
    ReturnsADict: ("snapshot_is_serializable", "neither bytes nor an FSMSnapshot"),
    PersistsText: ("snapshot_is_serializable", "takes bytes, not str"),
    PersistsToAFile: ("snapshot_is_serializable", "fileno"),
    CancelsTheSink: ("snapshot_is_serializable", "canceled"),
    BoundToOneThread: ("commands_are_not_fatal", "every command was rejected; .*created in a thread"),
}


@pytest.mark.nightly
@pytest.mark.parametrize("kind", GOOD, ids=lambda kind: kind.__name__)
def test_correct_state_machine_passes(kind):
    check_fsm(kind, COMMANDS)


@pytest.mark.nightly
def test_simulators_kv_fsm_passes():
    operations = [("put", "a"), ("append", "b"), ("cas", "ab", "c"), ("cas", "x", "y"), ("get",)]
    check_fsm(KvFsm, [encode_command(f"k{i % 3}", operations[i % 5]) for i in range(40)] + [b"no JSON"])


@pytest.mark.parametrize(("kind", "finding"), BROKEN.items(), ids=[kind.__name__ for kind in BROKEN])
def test_broken_state_machine_is_rejected_with_the_violated_contract(kind, finding):
    SharesItsState.sums.clear()
    contract, text = finding
    with pytest.raises(AssertionError, match=f"violates the contract {contract}: .*Contract: ") as rejected:
        # An anonymous factory saves the two subprocesses, which only one contract uses.
        check_fsm(kind if contract == "deterministic_across_processes" else lambda: kind(), COMMANDS)
    assert type(rejected.value) is AssertionError
    assert rejected.match(f"{contract}: .*{text}.* Contract: ")


@pytest.mark.quick
@pytest.mark.parametrize(("kind", "finding"), BROKEN_AROUND_RESTORE.items())
def test_mistake_around_restore_is_rejected(kind, finding):
    test_broken_state_machine_is_rejected_with_the_violated_contract(kind, finding)


@pytest.mark.quick
@pytest.mark.parametrize("kind", [Streams, MovesItsMembers, KnowsItsMembers])
def test_harmless_habit_around_restore_passes(kind):
    check_fsm(lambda: kind(), COMMANDS)


@pytest.mark.quick
def test_restore_that_waits_passes(monkeypatch, caplog):
    class Waits(Streams):
        def __init__(self):
            super().__init__()
            self.lock = threading.Lock()

        def snapshot(self):
            self.lock.acquire()
            captured = super().snapshot()
            captured.release = self.lock.release
            return captured

        def restore(self, source):
            with importing, self.lock:
                super().restore(source)

    monkeypatch.setattr(checks, "_PATIENCE", 0.01)
    with (importing := threading.RLock()), pytest.warns(match="seems to wait"):
        check_fsm(Waits, COMMANDS)
    assert "Waits.restore() seems to wait" in caplog.text


@pytest.mark.quick
def test_restore_sees_the_context_variables_of_the_caller():
    class Reads(Sums):
        def restore(self, source):
            settings.get()
            super().restore(source)

    settings = contextvars.ContextVar("settings")
    settings.set({})
    check_fsm(Reads, COMMANDS)


@pytest.mark.nightly
def test_single_command_is_enough_for_the_check():
    check_fsm(Sums, [b"1 x"])
    with pytest.raises(AssertionError, match="apply_is_deterministic"):
        check_fsm(ReadsTheClock, [b"1 x"])


def test_anonymous_factory_is_checked_in_this_process_only():
    check_fsm(lambda: Sums(), COMMANDS)
    check_fsm(lambda: DependsOnSetOrder(), COMMANDS)
    with pytest.raises(AssertionError, match="restore_discards_previous_state"):
        check_fsm(lambda: AddsToWhatIsThere(), COMMANDS)


def test_clocks_and_random_state_are_restored_after_the_check():
    real = time.time, time.monotonic, time.perf_counter, seconds_since_1970
    state = random.getstate()
    with pytest.raises(AssertionError):
        check_fsm(ReadsTheImportedClock, COMMANDS)
    assert (time.time, time.monotonic, time.perf_counter, seconds_since_1970) == real
    assert random.getstate() == state


def test_other_threads_see_the_real_clock_during_the_check():
    class Asks(Sums):
        def apply(self, log):
            seen.append(checks._on_another_thread(time.time))
            return super().apply(log)

    seen, before = [], time.time()
    check_fsm(Asks, COMMANDS)
    assert before <= min(seen) <= max(seen) <= time.time()


CHECKS_AT_ITS_TOP = """
from pyraft.testing import KvFsm, check_fsm

class Mine(KvFsm):
    pass

check_fsm(Mine, [b'["key", ["get"]]'])
print("checked")
"""


@pytest.mark.nightly
def test_check_at_import_time_does_not_spawn_processes_recursively(tmp_path):
    (tmp_path / "mine.py").write_text(CHECKS_AT_ITS_TOP)
    done = subprocess.run(
        [sys.executable, "-c", "import mine"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.stdout == "checked\n", done.stderr


@pytest.mark.parametrize(
    ("factory", "commands", "text"),
    [
        (Sums, [], "commands is empty"),
        (Sums, b"1 x", "must be a list of commands"),
        (Sums, "1 x", "must be a list of commands"),
        (Sums, None, "must be a list of commands"),
        (Sums, ["1 x"], r"commands\[0\] must be bytes or a Log, got '1 x'"),
        (Sums, [b"1 x", 7], r"commands\[1\] must be bytes or a Log, got 7"),
        (Sums(), [b"1 x"], "must be a class or a function .* got the instance"),
        (7, [b"1 x"], "not callable"),
        (int, [b"1 x"], "not an instance of pyraft.FSM"),
        (lambda: 1 / 0, [b"1 x"], "raised ZeroDivisionError"),
        (lambda name: Sums(), [b"1 x"], "callable without arguments"),
        (FSM, [b"1 x"], "raised TypeError.*abstract"),
        (lambda same=Sums(): same, [b"1 x"], "same object twice"),  # noqa: B008
    ],
)
def test_invalid_arguments_are_rejected(factory, commands, text):
    with pytest.raises(ConfigError, match=text):
        check_fsm(factory, commands)


def test_every_contract_is_documented():
    for contract in checks.CONTRACTS:
        assert len(contract.__doc__) > 150, contract.__name__


def test_values_are_described_by_their_contents():
    class Plain:
        def __init__(self, value):
            self.value = value

    class Slots:
        __slots__ = ("a", "b")

        def __init__(self):
            self.b = 2

    itself = []
    itself.append(itself)
    assert describe(Plain({"b", "a"})) == "Plain('value': set('a', 'b'))"
    assert describe(Slots()) == "Slots('b': 2)"
    assert describe({"b": 1, "a": [1.5, None]}) == describe({"a": [1.5, None], "b": 1})
    assert describe([1, 2]) != describe([2, 1]) != describe((2, 1))
    assert describe(KeyError("x")) == "KeyError('x')"
    assert describe(lambda: 1) == describe(lambda: 1)
    assert "…" in describe(itself)
