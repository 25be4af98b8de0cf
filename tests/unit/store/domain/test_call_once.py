"""The members' half of ``Client.call_once``: its stored forms, and what correct members agree on."""

import collections
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from io import BytesIO
from uuid import UUID

import pytest

from pyraft import (
    CommandFailedError,
    CommandTooLargeError,
    ConfigError,
    KeyReusedError,
    Log,
    Replicated,
    command,
    query,
)
from pyraft.errors import CorruptStoreError
from pyraft.fsm import UpdateNeededError
from pyraft.store import (
    Sessions,
    SqliteFSM,
    answer_query,
    encode_call,
    encode_migration,
    pack_answer,
    pack_refusal,
    read_answer,
)
from pyraft.store._encoding.codec import pack, unpack
from pyraft.store._encoding.outcomes import comparable_answer
from pyraft.store._retries import call_keys as key_table
from pyraft.store._retries.session_table import SessionState
from pyraft.store._sessions.dispatch import check_command_limits, check_request, required_version
from pyraft.store.domain.calls import MARK as SPEC
from pyraft.store.domain.calls import (
    ONCE,
    ONCE_ELEMENT,
    ONCE_PREFIX,
    TYPED,
    Call,
    decode_call,
    encode_once,
    pack_typed,
)
from pyraft.store.domain.fit import class_elements, lacking_elements
from pyraft.store.domain.manifest import Manifest, used_elements
from pyraft.store.domain.manifest_checks import describe_code
from pyraft.store.extensions import MARK, do, open_session
from pyraft.store.versions import MANIFESTS
from tests.support.clusters import Recorder

A, B, C, D = (str(UUID(int=number)) for number in range(4))


@dataclass
class Item:
    price: Decimal
    note: str = ""


class Counter(Replicated):
    """A plain class with its own attributes of likely names."""

    def __init__(self):
        self.count, self.retries, self.keys = 0, 3, []

    @command
    def add(self, units=1, *, method=""):
        self.count += units
        return self.count

    @command
    def echo(self, value):
        self.count += 1
        return value

    @command
    def fail(self):
        self.count += 1
        raise KeyError(self.count)

    @query
    def total(self):
        return self.count


def outcome(state, data):
    """Return the answer that a session would store."""
    try:
        return pack_answer(state.apply(Log(1, data=data, extensions=MARK)))
    except CommandFailedError as error:
        return pack_refusal(error)


def send(state, key, method, /, *args, **kwargs):
    """Return the stored answer, or for a repetition the answer inside it."""
    answer = outcome(state, encode_once(7, key, method, *args, **kwargs))
    match unpack(answer):
        case [1, "(repeat)", "", [_, first, _, _]]:
            return first
    return answer


def received(state, key, method, *args):
    """Return the result and the error that a client gets through a session."""
    data = encode_once(7, key, method, *args)
    try:
        value, error = read_answer(outcome(state, data)), None
    except CommandFailedError as stored:
        value, error = None, stored
    return getattr(method, SPEC).decode_outcome(data, value, error)


def restored(state):
    (copy := type(state)()).restore(BytesIO(state.snapshot()))
    return copy


def test_stored_forms():
    record = bytes.fromhex("73c5d98ae5a44a25334fd61344e896d59a27573112b06b4124ae8dc1ad0b")
    call = pack([1, "(once) (needs a newer pyraft)", [1, 1, [record, "add", pack([2, ""])]]])
    assert encode_once(7, A, Counter.add, 2) == call
    state = Counter()
    state.apply(Log(1, data=call))
    keys, attributes = pack([record, [b"\x92\x00\x02"]]), pack({"count": 2, "retries": 3, "keys": []})
    assert state.snapshot() == b"pyraft-replicated-3 (upgrade pyraft)\n1 0 39\n" + keys + attributes
    assert unpack(outcome(state, call)) == [1, "(repeat)", "", ["pyraft-error", b"\x92\x00\x02", None, None]]
    other = encode_once(7, A, Counter.add, 3)
    assert unpack(outcome(state, other)) == [1, "(key reused)", "", ["pyraft-error", None, None, None]]
    assert state.digest()().hex()[:16] == "0a91832a726bc351"
    assert (key_table.MAX_KEYS, key_table.MAX_TOTAL_BYTES) == (500_000, 32 << 20)


def test_record_of_a_request_with_containers_and_domain_types():
    class Shop(Counter, types=[Item]): ...

    value = {"b": {2, 1}, "a": (Item(Decimal("1.5")), None), UUID(B): [0.5, b"x"]}
    assert (
        decode_call(encode_once("ann", A, Shop.echo, value)).key.hex()
        == "2139255208fc79d9794007bc50e9daeab026e22674b48465406a58afb980"
    )


def test_state_without_keys_is_stored_as_before():
    state = Counter()
    state.apply(Log(1, data=encode_call(Counter.add)))
    assert state.snapshot() == b"pyraft-replicated-1\n" + pack({"count": 1, "retries": 3, "keys": []})
    assert ONCE_ELEMENT not in class_elements(Counter.__pyraft_schema__)


@pytest.mark.parametrize("call", [(Counter.add,), (Counter.echo, {Decimal(1), (2,)}), (Counter.fail,)])
def test_repetition_gets_the_same_answer_also_after_a_restore(call):
    first = send(state := Counter(), A, *call)
    copy = restored(state)
    assert send(state, A, *call) == send(copy, A, *call) == first
    assert (copy.count, copy.retries, copy.digest()()) == (1, 3, state.digest()())


def test_restore_replaces_the_keys_and_rejects_damaged_ones():
    empty, state = Counter().snapshot(), Counter()
    send(state, A, Counter.add, 0)
    assert state.digest()() != Counter().digest()()
    with pytest.raises(CorruptStoreError):
        state.restore(BytesIO(state.snapshot()[:60]))
    state.restore(BytesIO(empty))
    assert state.snapshot() == empty


def test_request_ignores_spelling_and_order_but_not_values():
    def record(*args, **kwargs):
        return decode_call(encode_once(*args, **kwargs)).key

    assert record(7, A, Counter.add, 2) == record("7", UUID(A), Counter.add, units=2)
    assert record(7, A, Counter.echo, {"a": 1, "b": {8, 0}}) == record(
        7, A, Counter.echo, {"b": {0, 8}, "a": 1}
    )

    class Shop(Counter, types=[Item]): ...

    calls = [(Shop.echo, value) for value in (1, True, 1.0, "1", Item(Decimal(1)), Item(Decimal(1), "x"))]
    assert len({record(7, A, *call) for call in [*calls, (Counter.add, 1)]}) == 7
    assert record(7, A, Counter.add, method="a") != record(7, A, Counter.add, method="b")


def test_members_with_other_texts_and_fields_forget_the_same_keys(monkeypatch):
    def release(text, *fields):
        receipt = make_dataclass("Receipt", [("count", int), *fields])

        class Shop(Counter, types=[receipt]):
            @command
            def add(self, units=1, *, method=""):
                if units < 0:
                    raise ValueError(text)
                return receipt(super().add(units))

        return Shop

    monkeypatch.setattr(key_table, "MAX_KEYS", 3)
    monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", 300)
    states = [release("short")(), release("long" * 30, ("note", str, "n" * 90))()]
    for key, units in (A, 1), (B, -1), (C, 1), (A, 1), (D, -1), (B, -1), (A, 1), (C, 1):
        for state in states:
            send(state, key, Counter.add, units)
        states[1] = restored(states[1])
        assert states[0].digest()() == states[1].digest()()
    assert states[0].count == 3  # Only the last repetition of A came after three other keys.


@pytest.mark.parametrize("is_restored", [False, True])
def test_newest_keys_keep_their_own_answers_while_older_ones_are_forgotten(monkeypatch, is_restored):
    monkeypatch.setattr(key_table, "MAX_KEYS", 3)
    monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", 2 * len(pack_answer(1)))
    state = Counter()
    for number in range(1, 8):
        send(state, UUID(int=number), Counter.add)
        state = restored(state) if is_restored else state
    answers = [send(state, UUID(int=number), Counter.add) for number in (7, 6, 5, 4)]
    assert answers == [pack_answer(7), pack_answer(6), None, pack_answer(8)]


def test_only_a_call_with_a_key_needs_the_cluster_version_of_manifests():
    class Typed(Counter, types=[]): ...

    assert required_version(Typed(), encode_once(7, A, Typed.add)) == MANIFESTS
    assert required_version(Typed(), encode_call(Typed.add)) < MANIFESTS


def test_caller_rejects_arguments_beyond_the_limits():
    with pytest.raises(CommandTooLargeError):
        encode_once(7, A, Counter.echo, [[]] * 100_001)


def test_class_with_its_own_snapshots_still_accepts_other_calls():
    check_request(Sessions(CallsItsBase()), encode_call(CallsItsBase.add))


def test_large_results_displace_answers_but_no_keys():
    state, large = Counter(), bytes(1_000_000)
    send(state, B, Counter.echo, large * 2)
    assert b"ResultTooLarge" in send(state, B, Counter.echo, large * 2)[:20]
    for number in range(35):
        send(state, UUID(int=number + 9), Counter.echo, large)
    _, error = received(state, UUID(int=9), Counter.echo, large)
    assert type(error) is KeyReusedError and "already run" in str(error)
    assert send(state, UUID(int=43), Counter.echo, large) == pack_answer(large)
    assert state.count == 36 and len(state.snapshot()) < 33 << 20


def test_keys_outlast_a_migration_that_replaces_all_attributes_and_types():
    class Second(Replicated, version=2, previous=Counter):
        def __init__(self):
            self.sum = 0

        def migrate(self, old):
            self.sum = old.count

        @command
        def echo(self, value):
            self.sum += 1
            return object()

    first = send(state := Second(), A, Counter.echo, 5)
    state.apply(Log(2, data=encode_migration(Second)))
    assert b"ClassVersionTooOld" in send(state, B, Counter.echo, 5)
    state = restored(state)
    assert (send(state, A, Second.echo, 5), state.sum) == (first, 1)
    assert b"ResultNotSendable" in send(state, B, Second.echo, 5) and state.sum == 2


def test_call_that_the_manifest_refuses_uses_up_no_key():
    state, call = Counter(), decode_call(encode_once(7, A, Counter.add))
    elements = [*used_elements(call, ())]
    assert elements == [("command", "(once)", 3), ("command", "add", 2)]
    for active in elements[:1], elements[1:]:
        state._replicated.manifests = {1: Manifest(frozenset(active))}
        assert b"ClassVersionTooLow" in send(state, A, Counter.add)
    state._replicated.manifests = {1: Manifest(frozenset(elements))}
    assert send(state, A, Counter.add) == pack_answer(1)


@pytest.mark.parametrize(
    "inner",
    [
        [b"", "add", pack([])],
        [bytes(30), ONCE, pack([1, 2, 3])],
        [bytes(30), "(migrate)", pack([])],
        [bytes(30), "add", b"\xc1"],
        [bytes(30), "add", pack({})],
    ],
)
def test_malformed_call_is_rejected_without_stopping_a_member(inner):
    for data in pack_typed(Call(ONCE, inner)), pack([1, ONCE, inner]):
        with pytest.raises(CommandFailedError, match="BadCommand"):
            Counter().apply(Log(1, data=data))


def test_key_may_have_the_punctuation_of_headers_and_message_ids():
    state = Counter()
    for key in [f"order:{A}", f'"{A}"', "8Kcfx+fMhPH1un6/NFhB7A==", "invoice.2027-01@example.org"] * 2:
        send(state, key, Counter.add)
    assert state.count == 4


def test_bad_key_is_the_visitors_fault_and_a_bad_caller_the_programs():
    for key in None, "", "None", "{{ key }}", repr(UUID), repr(send), "a" * 256, A + "\n", 10**20:
        with pytest.raises(KeyReusedError):
            encode_once(7, key, Counter.add)
    for caller in None, "", object(), False:
        with pytest.raises(ConfigError, match="caller must be"):
            encode_once(caller, A, Counter.add)
    with pytest.raises(ConfigError, match=r'without callers=\. Give .*request\.state\.caller or "guest"'):
        encode_once("", A, Counter.add)
    with pytest.raises(ConfigError, match="is a @query"):
        encode_once(7, A, Counter.total)


class CallsItsBase(Counter, types=[]):
    def snapshot(self):
        return super().snapshot()


class Loader:
    def restore(self, source): ...


class WithMixin(Loader, Counter, types=[]): ...


class Table(Loader, SqliteFSM):
    @command
    def add(self): ...


@pytest.mark.parametrize("kind", [CallsItsBase, WithMixin, Table])
def test_class_with_its_own_snapshots_is_refused_by_the_caller_and_the_manifest(kind):
    assert lacking_elements(kind.__pyraft_schema__, [ONCE_ELEMENT])
    assert not lacking_elements(Counter.__pyraft_schema__, [ONCE_ELEMENT])
    with pytest.raises(ConfigError, match="cannot keep its keys"):
        encode_once(7, A, kind.add)


class InheritsItsCommands(Loader, Counter): ...


class NextVersion(Loader, Counter, version=2, previous=Counter):
    def migrate(self, old): ...


@pytest.mark.parametrize("kind", [InheritsItsCommands, NextVersion])
def test_member_with_its_own_snapshots_refuses_a_request_and_stops_at_an_entry(kind):
    state, call = kind(), encode_once(7, A, Counter.add)
    sessions = Sessions(state)
    assert describe_code(state, 1, [ONCE_ELEMENT])["lacks"] == [ONCE_ELEMENT]
    state._replicated.usable = {1: frozenset()}
    with pytest.raises(ConfigError, match="cannot keep its keys"):
        check_request(sessions, call)
    with pytest.raises(UpdateNeededError, match="cannot keep its keys"):
        state.apply(Log(1, data=call))


def test_wrapper_around_a_class_is_refused():
    check_request(Sessions(Recorder()), encode_call(Counter.add))
    with pytest.raises(ConfigError, match="cannot keep its keys"):
        check_request(Sessions(Recorder()), encode_once(7, A, Counter.add))


@pytest.mark.parametrize("name", ["total", "snapshot", "_attach", "migrate", "(migrate)", "(once)"])
def test_only_a_command_can_be_called(name):
    data, state = pack_typed(Call(name, [], key=bytes(30))), Counter()
    with pytest.raises(ConfigError):
        check_request(state, data)
    with pytest.raises((UpdateNeededError, CommandFailedError)):
        state.apply(Log(1, data=data))
    assert not state._replicated.keys.records


def test_call_with_too_many_arguments_stops_the_member_and_uses_up_no_key():
    state = Counter()
    with pytest.raises(UpdateNeededError):
        state.apply(Log(1, data=pack_typed(Call("fail", [1], key=bytes(30)))))
    assert not state._replicated.keys.records


def test_limits_apply_to_the_packed_arguments_of_a_request_but_not_of_an_entry():
    data = pack_typed(Call("echo", [[[]] * 100_001], key=bytes(30)))
    name = (ONCE + TYPED).encode()
    longest_headers = b"\xdd\0\0\0\3\xcf" + (1).to_bytes(8) + b"\xdb" + len(name).to_bytes(4) + name
    for form in data, longest_headers + data.removeprefix(ONCE_PREFIX):
        for check in check_request, check_command_limits:
            with pytest.raises(CommandTooLargeError):
                check(Counter(), form)
        assert b"CommandTooLargeError" in answer_query(Counter(), form)
        assert len(Counter().apply(Log(1, data=form))) == 100_001


def test_arguments_and_results_of_a_plain_call_are_accepted():
    class Text(str): ...

    class Words(Counter):
        @command
        def tally(self, words):
            return collections.Counter([*words, type(words).__name__])

    state = Words()
    assert [received(state, A, Words.tally, (Text("a"),)) for _ in "12"] == [({"a": 1, "list": 1}, None)] * 2


def test_caller_gets_the_first_exception_and_pyrafts_own_error_for_other_arguments():
    class Vault(Counter, types=[type("KeyReusedError", (Exception,), {})]): ...

    state = Vault()
    for _, error in [received(state, A, Vault.fail) for _ in "12"]:
        assert isinstance(error, KeyError) and error.args == (1,)
    assert type(received(state, A, Vault.add)[1]) is KeyReusedError


def in_session(sessions, *calls):
    """Apply the calls in a new session, and return their results."""
    session = read_answer(sessions.apply(Log(1, extensions=open_session(60))))
    return [
        sessions.apply(Log(1 + number, data=call, extensions=do(session, number, 1)))
        for number, call in enumerate(calls, 1)
    ]


def test_repetition_of_the_largest_answer_is_neither_too_large_nor_an_error_of_the_class():
    class Strict(Counter):
        def is_fatal(self, error):
            return True

    sessions, value = Sessions(Strict()), bytes((1 << 20) - 7)
    first, again = in_session(sessions, *[encode_once(7, A, Strict.echo, value)] * 2)
    assert (len(first), read_answer(first), unpack(again)[3][1]) == (1 << 20, value, first)
    assert sessions._table.open[1].serialize()[2] == [first, again]
    assert sessions._client_errors == 0


def test_fatal_error_uses_up_no_key():
    class Strict(Counter):
        def is_fatal(self, error):
            return True

    with pytest.raises(KeyError):
        (state := Strict()).apply(Log(1, data=encode_once(7, A, Strict.fail)))
    assert not state._replicated.keys.records


def test_repetitions_are_counted_but_a_reused_key_is_not():
    sessions = Sessions(Counter())
    calls = encode_once(7, A, Counter.add), encode_once(7, B, Counter.fail)
    in_session(sessions, *calls, *calls, encode_once(7, A, Counter.add, 2))
    assert sessions.repeated == 2


def test_members_compare_neither_the_answer_of_a_repetition_nor_whether_it_is_gone(monkeypatch):
    found = []
    for limit in 1, 1000:
        monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", limit)
        sessions = Sessions(Counter())
        _, again = in_session(sessions, *[encode_once(7, A, Counter.add)] * 2)
        found.append((again, comparable_answer(again), sessions.digest()()))
    assert found[0][0] != found[1][0] and found[0][1:] == found[1][1:]


@pytest.mark.parametrize("limit", [1, 32 << 20])
def test_session_admits_the_same_commands_whether_or_not_the_answer_is_gone(monkeypatch, limit):
    monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", limit)
    sessions, call = Sessions(Counter()), encode_once(7, A, Counter.echo, bytes(100_000))
    results = in_session(sessions, *[call] * 130)
    assert [b"TooManyUnanswered" in result for result in results].index(True) == 64 + 1 + 58
    running = sessions._table.open[1]
    for session in running, SessionState(*running.serialize()):
        assert (session.admit(), session.miscounted_bytes()) == (None, 0)
    session.discard_acknowledged(4)
    assert session.miscounted_bytes() == 0 and session.admit()


@pytest.mark.parametrize("table", [[bytes(29), []], [bytes(60), []], [bytes(30), [b"", b""]], [1, 2], []])
def test_inconsistent_table_is_corrupt(table):
    with pytest.raises(CorruptStoreError):
        key_table.KeyTable.unpack(pack(table))
