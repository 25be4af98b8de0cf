"""Tests for the encoding and validation of key-value store commands."""

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyraft import CommandTooLargeError, ConfigError, Log, Store
from pyraft.store import commands
from tests.unit.store.logs import feed, state_of

GOOD = {
    commands.write({"a": b"1"}, ["b"], {"a": 0}, True): [1, "write", {"a": b"1"}, ["b"], {"a": 0}, True],
    commands.add("n", -3): [1, "add", "n", -3],
    commands.enqueue("mails", b"to ann"): [1, "stock", "mails", b"to ann"],
    commands.acquire("door", 1, b"host7"): [1, "take", "door", 1, b"host7"],
    commands.release("door", 17): [1, "back", "door", 17],
    commands.ack("mails", 17): [1, "done", "mails", 17],
}


@pytest.mark.parametrize("command", GOOD, ids=lambda command: msgpack.unpackb(command)[1])
def test_command_encoding_is_stable(command):
    assert msgpack.unpackb(command) == GOOD[command]
    commands.check(command)


BAD_CALLS = {
    "bytes as key": lambda: commands.write({b"a": b"1"}),
    "empty key": lambda: commands.write({"": b"1"}),
    "lone surrogate": lambda: commands.write({"\ud800": b"1"}),
    "a key too long": lambda: commands.write({"ü" * 513: b"1"}),
    "a text as value": lambda: commands.write({"a": "1"}),
    "a key as keys": lambda: commands.write(deletes="abc"),
    "put and deleted": lambda: commands.write({"a": b""}, ["a"]),
    "deleted twice": lambda: commands.write({}, ["a", "a"]),
    "an expected value": lambda: commands.write({"a": b""}, expect={"a": b"1"}),
    "a negative revision": lambda: commands.write({"a": b""}, expect={"a": -1}),
    "a revision beyond 64 bits": lambda: commands.write({"a": b""}, expect={"a": 1 << 64}),
    "a number with thousands of digits": lambda: commands.add("a", 10**5000),
    "a float": lambda: commands.add("a", 0.5),
    "true as a number": lambda: commands.add("a", True),
    "too many slots": lambda: commands.acquire("a", 1 << 40),
    "a long note": lambda: commands.acquire("a", 1, b"x" * 2000),
    "no ticket": lambda: commands.release("a", 0),
    "pairs": lambda: commands.write([("a", b"1")]),
}


@pytest.mark.parametrize("call", BAD_CALLS.values(), ids=BAD_CALLS)
def test_invalid_arguments_are_rejected_when_command_is_built(call):
    with pytest.raises(ConfigError) as caught:
        call()

    assert len(str(caught.value)) < 600


def test_oversized_command_is_rejected_before_encoding():
    with pytest.raises(CommandTooLargeError, match="Split"):
        commands.write({"a": b"x" * 2_000_000, "b": b"x" * 2_000_000})
    with pytest.raises(CommandTooLargeError, match="Split"):
        commands.write({str(number): b"" for number in range(10_001)})


def mangled(command):
    """Yield malformed variants of ``command``."""
    fields = msgpack.unpackb(command)
    yield command[:-1]
    yield command + b"\xc0"
    yield msgpack.packb([2, *fields[1:]])
    yield msgpack.packb([True, *fields[1:]])
    yield msgpack.packb([*fields, None])
    yield msgpack.packb(fields[:-1])
    for place in range(1, len(fields)):
        for other in (None, [], {1: 2}, -5, b"\xff", "", {"a": None}, [["b"]]):
            if fields[place] != other:
                yield msgpack.packb([*fields[:place], other, *fields[place + 1 :]])


@pytest.mark.parametrize("command", GOOD, ids=lambda command: msgpack.unpackb(command)[1])
def test_malformed_command_returns_error_and_changes_nothing(command):
    store = Store()
    feed(store, commands.write({"a": b"1", "b": b"2"}), commands.enqueue("door", b"x"), first=1)
    before = store.page().entries

    for index, data in enumerate(mangled(command), 3):
        try:
            commands.check(data)
        except ConfigError:
            (answer,) = feed(store, data, first=index)
            assert answer.kind == "BadCommand"
            assert store.page().entries == before


@settings(max_examples=100, deadline=None, derandomize=True)
@given(
    st.one_of(
        st.binary(max_size=60),
        st.recursive(
            st.one_of(
                st.none(),
                st.integers(-2, 3),
                st.sampled_from(["write", "add", "take", "a"]),
                st.binary(max_size=2),
            ),
            lambda inner: (
                st.lists(inner, max_size=6) | st.dictionaries(st.sampled_from("ab"), inner, max_size=2)
            ),
        ).map(lambda fields: msgpack.packb([1, *fields] if isinstance(fields, list) else fields)),
    )
)
def test_arbitrary_bytes_never_crash_store_or_make_replicas_diverge(data):
    one, other = Store(), Store()

    answers = [store.apply_batch([Log(5, 1, data=data)]) for store in (one, other)]

    assert repr(answers[0]) == repr(answers[1])
    assert state_of(one) == state_of(other)
