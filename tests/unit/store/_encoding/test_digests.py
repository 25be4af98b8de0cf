"""The digests of Store, Sessions and Replicated depend on the whole state, and on nothing else."""

import hashlib
import io
import os
import subprocess
import sys
import tracemalloc
from dataclasses import dataclass
from pathlib import Path

import pytest

from pyraft import FSM, ConfigError, Log, Replicated, Sessions, Store, command, query
from pyraft._fsm.capabilities import capture_digest, has_digest
from pyraft.store import commands, encode_call
from pyraft.store.extensions import do, end_session, open_session, set_limit
from pyraft.store.versions import raise_version
from tests.support.random_logs import RandomLog
from tests.unit.store.logs import feed, state_of


def digest(fsm):
    return capture_digest(fsm)().hex()


def restored(fsm, into):
    into.restore(io.BytesIO(state_of(fsm)))
    return into


def call(fsm, method, *args):
    return fsm.apply(Log(1, 1, data=encode_call(method, *args)))


class Plain(FSM):
    def apply(self, log):
        raise ValueError(self.message)

    def snapshot(self):
        return b"-"

    def restore(self, source):
        source.read()


class Hashed(Plain):
    def __init__(self, state=b"", message=""):
        self.state, self.message = state, message

    def digest(self):
        return self.state


class Box(Replicated):
    def __init__(self, value=None):
        self.value = value

    @command
    def put(self, name: str, value):
        setattr(self, name, value)


# Pinned values


def pinned_digests():
    fsm = Sessions(Store())
    feed(
        fsm,
        (b"", open_session(2.5)),
        (b"", raise_version(2)),
        (b"", set_limit("store_bytes", 5000)),
        commands.write({"b": b"1", "é": b"", "a": b"2"}),
        (commands.write({"mine": b"3"}, bound=True), do(1, 1)),
        (commands.write({"a": b"4"}, expect={"a": 1}), do(1, 2)),
        (commands.write({"brief": b"5"}, bound=True), do(ttl=9.0)),
        commands.enqueue("jobs", b"first"),
        commands.enqueue("jobs", b"second"),
        (commands.acquire("jobs"), do(1, 3)),
        (commands.release("jobs", 10), do(1, 4)),
        (commands.acquire("jobs"), do(1, 5)),
        (commands.release("jobs", 12), do(1, 6)),
        (commands.acquire("lock", 1, b"holder"), do(1, 7)),
        (commands.acquire("lock", 1, b"waiter"), do(1, 8)),
    )
    shared = [1.5]
    box = Box([{"x", "y", "z", ("t", frozenset({b"a", b"b"}))}, {"k": shared, 1 << 70: None}, shared, True])
    return [digest(fsm.fsm), digest(fsm), digest(box)]


# Members of different versions compare digests. If these change, a rolling upgrade reports a divergence.
PINNED = [
    "70fe27071f429007a4176e0f617ccfc401ff471b542be8e1a63585d759747d2e",
    "db2ab0167a9f6e37a20459c0186272cea2827d6e06785128a91b7e8e055566c0",
    "dd32dfe0ce5e56ab90c795650cce54266f0a953d128095aec61e35bb6eca4a90",
]


def test_digests_are_the_same_as_in_earlier_versions():
    assert pinned_digests() == PINNED


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_digests_do_not_depend_on_the_hash_seed(hash_seed):
    code = "from tests.unit.store._encoding.test_digests import *; print(*pinned_digests())"
    output = subprocess.check_output(
        [sys.executable, "-c", code],
        cwd=Path(__file__).parents[4],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        text=True,
    )
    assert output.split() == PINNED


# Store and Sessions


@pytest.mark.parametrize("seed", range(4))
def test_digest_changes_exactly_when_the_snapshot_does_whatever_the_history(seed):
    generator, replica, pairs = RandomLog(seed), Sessions(Store(recent_bytes=0)), set()
    for step in range(300):
        log, _ = generator.append(extension=raise_version(2)) if step == 60 * seed else generator.step()
        replica.apply_batch([log])
        if step % 17 == 0:
            replica = restored(replica, Sessions(Store()))
        assert digest(replica) == digest(generator.fsm)
        pairs.add((digest(replica), state_of(replica)))
    assert len(pairs) == len(dict(pairs)) == len({state for _, state in pairs}) > 100


def test_each_kind_of_difference_changes_the_digest():
    lock = commands.acquire("lock", 1)
    endings = [
        commands.write({"a": b"1"}),
        commands.write({"a": b"2"}),
        commands.write({"b": b"1"}),
        (commands.write({"a": b"1"}), do(1, 1)),
        (commands.write({"a": b"1"}, bound=True), do(1, 1)),
        (commands.write({"a": b"1"}, bound=True), do(ttl=1.0)),
        (commands.write({"a": b"1"}, bound=True), do(ttl=2.0)),
        commands.enqueue("a", b"1"),
        commands.enqueue("a", b"2"),
        (lock, do(1, 1)),
        (lock, do(2, 1)),
        (commands.acquire("lock", 2), do(1, 1)),
        (commands.acquire("lock", 1, b"note"), do(1, 1)),
        (b"", set_limit("sessions", 5)),
        (b"", set_limit("store_bytes", 5)),
        (b"", raise_version(2)),
        (b"", end_session(1)),
        (b"", end_session(2)),
    ]
    digests = set()
    for ending in endings:
        feed(fsm := Sessions(Store()), (b"", open_session(5.0)), (b"", open_session(5.0)), ending)
        digests.add(digest(fsm))
    assert len(digests) == len(endings)


def test_captured_digest_ignores_later_commands():
    generator = RandomLog(1)
    for _ in range(100):
        generator.step()
    expected, compute = digest(generator.fsm), generator.fsm.digest()
    for _ in range(100):
        generator.step()
    assert compute().hex() == expected != digest(generator.fsm)


def test_large_store_is_hashed_without_serializing_it():
    store, value = Store(), bytes(100_000)
    feed(store, *(commands.enqueue("jobs", value) for _ in range(100)))
    feed(store, *(commands.write({str(key): value}) for key in range(100)), first=101)
    tracemalloc.start()
    try:
        digest(store)
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


def test_sessions_have_a_digest_only_if_the_inner_state_machine_does():
    assert not has_digest(Sessions(Plain()))
    with pytest.raises(ConfigError, match=r"Plain has no digest\(\) method"):
        Sessions(Plain()).digest()
    assert digest(Sessions(Hashed(b"a"))) == digest(Sessions(Hashed(b"a"))) != digest(Sessions(Hashed(b"b")))


def test_wording_of_a_stored_error_does_not_change_the_digest():
    replicas = [Sessions(Hashed(message=text)) for text in ("division by zero", "float division by zero")]
    for fsm in replicas:
        fsm.apply(Log(1, 1, extensions=open_session(5.0)))
        for number in range(1, 100):
            fsm.apply(Log(1 + number, 1, extensions=do(1, number)))
    assert state_of(replicas[0]) != state_of(replicas[1])
    assert digest(replicas[0]) == digest(replicas[1])


def test_order_of_the_keys_in_a_stored_result_does_not_change_the_digest():
    def after(result):
        fsm = Sessions(Hashed())
        fsm.fsm.apply = lambda log: result
        fsm.apply(Log(1, 1, extensions=open_session(5.0)))
        fsm.apply(Log(2, 1, extensions=do(1, 1)))
        return digest(fsm)

    assert after([{"a": 1, "b": 2}]) == after([{"b": 2, "a": 1}]) != after([{"a": 2, "b": 1}])


# Replicated


def test_replicated_values_that_behave_differently_have_different_digests():
    values = [None, 0, 0.0, False, "", b"", [], (), {}, set(), frozenset(), [[], []]]
    values += [{"a": 1, "b": 2}, {"b": 2, "a": 1}]
    assert len({digest(Box(value)) for value in values}) == len(values)
    for value in values:
        assert digest(restored(Box(value), Box())) == digest(Box(value))


def test_constant_that_commands_store_before_and_after_a_restore_leaves_no_trace():
    default_roles = ["reader"]

    class Users(Replicated):
        def __init__(self):
            self.roles = {}

        @command
        def add(self, name: str):
            self.roles[name] = default_roles

    original = Users()
    call(original, Users.add, "ann")
    copy = restored(original, Users())
    for users in original, copy:
        call(users, Users.add, "bob")
    assert digest(copy) == digest(original)


def test_order_in_which_attributes_were_created_does_not_matter():
    first, second = Box(), Box()
    for box, names in (first, "ab"), (second, "ba"):
        for name in names:
            call(box, Box.put, name, 1)
    assert digest(first) == digest(second) != digest(Box())


def test_class_attribute_that_changes_back_after_a_restore_leaves_no_trace():
    def define():
        class Stack(Replicated):
            items = []  # noqa: RUF012

            @command
            def toggle(self):
                self.items[:] = [] if self.items else [1]

        return Stack()

    original = define()
    empty = digest(original)
    call(original, type(original).toggle)
    copy = restored(original, define())
    assert digest(copy) == digest(original) != empty
    for stack in original, copy:
        call(stack, type(stack).toggle)
        assert digest(stack) == empty


def test_object_without_a_server_still_accepts_direct_calls_after_a_digest():
    box = Box()
    before = box.digest()
    box.put("value", 1)
    assert before() != box.digest()()


# Applications that use the name for something else


def not_a_digest():
    def takes_arguments(self, data): ...
    def returns_text(self) -> str: ...
    def returns_nothing(self) -> None: ...
    async def coroutine(self): ...

    return [
        7,
        hashlib.sha256,
        property(pytest.fail),
        takes_arguments,
        returns_text,
        returns_nothing,
        coroutine,
    ]


@pytest.mark.parametrize("value", not_a_digest(), ids=lambda value: getattr(value, "__name__", "value"))
def test_unrelated_class_attribute_is_not_a_digest(value):
    assert not has_digest(type("Mine", (Plain,), {"digest": value})())
    assert digest(type("Mine", (Store,), {"digest": value})()) == digest(Store())


@pytest.mark.parametrize("value", [7, b"bytes", hashlib.sha256(), hashlib.sha256().digest])
def test_unrelated_instance_attribute_is_not_a_digest(value):
    fsm, store = Plain(), Store()
    fsm.digest = store.digest = value
    assert not has_digest(fsm)
    assert digest(store) == digest(Store())


def test_digest_that_is_not_bytes_is_rejected():
    with pytest.raises(ConfigError, match=r"Hashed.digest\(\) must return bytes.*got str"):
        digest(Hashed("text"))


@pytest.mark.parametrize("decorator", [command, query, lambda method: method])
@pytest.mark.parametrize("in_mixin", [False, True])
def test_replicated_method_named_digest_keeps_working_and_is_never_called(decorator, in_mixin):
    class Mixin:
        @decorator
        def digest(self):
            self.value += 1
            return self.value

    mine = type("Mine", (Box, Mixin) if in_mixin else (Mixin, Box), {})(0)
    own = type("Own", (Box,), {"digest": Mixin.digest})(0)
    for fsm in mine, own:
        assert digest(fsm) == digest(Box(0))
        assert (call(fsm, type(fsm).digest) if decorator is command else fsm.digest()) == 1
        assert digest(fsm) == digest(Box(1))


def test_replicated_attribute_named_digest_is_ordinary_state():
    class Chain(Replicated):
        @command
        def extend(self):
            self.digest = getattr(self, "digest", 0) + 1
            return self.digest

    chain = Chain()
    assert [call(chain, Chain.extend), call(chain, Chain.extend)] == [1, 2]
    copy = restored(chain, Chain())
    assert copy.digest == 2
    assert digest(copy) == digest(chain) != digest(Chain())
    with pytest.raises(ConfigError, match="cannot be stored"):
        chain.digest = hashlib.sha256()


def test_dataclass_field_named_digest_gets_no_default():
    @dataclass
    class File(Replicated):
        digest: str
        size: int

    assert digest(File("a", 1)) != digest(File("b", 1))
