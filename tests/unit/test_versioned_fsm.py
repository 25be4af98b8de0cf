"""The results and the declaration of a ``VersionedFSM``, and what the tools say about it."""

import enum
import struct
from collections import OrderedDict, namedtuple
from decimal import Decimal
from functools import reduce
from hashlib import sha256
from random import Random

import pytest

from pyraft import ConfigError, Log, Replicated, Sessions, Store, VersionedFSM, command
from pyraft._fsm.capabilities import capabilities_of
from pyraft._util.results import ResultEncoder
from pyraft.core.apply.record.outcomes import scheme_of
from pyraft.retry_cache.values import Encoder
from pyraft.store import SqliteFSM, extensions
from pyraft.testing import check_fsm
from tests.support.clusters import WAIT_TIMEOUT, Recorder, start_single_server
from tests.support.http_clusters import running, send_http
from tests.support.offline_commands import pyraft

NANS = [struct.unpack(">d", bytes.fromhex(bits))[0] for bits in ("7ff8000000000000", "fff8000000000001")]
KEYS = [
    None,
    True,
    False,
    0,
    1,
    -1,
    1.0,
    0.0,
    -0.0,
    10**5000,
    "",
    "1",
    "\ud800",
    b"",
    b"1",
    "x" * 5000,
    "x" * 4999 + "y",
]
SUBCLASSES = [enum.IntEnum("Number", "A").A, enum.StrEnum("Text", {"A": "1"}).A, namedtuple("Pair", "a")(1)]


def encode(value):
    return ResultEncoder("Test")(Log(), value)


def draw(rng, depth):
    kind = rng.choice([None, list, tuple, dict, OrderedDict]) if depth else None
    if kind is None:
        return rng.choice(KEYS + NANS + SUBCLASSES)
    items = [draw(rng, depth - 1) for _ in range(rng.randrange(3))]
    return kind(
        items if kind in (list, tuple) else [(rng.choice(KEYS + SUBCLASSES[:2]), item) for item in items]
    )


def test_results_are_equal_exactly_if_the_retry_cache_takes_them_for_one_request(caplog):
    rng = Random(1)
    values = [
        {1: 2, "a": 3},
        {"a": 3, 1: 2},
        {"1": 0},
        {SUBCLASSES[1]: 0},
        *(draw(rng, 2) for _ in range(5000)),
    ]
    pairs = {(encode(value), Encoder("request", 1 << 30, True).encode(value)) for value in values}
    assert len(pairs) == len({ours for ours, _ in pairs}) == len({theirs for _, theirs in pairs})
    assert not caplog.records


def test_the_encoding_is_pinned_because_releases_compare_it():
    value = (255, {"b": [None, True, 1.5], "a": b"x"}, object(), NANS[1], {2: 0, 1: 0})
    assert encode(value) == bytes.fromhex(
        "95 ccff 82 a161 c40178 a162 93 c0 c3 cb3ff8000000000000 c70000 c70001 c70605 920100 920200"
    )
    for code, long, data in (2, "x" * 65, b"x" * 65), (3, b"x" * 65, b"x" * 65), (4, 2**64, b"1" + b"0" * 16):
        hashed = bytes([0xC7, 32, code]) + sha256(data).digest()
        assert encode({long: long}) == b"\xc7\x47\x05\x92" + hashed * 2


def test_another_part_is_a_marker_with_one_warning_and_the_rest_is_still_compared(caplog):
    cycle, generator, encoder = [], (number for number in [1]), ResultEncoder("Test")
    cycle += [cycle, cycle]
    assert len({encoder(Log(), [1, part]) for part in ({1}, object(), generator, bytearray())}) == 1
    assert [record.getMessage()[:45] for record in caplog.records] == [
        "a result of Test contains a value of type set"
    ]
    assert list(generator) == [1]
    assert encode({object(): 1, object(): 2}) == encode({object(): 2, object(): 1})
    deep = reduce(lambda inner, _: [inner], range(5000), [])
    for part in object(), cycle, deep:
        assert encode([part, 1]) != encode([part, 2])


@pytest.mark.parametrize("double", [lambda inner: [inner, inner], lambda inner: {1: inner, 2: inner}])
def test_the_work_for_one_result_is_bounded(monkeypatch, double):
    monkeypatch.setattr("pyraft._util.results._MAX_VALUES", 100)
    encoder = ResultEncoder("Test")
    assert encoder(Log(), reduce(lambda inner, _: double(inner), range(60), 1)) == encode(object())
    assert encoder(Log(), [bytes(100_000)] * 3) == encode(object())
    assert encoder(Log(), [None] * 100) != encode(object())


@pytest.mark.parametrize("value", ["a", b"a", 1, 1.5, [1], (1,), {1: 2}])
def test_no_method_of_a_subclass_runs(value):
    names = (
        "__iter__",
        "__len__",
        "__getitem__",
        "__index__",
        "__float__",
        "__str__",
        "__bytes__",
        "__getattribute__",
    )
    kind = type("Touchy", (type(value),), dict.fromkeys(names, lambda *_: pytest.fail("it was called")))
    assert encode(kind(value)) == encode(value)


class Second(Recorder, VersionedFSM):
    code_version = 2


@pytest.mark.parametrize(
    "use",
    [
        lambda kind: start_single_server(kind()),
        lambda kind: Sessions(kind()),
        lambda kind: check_fsm(kind, [b"a"]),
    ],
)
def test_an_invalid_declaration_is_refused(use):
    def add(self): ...

    for version in 0, -1, True, 2.0, "2", None, 2**63:
        with pytest.raises(ConfigError, match="code_version must be a positive integer"):
            use(type("Wrong", (Second,), {"code_version": version}))
    for base, methods in (
        (Store, {}),
        (Replicated, {}),
        (SqliteFSM, {"add": command(add)}),
        (Recorder, {"add": command(add)}),
    ):
        for bases in (base, VersionedFSM), (VersionedFSM, base):
            with pytest.raises(ConfigError, match="cannot combine VersionedFSM"):
                use(type("Wrong", bases, methods))


def test_the_schemes_are_pinned_because_releases_compare_them():
    class Typed(Replicated):
        @command
        def add(self, number: Decimal) -> None: ...

    machines = Recorder(), Store(), Typed(), Second(), Sessions(Second())
    assert [scheme_of(capabilities_of(fsm)) for fsm in machines] == [1, 2, 3, 4, 5]


def test_the_error_of_a_clients_command_is_compared_by_its_type():
    def outcome(error):
        class Raising(Second):
            def apply(self, log):
                raise error

        fsm, log = Sessions(Raising()), Log(index=1, extensions=extensions.do())
        return capabilities_of(fsm).encode_result(log, fsm.apply(log))

    assert outcome(ValueError("a")) == outcome(ValueError("b")) != outcome(KeyError("a"))


def test_a_server_reports_the_version_and_leaves_nothing_for_check_to_replay(tmp_path, capsys):
    with running(tmp_path, 2, each=lambda id: {"fsm": Second() if id == "n1" else Recorder()}) as servers:
        assert send_http(servers[0], "POST", "/v1/apply", b"a").status == 200
        assert servers[0].raft.common_version().result(WAIT_TIMEOUT) == 1
        rows = [
            line.split()
            for line in pyraft(capsys, "status", "--servers", servers[0].clients).out.splitlines()
        ]
        assert [row[-3] for row in rows[:3]] == ["CODE", "2", "1"]
        assert "1/1" in rows[1]
    for name, is_said in ("Second", True), ("Recorder", False):
        output = pyraft(capsys, "check", tmp_path / "n1", "--fsm", f"{__name__}:{name}", "--strict").out
        assert ("replaying no command proves nothing" in output) == is_said
