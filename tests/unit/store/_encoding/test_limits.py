"""Arguments, results and state that are deeply nested, very large or of a msgpack extension type."""

import io
import os
import subprocess
import sys
from enum import StrEnum
from pathlib import Path

import msgpack
import pytest
from msgpack import ExtType, Timestamp

from pyraft import (
    CommandFailedError,
    CommandTooLargeError,
    ConfigError,
    Log,
    Sessions,
    Store,
)
from pyraft.store import answer_query, check_command, commands, encode_call, extensions, read_answer
from pyraft.store._encoding.codec import pack, unpack
from pyraft.store._encoding.limits import MAX_CONTAINERS, MAX_DEPTH, MAX_VALUES
from pyraft.store._encoding.nesting import unpack_nested
from pyraft.store.domain import replicated_state
from tests.support.documents import Documents, array, nested, raw_put
from tests.unit.store.logs import state_of


def depth_of(value):
    """Count the levels without recursion, which rules out == and repr()."""
    depth = 0
    while value is not None:
        (value,) = value.values() if isinstance(value, dict) else value
        depth += 1
    return depth


def restored(documents):
    other = Documents()
    other.restore(io.BytesIO(documents.snapshot()))
    return other


REJECTED = {
    "nested lists": (lambda: nested(MAX_DEPTH + 1), ConfigError, "100 levels"),
    "nested dicts": (lambda: nested(MAX_DEPTH + 1, lambda inner: {"k": inner}), ConfigError, "100 levels"),
    "empty list one level too deep": (
        lambda: nested(MAX_DEPTH, lambda inner: [inner or []]),
        ConfigError,
        "100 levels",
    ),
    "many values": (lambda: [0] * MAX_VALUES, CommandTooLargeError, "1,000,000 values"),
    "many lists": (lambda: [[]] * MAX_CONTAINERS, CommandTooLargeError, "100,000 lists and dicts"),
    "extension as a key": (lambda: {ExtType(1, b"\x90"): 1}, ConfigError, "extension type 1"),
    **{
        f"extension of {size} bytes": (
            lambda size=size: ["x" * 40, b"y" * 300, 0.5, {"k": ExtType(size % 128, b"\0" * size)}],
            ConfigError,
            f"extension type {size % 128}",
        )
        for size in (0, 1, 2, 3, 4, 8, 12, 16, 300, 70_000)
    },
}


@pytest.mark.parametrize(("make", "error", "text"), REJECTED.values(), ids=REJECTED)
def test_an_argument_beyond_the_limits_is_rejected_by_the_caller_and_the_server(make, error, text):
    argument = make()
    with pytest.raises(error, match=text):
        encode_call(Documents.put, "a", argument)
    with pytest.raises(error, match=text):
        check_command(Sessions(Documents()), raw_put(msgpack.packb(argument)))
    with pytest.raises(CommandFailedError, match=text):
        read_answer(answer_query(Documents(), b"\x93\xcc\x01\xa4echo\x91" + msgpack.packb(argument)))


ACCEPTED = {
    "nested lists": lambda: nested(MAX_DEPTH),
    "nested dicts": lambda: nested(MAX_DEPTH, lambda inner: {"k": inner}),
    "many shallow lists": lambda: [[[]]] * 1000,
    "bytes that look like headers": lambda: [b"\x91" * size + b"\xd4\x01\x00" for size in (5, 300, 70_000)],
    "numbers that look like headers": lambda: [0xD4, 0xD4D4, 0xD4D4D4D4, 0xD4 << 56, -44, -11_052, -1e100],
    "timestamps": lambda: [Timestamp(1), Timestamp(1, 1), Timestamp(-1)],
}


@pytest.mark.parametrize("make", ACCEPTED.values(), ids=ACCEPTED)
def test_an_accepted_argument_survives_a_snapshot(make):
    documents, call = Documents(), encode_call(Documents.put, "a", make())
    check_command(documents, call)

    assert documents.apply(Log(1, 1, data=call)) == make()
    assert restored(documents).documents == {"a": make()}
    assert unpack_nested(call) == msgpack.unpackb(call)


@pytest.mark.parametrize("fsm", [Store, Documents])
def test_millions_of_values_are_rejected_without_decoding_them(fsm, monkeypatch):
    monkeypatch.delattr(msgpack, "unpackb")
    with pytest.raises(CommandTooLargeError):
        check_command(fsm(), raw_put(array(3_000_000, b"\x90")))


@pytest.mark.parametrize("code", [0, 1, 2, 3, 4, 5, 127])
def test_an_extension_that_is_already_in_the_log_is_applied_and_survives_a_snapshot(code):
    value = ExtType(code, b"\x90")
    for body in (value, {value: 1}, [[value]]):
        documents = Documents()
        assert documents.apply(Log(1, 1, data=raw_put(msgpack.packb(body)))) == body
        assert repr(restored(documents).documents) == repr({"a": body})
    state = {"a": ({value}, frozenset({(value, 1 << 70)}), (), set())}
    assert repr(replicated_state.unpack_state(replicated_state.pack_state(state))) == repr(state)


def test_a_snapshot_that_an_older_version_wrote_with_an_extension_is_restored():
    documents = Documents()
    state = {"documents": {"a": ExtType(0, b"\0")}}
    documents.restore(io.BytesIO(b"pyraft-replicated-1\n" + msgpack.packb(state)))

    assert documents.documents == state["documents"]


@pytest.mark.parametrize("depth", [1000, 1022, 1023])
def test_a_deep_entry_that_is_already_in_the_log_is_applied_up_to_1024_levels(depth):
    documents = Documents()
    sessions = Sessions(documents)
    log = Log(1, 1, data=raw_put(b"\x91" * depth + b"\xc0"), extensions=extensions.do())

    answer = sessions.apply(log)

    if depth + 2 > 1024:
        with pytest.raises(CommandFailedError, match="does not recognize this command"):
            read_answer(answer)
        assert documents.documents == {}
    else:
        assert answer == b"\x92\x00" + b"\x91" * depth + b"\xc0"
        assert depth_of(read_answer(answer)) == depth
        other = Documents()
        Sessions(other).restore(io.BytesIO(state_of(sessions)))
        assert depth_of(other.documents["a"]) == depth


def test_the_nesting_limit_of_the_format_does_not_depend_on_the_recursion_limit():
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(5000)
    try:
        assert depth_of(unpack(pack(nested(1024)))) == 1024
        with pytest.raises(ConfigError, match="1024 levels"):
            pack(nested(1025))
        with pytest.raises(ConfigError, match="1024 levels"):
            unpack(b"\x91" * 1024 + b"\x90")
    finally:
        sys.setrecursionlimit(before)


WRAPS = {
    "lists": lambda inner: [inner],
    "dicts": lambda inner: {"k": inner},
    "tuples": lambda inner: (inner,),
    "frozensets": lambda inner: frozenset([inner]),
}


@pytest.mark.parametrize("depth", [250, 1500])
@pytest.mark.parametrize("wrap", WRAPS.values(), ids=WRAPS)
def test_state_that_commands_have_nested_deeply_survives_a_snapshot(wrap, depth):
    documents = Documents()
    documents.documents["a"] = nested(depth, wrap)

    value = restored(documents).documents["a"]

    assert (type(value), depth_of(value)) == (type(wrap(None)), depth)


def test_deep_state_has_the_same_format_as_shallow_state():
    state = {"a": [(1, {2, "b", (3,)}, frozenset()), {(): 1 << 70, "\ud800": b""}, None, 0.5]}
    packed = replicated_state.pack_state({**state, "z": nested(1500)})

    assert packed == b"\x82" + replicated_state.pack_state(state)[1:] + b"\xa1z" + b"\x91" * 1500 + b"\xc0"
    assert replicated_state.unpack_state(packed)["a"] == state["a"]
    with pytest.raises(ValueError, match="incomplete"):
        replicated_state.unpack_state(packed[:-1])


def test_a_list_that_is_shared_below_a_nan_key_or_many_tuples_is_restored_as_one():
    shared = []
    deep = nested(1100, lambda inner: (shared if inner is None else inner,))
    state = {"deep": deep, "nan": {float("nan"): [], float("nan"): shared}, "plain": shared}

    state = replicated_state.unpack_state(replicated_state.pack_state(state))

    bottom = state["deep"]
    while type(bottom) is tuple:
        (bottom,) = bottom
    assert bottom is state["plain"]
    assert [value is bottom for value in state["nan"].values()] == [False, True]


def test_state_that_contains_itself_is_reported_by_name():
    documents = Documents()
    documents.documents["child"] = {"parent": documents.documents}
    with pytest.raises(ConfigError, match=r"attribute documents .* contains itself"):
        documents.snapshot()


def test_a_key_from_a_string_enum_is_rejected_with_the_name_of_its_type():
    setting = StrEnum("Setting", ["colour"])
    with pytest.raises(ConfigError, match="Setting, a subclass of str"):
        commands.write({setting.colour: b"red"})


def test_pure_python_msgpack_gives_the_same_results():
    selected = "not pure_python and not beyond_the_limits_is_rejected"
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-k", selected, __file__],
        env={**os.environ, "MSGPACK_PUREPYTHON": "1"},
        cwd=Path(__file__).parents[4],
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 0, run.stdout[-3000:]
