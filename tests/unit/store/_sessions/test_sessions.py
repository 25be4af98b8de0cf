"""Step-by-step tests of Sessions, which wraps a state machine to deduplicate commands."""

import gc
import io
import random
from decimal import Decimal

import msgpack
import pytest

from pyraft import (
    FSM,
    BatchingFSM,
    CommandFailedError,
    ConfigError,
    ConflictError,
    CorruptStoreError,
    FSMSnapshot,
    Log,
    NotAppliedError,
    OutcomeUnknownError,
    SessionEndedError,
    Sessions,
    StateFullError,
    Store,
)
from pyraft.store import commands, pack_answer, pack_refusal, read_answer
from pyraft.store._encoding.codec import was_not_admitted
from pyraft.store.extensions import do, end_session, open_session, set_limit
from pyraft.store.versions import MAX_VERSION
from pyraft.testing import check_fsm
from tests.support.sessions import Cluster, Ledger, make_ledger, make_store
from tests.unit.store.logs import feed, state_of


class BatchingLedger(Ledger, BatchingFSM):
    """A batching version of ``Ledger``."""

    def apply_batch(self, logs):
        answers = []
        for log in logs:
            try:
                answers.append(Ledger.apply(self, log))
            except ValueError as error:
                answers.append(error)
        return answers


def make_batching_ledger():
    return Sessions(BatchingLedger())


@pytest.fixture(params=[make_ledger, make_batching_ledger])
def cluster(request):
    return Cluster(request.param())


def test_duplicate_command_returns_stored_result_without_being_applied(cluster):
    session = cluster.ask(open_session(10))
    first = cluster.answer(do(session, 1, 1), b"a")
    second = cluster.answer(do(session, 2, 1), b"raise b")

    assert session == 1
    assert cluster.answer(do(session, 1, 1), b"a") == first
    assert cluster.answer(do(session, 2, 1), b"raise b") == second
    with pytest.raises(CommandFailedError) as caught:
        read_answer(second)
    assert (caught.value.kind, caught.value.text) == ("ValueError", "raise b")
    assert cluster.fsm.fsm.entries == [[b"a", 1], [b"raise b", 1]]


@pytest.mark.parametrize("name", ["OutOfOrder", "TooManyUnanswered", "AnswerGone", "BadCommand"])
def test_application_exception_is_not_mistaken_for_session_rejection(name):
    class Machine(Ledger):
        def apply(self, log):
            super().apply(log)
            raise type(name, (Exception,), {})

    cluster = Cluster(Sessions(Machine()))
    session = cluster.ask(open_session(10))
    answer = cluster.answer(do(session, 1, 1), b"a")
    assert not was_not_admitted(answer)  # otherwise the client would retry forever
    with pytest.raises(CommandFailedError) as caught:
        read_answer(answer)
    assert (caught.value.kind, caught.value.text) == (name, name)


def test_application_error_named_session_ended_error_is_not_ours():
    answer = pack_refusal(type("SessionEndedError", (Exception,), {})())

    assert not was_not_admitted(answer)
    with pytest.raises(CommandFailedError, match="SessionEndedError"):
        read_answer(answer)
    assert was_not_admitted(pack_refusal(SessionEndedError(7)))


class Odd(Exception):
    """A falsy exception, such as one that wraps an empty list of problems."""

    def __len__(self):
        return 0


class Careless(ConflictError):
    def __init__(self):
        Exception.__init__(self, "found nothing")


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (ConflictError({"ann": Decimal(1)}), "ConflictError"),
        (ConflictError({("ann", 1): 1}), "ConflictError"),
        (StateFullError(Decimal(1)), "StateFullError"),
        (CommandFailedError("NotANumber", "", Decimal(1)), "CommandFailedError"),
        (CommandFailedError("Mine", Decimal(1)), "CommandFailedError"),
        (Careless(), "Careless"),
        (Odd("odd"), "Odd"),
    ],
)
@pytest.mark.parametrize("make", [Ledger, BatchingLedger])
def test_any_exception_is_stored_as_result_and_deduplicated(make, error, kind):
    class Machine(make):
        def apply(self, log):
            super().apply(log)
            raise error

        def apply_batch(self, logs):
            for log in logs:
                Ledger.apply(self, log)
            return [error] * len(logs)

    cluster = Cluster(Sessions(Machine()))
    session = cluster.ask(open_session(10))
    answers = [cluster.answer(do(session, 1, 1), b"a") for _ in range(2)]

    assert answers[0] == answers[1]
    assert cluster.fsm.fsm.names == [b"a"]
    with pytest.raises(CommandFailedError) as caught:
        read_answer(answers[0])
    assert caught.value.kind == kind


def test_duplicates_within_one_batch_are_counted():
    sessions = make_batching_ledger()
    feed(sessions, (b"", open_session(10)), first=1)
    feed(sessions, *[(b"a", do(1, 1, 1))] * 3, first=2)

    assert sessions.repeated == 2


def test_commands_are_applied_in_sequence_number_order(cluster):
    session = cluster.ask(open_session(10))

    with pytest.raises(NotAppliedError, match="expects sequence number 1 next"):
        cluster.ask(do(session, 2, 1), b"b")
    assert cluster.ask(do(session, 1, 1), b"a") == 1
    assert cluster.ask(do(session, 2, 1), b"b") == 2


def test_acknowledged_results_are_discarded_but_still_deduplicated(cluster):
    session = cluster.ask(open_session(10))
    for number in (1, 2, 3):
        cluster.ask(do(session, number, number), b"%d" % number)

    with pytest.raises(OutcomeUnknownError, match="discarded"):
        cluster.ask(do(session, 2, 1), b"2")
    assert cluster.fsm.fsm.names == [b"1", b"2", b"3"]


def test_unacknowledged_results_are_limited_in_count(cluster):
    session = cluster.ask(open_session(10))
    for number in range(1, 1025):
        cluster.ask(do(session, number, 1), b"x")

    with pytest.raises(NotAppliedError, match="unacknowledged"):
        cluster.ask(do(session, 1025, 1), b"x")
    assert cluster.ask(do(session, 1025, 2), b"x") == 1025


def test_unacknowledged_results_are_limited_in_bytes(cluster):
    session = cluster.ask(open_session(10))
    number = 0
    with pytest.raises(NotAppliedError, match="unacknowledged"):
        while True:
            number += 1
            cluster.ask(do(session, number, 1), b"long100000")
    assert 70 < number < 90
    assert len(cluster.ask(do(session, number, number), b"long100000")) == 100_000

    with pytest.raises(CommandFailedError, match="applied, but its result"):
        cluster.ask(do(session, number + 1, number), b"long2000000")
    assert len(cluster.ask(do(), b"long2000000")) == 2_000_000


def test_ended_session_rejects_commands(cluster):
    session, other = cluster.ask(open_session(10)), cluster.ask(open_session(10))

    assert cluster.ask(end_session(session)) is True
    assert cluster.ask(end_session(session)) is False
    with pytest.raises(SessionEndedError) as caught:
        cluster.ask(do(session, 1, 1), b"a")

    assert caught.value.session == session
    assert isinstance(caught.value, OutcomeUnknownError)
    assert cluster.fsm.fsm.names == []
    assert cluster.fsm.fsm.ended == [[session, 3]]
    assert cluster.fsm.open == {other: 10.0}


def test_expiry_applies_only_in_the_term_that_proposed_it(cluster):
    session = cluster.ask(open_session(10))
    cluster.term = 6

    assert cluster.ask(end_session(session, 5)) is False
    assert session in cluster.fsm.open
    assert cluster.ask(end_session(session, 6)) is True
    assert session not in cluster.fsm.open


def test_session_ends_when_client_is_ahead_of_restored_backup(cluster):
    session = cluster.ask(open_session(10))
    cluster.ask(do(session, 1, 1), b"a")
    backup = state_of(cluster.fsm)
    cluster.ask(do(session, 2, 2), b"b")
    cluster.ask(do(session, 3, 3), b"c")

    cluster.fsm.restore(io.BytesIO(backup))

    with pytest.raises(SessionEndedError):
        cluster.ask(do(session, 4, 4), b"d")
    assert cluster.fsm.fsm.names == [b"a"]


def test_commands_without_session_are_not_deduplicated(cluster):
    assert [cluster.ask(do(), b"a"), cluster.ask(do(), b"a")] == [1, 2]
    assert cluster.fsm.open == {}


def test_entries_without_pyraft_extensions_pass_through(cluster):
    assert cluster.answer(b"", b"a") == 1
    assert cluster.answer(b"chunk 1 of 3", b"b") == 2
    if not isinstance(cluster.fsm, BatchingFSM):
        with pytest.raises(ValueError, match="raise it"):
            cluster.answer(b"", b"raise it")
    assert cluster.fsm.fsm.names[:2] == [b"a", b"b"]


@pytest.mark.parametrize(
    "extensions",
    [
        b"pyraft",
        b"pyraft\xc0",
        b"pyraft" + msgpack.packb([2, "do", 0, 0, 0, 0.0]),
        b"pyraft" + msgpack.packb([1, "do", 1]),
    ],
)
def test_unknown_extension_fails_without_applying_command(cluster, extensions):
    with pytest.raises(CommandFailedError, match="does not recognize this command"):
        cluster.ask(extensions, b"a")
    assert cluster.fsm.fsm.names == []


def test_unreadable_result_is_reported_as_applied():
    with pytest.raises(CommandFailedError, match="the command was applied, but its result") as failed:
        read_answer(pack_answer({("a", "b"): 1}))
    assert failed.value.kind == "ResultNotSendable"


def test_listing_open_sessions_tolerates_concurrent_open(cluster):
    """The garbage collector can run Python code, which allows a switch to the FSM thread."""
    for _ in range(3000):
        cluster.ask(open_session(10))

    def another_thread(phase, info):
        cluster.ask(open_session(10))

    gc.callbacks.append(another_thread)
    try:
        found = cluster.fsm.open
    finally:
        gc.callbacks.remove(another_thread)
    assert len(found) >= 3000


def test_session_count_is_limited(cluster):
    assert cluster.ask(set_limit("sessions", 2)) is True
    assert cluster.ask(set_limit("apples", 2)) is False
    sessions = [cluster.ask(open_session(10)) for _ in range(2)]
    with pytest.raises(StateFullError, match="sessions"):
        cluster.ask(open_session(10))

    cluster.ask(end_session(sessions[0]))
    cluster.ask(open_session(10))

    assert len(cluster.fsm.open) == 2


def test_entry_with_newer_format_stops_server_with_advice(cluster):
    log = Log(5, 1, extensions=set_limit("format", MAX_VERSION + 1))
    try:
        error = cluster.fsm.apply(log)
    except Exception as raised:
        error = raised

    assert cluster.fsm.is_fatal(error)
    assert "Upgrade this server" in str(error)


# ── with the Store ──


def test_ephemeral_keys_are_deleted_with_their_session():
    cluster = Cluster(make_store())
    session = cluster.ask(open_session(10))
    cluster.ask(do(session, 1, 1), commands.write({"host/7": b"up", "gone": b""}, bound=True))
    cluster.ask(do(session, 2, 1), commands.write({"stays": b"1"}))
    cluster.ask(do(), commands.write({"gone": b"now of nobody"}))

    cluster.ask(end_session(session))

    store = cluster.fsm.fsm
    assert [entry.key for entry in store.page().entries] == ["gone", "stays"]
    assert store.changes(4).deletes == ["host/7"]


def test_key_with_ttl_expires_with_its_own_session():
    cluster = Cluster(make_store())
    cluster.ask(do(ttl=60), commands.write({"a": b"1"}, bound=True))
    with pytest.raises(ConflictError):
        cluster.ask(do(ttl=60), commands.write({"b": b"1"}, expect={"a": 9}, bound=True))

    assert cluster.fsm.open == {1: 60.0}
    cluster.ask(end_session(1, cluster.term))
    assert cluster.fsm.fsm.get("a") is None


def test_ephemeral_key_requires_session():
    cluster = Cluster(make_store())
    with pytest.raises(CommandFailedError) as caught:
        cluster.ask(do(), commands.write({"a": b"1"}, bound=True))
    assert caught.value.kind == "NeedsSession"


# ── snapshots ──


class Raw(FSM):
    """An FSM whose snapshot is arbitrary bytes."""

    def __init__(self, in_pieces=0):
        self.state, self.in_pieces = b"", in_pieces

    def apply(self, log):
        self.state = log.data

    def snapshot(self):
        return RawSnapshot(self.state, self.in_pieces) if self.in_pieces else self.state

    def restore(self, source):
        self.state = source.read()


class RawSnapshot(FSMSnapshot):
    def __init__(self, state, size):
        self.state, self.size = state, size

    def persist(self, sink):
        for start in range(0, len(self.state), self.size):
            sink.write(self.state[start : start + self.size])


@pytest.mark.parametrize("in_pieces", [0, 1, 5, 100])
@pytest.mark.parametrize(
    "state",
    [b"5", b"pyraft-sess", b"pyraft-sessions-1\n", b"pyraft-sessions-1\nwhatever", b"pyraft-session? no\n"],
)
def test_snapshot_without_sessions_is_unwrapped_and_always_restorable(state, in_pieces):
    fsm, restored = Sessions(Raw(in_pieces)), Sessions(Raw())
    fsm.apply(Log(1, 1, data=state))

    stored = state_of(fsm)
    restored.restore(io.BytesIO(stored))

    assert restored.fsm.state == state
    if not state.startswith(b"pyraft-sessions-1\n"):
        assert stored == state


def test_truncated_snapshot_is_rejected():
    cluster = Cluster(make_ledger())
    session = cluster.ask(open_session(10))
    cluster.ask(do(session, 1, 1), b"a")
    intact = state_of(cluster.fsm)

    for length in (18, 20, 30, 44):
        with pytest.raises(CorruptStoreError):
            make_ledger().restore(io.BytesIO(intact[:length]))


# ── conformance ──


def scripts(rng, clients=3, count=70):
    """Return client commands with duplicates and reordering, indexed as ``check_fsm`` indexes them."""
    state, entries = {}, []
    for place in range(count):
        index = 3 + place + place // 7
        if len(state) < clients and rng.random() < 0.3:
            entries.append(Log(extensions=open_session(10)))
            state[index] = 0
            continue
        session = rng.choice([*state, 99]) if state else 99
        number = max(1, state.get(session, 0) + rng.choice([1, 1, 1, 1, 0, -1, 3]))
        if number == state.get(session, 0) + 1:
            state[session] = number
        data = rng.choice(
            [
                commands.write({rng.choice("abc"): b"%d" % place}, bound=rng.random() < 0.3),
                commands.acquire("door", 1),
                commands.acquire("q"),
                commands.enqueue("q", b"%d" % place),
                commands.release("door", index - rng.randrange(9)) if index > 10 else b"raise",
                b"junk",
            ]
        )
        extensions = do(session, number, max(1, number - rng.randrange(5)), rng.choice([0, 0, 0, 5]))
        kind = rng.random()
        if kind < 0.05 and session != 99:
            extensions = end_session(session, rng.choice([0, 1 + place // 7, 77]))
        elif kind < 0.15:
            extensions = rng.choice([b"", do(), do(ttl=9), b"pyraft", b"foreign"])
        entries.append(Log(data=data, extensions=extensions))
    return entries


@pytest.mark.parametrize("make", [make_ledger, make_batching_ledger, make_store])
@pytest.mark.nightly
def test_sessions_passes_fsm_conformance_check(make):
    # Only a named factory is also checked in subprocesses, which is slow.
    check_fsm(make if make is make_store else lambda: make(), scripts(random.Random(7)))


def test_state_is_independent_of_batch_boundaries():
    """With large results and many duplicates, every batching must produce byte-identical state."""
    rng = random.Random(3)
    logs, number, live = [Log(1, 1, extensions=open_session(10))], 1, make_batching_ledger()
    live.apply(logs[0])
    for index in range(2, 400):
        confirmed = max(1, number - rng.choice([70] + [300] * 9))
        asked = number if rng.random() < 0.99 else max(1, number - rng.randrange(80))
        logs.append(
            Log(index, 1, data=b"long%d" % rng.choice([10, 60_000]), extensions=do(1, asked, confirmed))
        )
        number += b"TooMany" not in live.apply(logs[-1]) and asked == number

    outcomes = set()
    for size in (1, 2, 37, 64, 65, 400):
        fsm, answers = make_batching_ledger(), []
        for start in range(0, len(logs), size):
            answers += fsm.apply_batch(logs[start : start + size])
        outcomes.add((tuple(answers), state_of(fsm)))

    assert len(outcomes) == 1
    assert any(b"TooManyUnanswered" in answer for answer in next(iter(outcomes))[0])


def test_sessions_requires_an_unwrapped_fsm_instance():
    for wrong in (Store, None, Sessions(Store())):
        with pytest.raises(ConfigError, match="must be an FSM instance"):
            Sessions(wrong)
