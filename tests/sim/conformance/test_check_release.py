"""The releases that ``check_release`` must refuse, and those that it must accept."""

import json
import pickle
import warnings
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

import pytest
from pydantic import BaseModel

from pyraft import (
    BatchingFSM,
    CommandFailedError,
    ConfigError,
    Log,
    Replicated,
    VersionedFSM,
    command,
    command_context,
)
from pyraft.store import Sessions, SqliteFSM, Store, commands, encode_call, extensions
from pyraft.testing import KvFsm, check_release
from pyraft.testing.recordings import record as recording
from pyraft.testing.sim_kv import OnDiskKvFsm, encode_command
from tests.support.recordings import VOTES, Tally, files_in, record, refusal

pytestmark = pytest.mark.quick


def edited(base, **attributes):
    return type(base.__name__, (base,), attributes)


class Versioned(Tally, VersionedFSM):
    pass


class Batching(Tally, BatchingFSM):
    def apply_batch(self, logs):
        return [min(len(log.data), self.limit) for log in logs]


class Unknown(Exception):
    pass


def library(fee=2, error=Unknown, text="no such loan", has_extras=False):
    @dataclass
    class Loan:
        reader: str
        if has_extras:
            renewals: int = 0

    class Library(Replicated, types={"Loan": Loan, "Unknown": Unknown}):
        def __init__(self):
            self.loans, self.fees = {}, 0
            if has_extras:
                self.orders = []

        @command
        def lend(self, book: str, reader: str) -> Loan:
            self.loans[book] = Loan(reader), command_context().now
            return self.loans[book][0]

        @command
        def give_back(self, book: str) -> None:
            if book not in self.loans:
                raise error(text)
            if command_context().now - self.loans.pop(book)[1] > timedelta(days=14):
                self.fees += fee

    return Library, [encode_call(Library.lend, "Émile", "ann"), encode_call(Library.give_back, "Émile")]


def ledger(rate=2):
    class Ledger(SqliteFSM):
        schema = 'CREATE TABLE "all rows" (amount INTEGER)'

        def configure(self, connection):
            connection.row_factory = lambda cursor, row: {"row": row}

        @command
        def book(self, amount: int) -> None:
            self.db.execute('INSERT INTO "all rows" VALUES (?)', (amount * rate,))

    return Ledger, [encode_call(Ledger.book, 10)]


def second_ledger(previous, rate=5):
    class Ledger(SqliteFSM, version=2, previous=previous):
        def configure(self, connection):
            pass

        if previous is None:
            schema = 'CREATE TABLE "all rows" (amount INTEGER, note TEXT)'
        else:

            def migrate(self, old):
                self.db.execute('ALTER TABLE "all rows" ADD COLUMN note TEXT')

        @command
        def book(self, amount: int) -> None:
            self.db.execute('INSERT INTO "all rows" VALUES (?, NULL)', (amount * rate,))

    return Ledger, [encode_call(Ledger.book, 1), encode_call(Ledger.book, 2)]


def ignoring(base):
    return edited(base, apply=lambda self, log: None, apply_batch=lambda self, logs: [None] * len(logs))


PUTS = [encode_command("key", ("put", "value")), encode_command("key", ("get",))]
KINDS = {
    "plain": (Tally, edited(Tally, limit=2), VOTES),
    "versioned": (Versioned, edited(Versioned, limit=4), VOTES),
    "batching": (Batching, edited(Batching, limit=2), VOTES),
    "sessions": (lambda: Sessions(Tally()), lambda: Sessions(edited(Tally, limit=2)()), VOTES),
    "with a digest": (KvFsm, ignoring(KvFsm), PUTS),
    "on disk": (OnDiskKvFsm, ignoring(OnDiskKvFsm), PUTS),
    "store": (Store, ignoring(Store), [commands.write({"key": b"value"}), commands.add("count")]),
    "replicated": (library()[0], *library(fee=3)),
    "sqlite": (ledger()[0], *ledger(rate=3)),
}


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_passes_unchanged_and_fails_after_an_edit(kind, tmp_path):
    original, changed, calls = KINDS[kind]
    path, _ = record(original, calls, tmp_path)

    assert path.name in refusal(changed, calls, tmp_path)


def test_message_names_the_command_and_the_attribute(tmp_path):
    path, _ = record(*library(), tmp_path)
    message = refusal(*library(fee=3), tmp_path)

    assert "a recording of Library: step 2 of the run with long pauses, give_back('Émile')" in message
    assert "\n    - fees = 2\n    + fees = 3\n" in message
    assert "give_back('Émile')" in path.read_text(encoding="utf-8")


def test_message_names_the_rows(tmp_path):
    record(*ledger(), tmp_path)
    assert "\n    - all rows(amount=20)\n    + all rows(amount=30)\n" in refusal(*ledger(rate=3), tmp_path)


def test_message_shows_the_end_of_a_long_value_and_only_a_few_items(tmp_path):
    def writing(end):
        return edited(
            Tally, apply=lambda self, log: self.votes.update({str(n): "x" * 999 + end for n in range(50)})
        )

    record(writing("old"), VOTES, tmp_path)
    message = refusal(writing("new"), VOTES, tmp_path)

    assert (message.count("xold'"), message.count("xnew'"), message.count("- votes['0'] = ")) == (4, 4, 1)


def test_message_falls_back_to_the_snapshots(tmp_path):
    def storing(value):
        return edited(OnDiskKvFsm, apply=lambda self, log: self._uncommitted.update(key=value))

    record(storing("old"), PUTS, tmp_path)
    assert "the snapshots differ at byte" in refusal(storing("new"), PUTS, tmp_path)


def jobs(base, default, returns=lambda job: job, **given):
    class Job(base):
        name: str
        timeout: int
        if default is not None:
            timeout = default

    if base is object:
        Job = dataclass(Job)

    class Jobs(Replicated, types={"Job": Job}):
        def __init__(self):
            self.jobs = []

        @command
        def add(self, job):
            self.jobs.append(job)
            return returns(job)

    return Jobs, [encode_call(Jobs.add, Job(name="mail", **given))]


NAMES_THE_DEFAULT = "changed, added or removed the default of a field"


@pytest.mark.parametrize("base", [object, NamedTuple, BaseModel], ids=["dataclass", "named tuple", "model"])
@pytest.mark.parametrize(("old", "new"), [(30, 60), (60, 30), (None, 30), (30, None)])
def test_message_names_a_changed_default_if_the_results_look_equal(base, old, new, tmp_path):
    record(*jobs(base, old, timeout=30), tmp_path)
    message = refusal(*jobs(base, new, timeout=30), tmp_path)

    assert NAMES_THE_DEFAULT in message and "A class version does not help" in message
    assert "in a way that is not shown" in message and "but it had" not in message


def test_message_names_a_changed_default_if_only_the_digest_differs(tmp_path):
    """The digest has the fields that a caller left unset, unless they are at their defaults."""
    record(*jobs(BaseModel, 30, returns=lambda job: None), tmp_path)
    message = refusal(*jobs(BaseModel, 60, returns=lambda job: None), tmp_path)

    assert "another digest" in message and NAMES_THE_DEFAULT in message


def test_message_blames_no_default_for_a_difference_that_it_shows(tmp_path):
    record(*jobs(object, 30, returns=lambda job: 1), tmp_path)
    message = refusal(*jobs(object, 30, returns=lambda job: 2), tmp_path)

    assert "it returned 2, but it had returned 1\nUndo the edit" in message


def test_message_for_new_calls_says_to_record_them_with_the_deployed_code(tmp_path):
    first, later = (record(Tally, calls, tmp_path)[1] for calls in (VOTES, VOTES[:1]))

    assert "deployed code" not in first
    assert "record its new calls with the deployed code first, as docs/how-to/change-an-fsm.md" in later


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
def test_result_of_a_plain_state_machine_is_compared(wrap, tmp_path):
    changed = edited(Tally, apply=lambda self, log: [Tally.apply(self, log)])
    record(lambda: wrap(Tally()), VOTES, tmp_path)

    assert "it returned list(1), but it had returned 1" in refusal(lambda: wrap(changed()), VOTES, tmp_path)


def test_exception_is_compared_by_its_class_and_not_by_its_text(tmp_path):
    record(*library(), tmp_path)

    check_release(*library(text="that book is not on loan"), tmp_path)
    assert "step 1 of the run in reverse" in refusal(*library(error=KeyError), tmp_path)


def test_kind_of_a_failed_command_is_compared(tmp_path):
    def failing(kind):
        def apply(self, log):
            if log.data == b"bob":
                raise CommandFailedError(kind, "refused")

        return edited(Tally, apply=apply)

    record(failing("Closed"), VOTES, tmp_path)
    refusal(failing("Full"), VOTES, tmp_path)


def test_old_database_must_load_even_if_every_digest_is_equal(tmp_path):
    cls, calls = ledger()
    record(cls, calls, tmp_path)
    assert "does not load" in refusal(edited(cls, restore=lambda self, source: 1 / 0), calls, tmp_path)


def test_unused_attribute_and_field_are_no_difference(tmp_path):
    record(*library(), tmp_path)
    check_release(*library(has_extras=True), tmp_path)


def test_given_time_applies_and_later_commands_follow_it(tmp_path):
    def closing_at(time):
        return edited(Tally, apply=lambda self, log: log.data == b"bob" and log.appended_at < time)

    calls = [Log(data=b"ann", appended_at=10**12), b"bob"]
    record(closing_at(10**12 + 2 * 10**9), calls, tmp_path)

    refusal(closing_at(10**12 + 10**9), calls, tmp_path)
    record(closing_at(10**12 + 2 * 10**9), [Log(data=b"ann", appended_at=1), b"bob"], tmp_path)


def test_all_recordings_that_differ_are_named_whatever_the_commands_are_now(tmp_path):
    paths = [record(Tally, calls, tmp_path)[0] for calls in (VOTES, VOTES[::2])]
    message = refusal(edited(Tally, limit=1), [b"eve"], tmp_path)

    assert all(path.name in message for path in paths)


def test_new_version_and_first_digest_are_recorded_and_then_pinned(tmp_path):
    with_digest = edited(Versioned, code_version=2, digest=lambda self: self.snapshot())
    record(Versioned, VOTES, tmp_path)

    assert "a version or the digest is new" in record(edited(Versioned, code_version=2), VOTES, tmp_path)[1]
    record(with_digest, VOTES, tmp_path)
    message = refusal(edited(with_digest, digest=lambda self: b"2" + self.snapshot()), VOTES, tmp_path)
    assert "another digest" in message


@pytest.mark.parametrize("base", [Tally, edited(Tally, digest=lambda self: Tally.snapshot(self))])
def test_new_snapshot_format_is_recorded_and_must_keep_loading(base, tmp_path):
    class Second(base):
        def snapshot(self):
            return b"#" + super().snapshot()

        def restore(self, source):
            self.votes = json.loads(source.read().lstrip(b"#"))

    record(base, VOTES, tmp_path)

    assert "the snapshot format is new" in record(Second, VOTES, tmp_path)[1]
    assert "does not load" in refusal(base, VOTES, tmp_path)


def test_other_bytes_of_a_snapshot_in_another_python_only_warn(tmp_path, monkeypatch):
    def pickling(protocol):
        return edited(
            Tally,
            snapshot=lambda self: pickle.dumps(sorted(self.votes.items()), protocol),
            restore=lambda self, source: setattr(self, "votes", dict(pickle.load(source))),  # noqa: S301
        )

    record(pickling(4), VOTES, tmp_path)
    monkeypatch.setattr(recording, "_environment", lambda: "a later Python")
    before = files_in(tmp_path)

    with warnings.catch_warnings(record=True) as shown:
        check_release(pickling(4), VOTES, tmp_path)
    with pytest.warns(UserWarning, match="differs from its recording"):
        check_release(pickling(5), VOTES, tmp_path)
    assert (shown, files_in(tmp_path)) == ([], before)


def test_retired_class_version_needs_a_recorded_migration_and_is_still_compared(tmp_path):
    first, calls = ledger()
    record(first, calls, tmp_path)
    refusal(*second_ledger(None), tmp_path)
    record(*second_ledger(first), tmp_path)

    assert "all rows(amount=10" in refusal(*second_ledger(None, rate=6), tmp_path)
    record(*second_ledger(None), tmp_path)


def users(index="UNIQUE INDEX", is_retired=False):
    class First(SqliteFSM):
        schema = "CREATE TABLE users (email TEXT)"

        @command
        def add(self, email: str) -> None:
            self.db.execute("INSERT OR IGNORE INTO users VALUES (?)", (email,))

    class Second(First, version=2, previous=First, compatible_with=1):
        def migrate(self, old):
            self.db.execute(f"CREATE {index} by_email ON users (email)")

    class Alone(SqliteFSM, version=2, previous=None):
        schema = f"{First.schema}; CREATE {index} by_email ON users (email)"

        @command
        def add(self, email: str) -> None:
            self.db.execute("INSERT OR IGNORE INTO users VALUES (?)", (email,))

    if is_retired:
        return Alone, [encode_call(Alone.add, "bob")]
    return Second, [encode_call(First.add, "ann"), encode_call(Second.add, "bob")]


def hashing(prefix):
    return edited(Tally, digest=lambda self: prefix + self.snapshot()), VOTES


@pytest.mark.parametrize(
    ("deployed", "new"),
    [(users(), users("INDEX")), (hashing(b"old"), hashing(b"new")), (users(), users(is_retired=True))],
    ids=["corrected migration", "new digest", "no more old callers"],
)
def test_steps_for_which_the_guide_replaces_a_recording(deployed, new, tmp_path):
    path, _ = record(*deployed, tmp_path)
    assert "The exceptions, such as a corrected migration, are in docs/" in refusal(*new, tmp_path)

    path.unlink()
    record(*new, tmp_path)


def test_run_ends_at_a_command_that_is_fatal_in_another_order(tmp_path):
    strict = edited(Tally, is_fatal=lambda self, error: True)
    record(strict, VOTES, tmp_path)

    assert "is_fatal() returned True" in refusal(edited(strict, limit=1), [b"eve"], tmp_path)


def test_commands_that_are_all_rejected_never_pass(tmp_path):
    assert "every command was rejected" in refusal(edited(Tally, limit=0), VOTES, tmp_path)


def in_session(*datas):
    return [Log(data=data, extensions=extensions.do()) for data in datas]


def test_rejections_in_answers_for_clients_never_pass(tmp_path):
    message = refusal(lambda: Sessions(edited(Tally, limit=0)()), in_session(b"ann"), tmp_path)
    assert "every command was rejected" in message


def test_answers_for_clients_are_compared_without_their_texts_and_across_a_new_base_class(tmp_path):
    def reworded(self, log):
        try:
            return Tally.apply(self, log)
        except ValueError:
            raise ValueError("no more votes") from None

    calls = in_session(*VOTES)
    record(lambda: Sessions(Tally()), calls, tmp_path)

    check_release(lambda: Sessions(edited(Tally, apply=reworded)()), calls, tmp_path)
    changed = edited(Versioned, apply=lambda self, log: -Tally.apply(self, log))
    assert "but it had returned" in refusal(lambda: Sessions(changed()), calls, tmp_path)


def test_result_of_execute_is_still_compared_after_the_first_command_is_added(tmp_path):
    first = edited(SqliteFSM, schema="CREATE TABLE t (a)", execute=lambda self, log: 1)
    record(first, VOTES, tmp_path)

    @command
    def noop(self) -> None:
        pass

    check_release(edited(first, noop=noop), VOTES, tmp_path)
    refusal(edited(first, noop=noop, execute=lambda self, log: 2), VOTES, tmp_path)


def test_state_machine_that_differs_from_its_own_recording_leaves_no_file(tmp_path):
    assert "check_fsm" in refusal(edited(Tally, restore=lambda self, source: None), VOTES, tmp_path)


@pytest.mark.parametrize(
    ("value", "is_written"), [("true", False), ("1", False), ("False", True), ("", True)]
)
def test_ci_never_writes(value, is_written, tmp_path, monkeypatch):
    monkeypatch.setenv("CI", value)
    with pytest.raises(AssertionError, match="recorded 3" if is_written else "has no recording"):
        check_release(Tally, VOTES, tmp_path / "new" / "recordings")

    assert (tmp_path / "new").exists() == is_written


@pytest.mark.parametrize(
    ("calls", "text"),
    [
        ([], "commands is empty"),
        ([b"ann"] * 2001, "at most 2000 commands"),
        ([Log(data=b"ann", appended_at=-1)], "nanoseconds since 1970"),
        ([Log(data=b"ann", appended_at=1 << 63)], "nanoseconds since 1970"),
    ],
    ids=["none", "too many", "early", "late"],
)
def test_invalid_commands_are_rejected(calls, text, tmp_path):
    assert text in refusal(Tally, calls, tmp_path, ConfigError)


def test_directory_must_be_one(tmp_path):
    (tmp_path / "file").touch()
    for directory in tmp_path / "file", None:
        with pytest.raises(ConfigError, match="cannot hold recordings"):
            check_release(Tally, VOTES, directory)
