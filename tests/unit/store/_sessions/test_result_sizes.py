"""Members whose results and errors differ in size and wording run the same commands at the same entries."""

from io import BytesIO
from random import Random
from uuid import UUID

import pytest

from pyraft import FSM, BatchingFSM, Log, Replicated, Sessions, command, command_context
from pyraft._fsm.capabilities import disk_state
from pyraft.store import SqliteFSM, encode_call
from pyraft.store._encoding.codec import pack, unpack, was_not_admitted
from pyraft.store._retries.session_table import MAX_RESULT_BYTES, MAX_RESULTS
from pyraft.store.domain.calls import encode_once
from pyraft.store.extensions import do, open_session
from pyraft.store.versions import UNSIZED_RESULTS, raise_version
from tests.support.sessions import Cluster, Ledger
from tests.support.sessions_on_disk import persisted

PADDINGS = 0, 13, 9000
"""What each release adds to a result or an error."""


class RefusedError(Exception):
    pass


def outcome(size, padding):
    if size < 0:
        raise RefusedError("no " * (1 + padding), "x" * padding)
    return "r" * (size + padding)


def plain(padding):
    class Plain(FSM):
        def __init__(self):
            self.runs = []

        def apply(self, log):
            name, size = unpack(log.data)
            self.runs.append([name, log.index])
            return outcome(size, padding)

        def snapshot(self):
            return pack(self.runs)

        def restore(self, source):
            self.runs = unpack(source.read())

    return Plain


def batching(padding):
    class Batching(plain(padding), BatchingFSM):
        def apply_batch(self, logs):
            return [self.try_apply(log) for log in logs]

        def try_apply(self, log):
            try:
                return self.apply(log)
            except RefusedError as error:
                return error

    return Batching


def replicated(padding):
    class Catalog(Replicated, types=[RefusedError]):
        def __init__(self):
            self.runs = []

        @command
        def run(self, name: int, size: int) -> str:
            self.runs.append([name, command_context().index])
            return outcome(size, padding)

    return Catalog


def sqlite(padding):
    class Table(SqliteFSM):
        schema = "CREATE TABLE runs (name, entry)"

        def execute(self, log):
            name, size = unpack(log.data)
            self.db.execute("INSERT INTO runs VALUES (?, ?)", [name, log.index])
            return outcome(size, padding)

        @property
        def runs(self):
            return self.reader().execute("SELECT * FROM runs ORDER BY rowid").fetchall()

    return Table


class Member:
    """A member that splits the log into batches of its own, and restarts with any release."""

    def __init__(self, kind, padding, rng, directory):
        self.kind, self.rng, self.directory = kind, rng, directory
        self.saved, self.saved_count, self.count = None, 0, 0
        directory.mkdir()
        self.start(padding)

    def start(self, padding):
        self.fsm = Sessions(self.kind(padding)())
        self.disk = disk_state(self.fsm)
        if self.disk is not None:
            self.disk.open(str(self.directory))

    def close(self):
        if self.disk is not None:
            self.disk.close()

    def catch_up(self, log):
        results = []
        while part := log[self.count : self.count + self.rng.choice([1, 30, 500])]:
            is_batching = isinstance(self.fsm, BatchingFSM)
            results += self.fsm.apply_batch(part) if is_batching else map(self.fsm.apply, part)
            self.count += len(part)
        if self.disk is not None:
            self.disk.commit({})
        return results

    def take_snapshot(self):
        captured = self.fsm.snapshot()
        self.saved, self.saved_count = persisted(captured), self.count
        if not isinstance(captured, bytes):
            captured.release()

    def restart(self, log):
        """Start another release from the latest snapshot or from the disk, and replay what follows."""
        self.close()
        self.start(self.rng.choice(PADDINGS))
        if self.saved is not None and (self.disk is None or self.rng.random() < 0.5):
            self.fsm.restore(BytesIO(self.saved))
            self.count = self.saved_count
        elif self.disk is None:
            self.count = 0
        self.catch_up(log)


def draw_commands(kind, rng, first):
    """Return a bulk load whose results change in the middle. A class also gets keys, some of them repeated."""
    sizes = [size for _ in range(2) for size in [rng.choice([-1, 5, 5000, 20_000])] * rng.randint(50, 150)]
    if kind is not replicated:
        return [pack([name, size]) for name, size in enumerate(sizes, first)]
    run, calls, keyed = replicated(0).run, [], []
    for name, size in enumerate(sizes, first):
        if keyed and rng.random() < 0.3:
            calls.append(rng.choice(keyed))
        elif rng.random() < 0.7:
            keyed.append(encode_once(1, UUID(int=name), run, name, size))
            calls.append(keyed[-1])
        else:
            calls.append(encode_call(run, name, size))
    return calls


def run_log(kind, version, seed, directory):
    """Let a client send bulk loads through changing leaders, and return what each member has run."""
    rng, log = Random(seed), []
    members = [Member(kind, padding, rng, directory / f"{seed}-{padding}") for padding in PADDINGS]

    def append(extension, data=b""):
        log.append(Log(len(log) + 1, 1, data=data, extensions=extension, appended_at=10**15))

    append(raise_version(version))
    append(open_session(60))
    session, number, pending = len(log), 1, []
    for step in range(5):
        if not pending:
            pending = draw_commands(kind, rng, 1000 * step)
        for offset, data in enumerate(pending):
            append(do(session, number + offset, number), data)
        results = rng.choice([member.catch_up(log) for member in members])[-len(pending) :]
        answered = next((at for at, result in enumerate(results) if was_not_admitted(result)), len(results))
        answered = rng.choice([answered, answered, answered // 2, 0])  # A response may be cut short, or lost.
        number, pending = number + answered, pending[answered:]
        rng.choice(members).take_snapshot()
        rng.choice(members).restart(log)
    runs = [member.fsm.fsm.runs for member in members]
    for member in members:
        member.close()
    return runs


KINDS = [plain, batching, replicated, sqlite]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(3))
def test_members_run_the_same_commands_at_the_same_entries(kind, seed, tmp_path):
    first, *others = run_log(kind, UNSIZED_RESULTS, seed, tmp_path)
    assert first and all(runs == first for runs in others)
    assert len({name for name, _ in first}) == len(first)


@pytest.mark.parametrize("kind", KINDS)
def test_same_logs_split_the_members_at_the_previous_version(kind, tmp_path):
    """This also shows that the earlier rule is unchanged, which members of earlier releases still apply."""
    logs = (run_log(kind, UNSIZED_RESULTS - 1, seed, tmp_path) for seed in range(3))
    assert any(runs != first for first, *others in logs for runs in others)


def cluster_at(version):
    cluster = Cluster(Sessions(Ledger()))
    cluster.ask(raise_version(version))
    return cluster, cluster.ask(open_session(60))


def test_number_of_unacknowledged_results_is_still_limited():
    cluster, session = cluster_at(UNSIZED_RESULTS)
    results = [cluster.answer(do(session, number, 1), b"long2000") for number in range(1, MAX_RESULTS + 2)]
    assert [*map(was_not_admitted, results)] == [False] * MAX_RESULTS + [True]


@pytest.mark.parametrize(
    ("version", "data", "is_kept"),
    [
        (UNSIZED_RESULTS, b"long%d" % MAX_RESULT_BYTES, True),
        (UNSIZED_RESULTS, b"long1", True),
        (UNSIZED_RESULTS, b"raise", False),
        (UNSIZED_RESULTS - 1, b"long%d" % MAX_RESULT_BYTES, False),
        (UNSIZED_RESULTS - 1, b"long1", True),
    ],
)
def test_size_of_a_result_does_not_end_the_ttl_of_its_command(version, data, is_kept):
    cluster, session = cluster_at(version)
    cluster.answer(do(session, 1, 1, 30.0), data)
    assert (cluster.index in cluster.fsm.open, not cluster.fsm.fsm.ended) == (is_kept, is_kept)
