"""``RetryCache`` against a simple model, and its permanent format."""

import copy
import enum
import io
import math
import pickle
import struct
from collections import OrderedDict
from functools import reduce
from hashlib import sha256
from http import HTTPStatus
from random import Random

import msgpack
import pytest

from pyraft import KeyReusedError, RaftError, RetryCache

MIB = 2**20
EMPTY, PER_KEY = 30, 34


class Trickle(io.BytesIO):
    def read(self, size):
        return super().read(min(size, 5))


def never():
    pytest.fail("the request ran")


def restored(cache):
    other, source = RetryCache(), Trickle(cache.snapshot() + b"the rest")
    other.resize(1)
    for key in "01":
        other.once(key, "discarded", list)
    other.restore(source)
    assert source.getvalue()[source.tell() :] == b"the rest"
    return other


def nested(depth, width=1):
    return reduce(lambda inner, _: [inner] * width, range(depth), "x" * 10_000)


class Model:
    def __init__(self):
        self.limit, self.records = 32 * MIB, {}

    def size(self):
        return EMPTY + sum(PER_KEY + len(result) for _, result in self.records.values())

    def resize(self, limit):
        self.limit = limit
        while self.size() > limit and len(self.records) > 1:
            del self.records[next(iter(self.records))]

    def once(self, key, request, run):
        if key not in self.records:
            result = b""
            try:
                result = msgpack.packb(run())
            finally:
                self.records[key] = request, result
                self.resize(self.limit)
        first, result = self.records[key]
        if first != request or not result:
            raise KeyReusedError if first != request else RuntimeError
        return msgpack.unpackb(result, strict_map_key=False)


def draw_value(rng, depth=2):
    items = [draw_value(rng, depth - 1) for _ in range(rng.randrange(3) if depth else 0)]
    scalars = [None, True, rng.getrandbits(40) - 2**39, rng.random(), "é" * rng.randrange(40), b"\xff"]
    return rng.choice([*scalars, items, tuple(items), dict(zip(["z", 1], items, strict=False))])


def attempt(cache, key, request, result, limit):
    calls = []

    def run():
        calls.append(key)
        if limit:
            cache.resize(limit)
        if result is LookupError:
            raise LookupError
        return result

    try:
        return repr(cache.once(key, request, run)), calls
    except Exception as error:
        return type(error), calls


@pytest.mark.parametrize("seed", range(20))
def test_history_matches_the_model_whenever_a_member_restores(seed):
    rng, model, steady, restarting = Random(seed), Model(), RetryCache(), RetryCache()
    for _ in range(200):
        request = dict(rng.sample([("a", rng.random() < 0.1), (2, [None])], 2))
        result = rng.choice([LookupError, {1}]) if rng.random() < 0.1 else draw_value(rng)
        step = str(rng.randrange(25)), request, result, rng.random() < 0.1 and rng.randrange(1, 900)
        assert attempt(model, *step) == attempt(steady, *step) == attempt(restarting, *step)
        if rng.random() < 0.2:
            ways = [restored, copy.copy, copy.deepcopy, lambda cache: pickle.loads(pickle.dumps(cache))]  # noqa: S301
            restarting = rng.choice(ways)(restarting)
        assert (len(steady), len(steady.snapshot())) == (len(model.records), model.size())
        assert pickle.dumps(steady) == pickle.dumps(restarting)


def test_format_is_permanent():
    def record(key, request, result):
        request, result = bytes.fromhex(request), bytes.fromhex(result)
        return sha256(key).digest()[:15] + sha256(request).digest()[:15] + len(result).to_bytes(4) + result

    cache = RetryCache()
    cache.once("é", {"b": 1, "aa": (), 3: None}, lambda: {"z": (True, -1, 0.5), 1: b"x"})
    cache.once("\ud800", -math.nan, lambda: [2**64 - 1, 2**64, -(2**63), -(2**63) - 1, "\ud800"])
    attempt(cache, "failed", None, LookupError, None)
    records = (
        record(b"\xc3\xa9", "83 03c0 a16201 a2616190", "82 a17a 93c3ffcb3fe0000000000000 01 c40178")
        + record(
            b"\xed\xa0\x80",
            "cb7ff8000000000000",
            "95 cfffffffffffffffff c70900010000000000000000 d38000000000000000 c70900ff7fffffffffffffff a3eda080",
        )
        + record(b"failed", "c0", "")
    )
    assert cache.snapshot() == b"retry-cache-1\n" + struct.pack(">QQ", 32 * MIB, len(records)) + records
    assert pickle.dumps(cache, 2).startswith(b"\x80\x02cpyraft.retry_cache.cache\nRetryCache\n")


@pytest.mark.parametrize(("excess", "kept"), [(0, 32), (1, 31)])
def test_point_of_forgetting_is_permanent(excess, kept):
    cache, filler = RetryCache(), MIB - PER_KEY - 5
    for key in range(31):
        cache.once(str(key), None, lambda: bytes(filler))
    cache.once("0", None, never)  # A retry does not renew a key.
    cache.once("last", None, lambda: bytes(filler - EMPTY + excess))
    assert len(copy.copy(cache)) == kept
    assert (cache.once("0", None, lambda: "again") == "again") is bool(excess)


def test_resize_forgets_at_once_but_keeps_the_newest_key():
    cache = RetryCache()
    cache.once("old", None, list)
    largest = cache.once("new", None, lambda: bytes(MIB - 5))
    cache.resize(1)
    assert (len(cache), copy.copy(cache).once("new", None, never)) == (1, largest)


def test_every_nan_is_the_same():
    snapshots = set()
    for nan in (math.nan, -math.nan, *struct.unpack(">d", bytes.fromhex("7ff8000000000123"))):
        cache = RetryCache()
        cache.once("k", {"x": [nan]}, lambda nan=nan: nan)
        assert math.isnan(cache.once("k", {"x": [math.nan]}, never))
        snapshots.add(cache.snapshot())
    assert len(snapshots) == 1


def test_results_are_independent_plain_copies():
    color = enum.Enum("Color", {"RED": "red"}, type=str).RED
    cache, live = RetryCache(), OrderedDict({"z": [], -(10**30): (HTTPStatus.OK, color, "\ud800")})
    for _ in range(3):
        result = cache.once("k", nested(64), lambda: live)
        assert repr(result) == repr({"z": [], -(10**30): [200, "red", "\ud800"]})
        result["z"].append(1)
        live["z"].append(2)


@pytest.mark.parametrize("other", [[True, "a"], [1.0, "a"], [1, b"a"], ["a", 1], {1: "a"}])
def test_key_belongs_to_one_request(other):
    cache = RetryCache()
    cache.once("k", [1, "a"], lambda: "first")
    with pytest.raises(KeyReusedError) as raised:
        cache.once("k", other, never)
    assert isinstance(raised.value, ValueError)
    assert not isinstance(raised.value, RaftError)
    assert cache.once("k", (1, "a"), never) == "first"


BAD_VALUES = {
    "set": (lambda: [{1}], TypeError),
    "bytearray": (bytearray, TypeError),
    "tuple key": (lambda: {(1, 2): 3}, TypeError),
    "NaN key": (lambda: {math.nan: 3}, TypeError),
    "deep": (lambda: nested(65), ValueError),
    "deep dict": (lambda: {1: nested(64)}, ValueError),
    "exponential": (lambda: nested(60, width=2), ValueError),
    "large": (lambda: bytes(16 * MIB - 4), ValueError),
}


@pytest.mark.parametrize(("make", "error"), BAD_VALUES.values(), ids=BAD_VALUES)
def test_bad_request_is_rejected_before_it_runs(make, error):
    cache = RetryCache()
    with pytest.raises(error, match="the request"):
        cache.once("k", make(), never)
    assert cache.once("k", None, lambda: "unused") == "unused"


@pytest.mark.parametrize(("make", "error"), [*BAD_VALUES.values(), (lambda: bytes(MIB - 4), ValueError)])
def test_bad_result_is_remembered_as_a_failure(make, error):
    cache = RetryCache()
    with pytest.raises(error, match="the result"):
        cache.once("k", None, make)
    with pytest.raises(RuntimeError, match="may have taken effect"):
        restored(cache).once("k", None, never)


def test_bad_arguments_change_nothing():
    cache = RetryCache()
    for error, method, *arguments in [
        *((TypeError, cache.once, key, None, never) for key in (None, b"k", 1)),
        (TypeError, cache.restore, cache.snapshot()),
        (ValueError, cache.once, "", None, never),
        (TypeError, cache.once, "k", None, "a result"),
        *((TypeError, cache.resize, size) for size in (1e6, True, "1")),
        *((ValueError, cache.resize, size) for size in (0, -1, 2**64)),
    ]:
        with pytest.raises(error, match="must"):
            method(*arguments)
    assert cache.snapshot() == RetryCache().snapshot()


def test_nested_calls_are_rejected():
    cache = RetryCache()

    def run():
        for key in ("outer", "inner"):
            with pytest.raises(RuntimeError, match="cannot call once"):
                cache.once(key, None, never)
        with pytest.raises(RuntimeError, match="cannot call restore"):
            cache.restore(io.BytesIO(RetryCache().snapshot()))
        return "done"

    assert (cache.once("outer", None, run), len(cache)) == ("done", 1)


def test_texts_of_errors_are_permanent():
    """Sessions store the text of a command's exception in the replicated state."""
    cache, texts = RetryCache(), []
    attempt(cache, "k", None, LookupError, None)
    requests = [None, "other", *(make() for make, _ in BAD_VALUES.values())]
    for arguments in [*(("k", request, never) for request in requests), ("", 1, never), (1, 1, never)]:
        with pytest.raises((TypeError, ValueError, RuntimeError)) as raised:
            cache.once(*arguments)
        texts.append(str(raised.value))
    assert sha256("\n".join(texts).encode()).hexdigest()[:16] == "850a638615a7680c"


def test_bad_snapshot_changes_nothing():
    def framed(limit, size, records):
        return whole[:14] + struct.pack(">QQ", limit, size) + records

    cache = RetryCache()
    cache.once("k", None, lambda: "kept")
    whole = cache.snapshot()
    record = whole[EMPTY:]
    for data, reason in [
        *((whole[:size], "truncated") for size in range(len(whole))),
        (whole.replace(b"cache-1", b"cache-2"), "expected the snapshot"),
        (framed(2**63, 2**62, record), "truncated"),
        (framed(999, 2**62, record), "larger than its limit"),
        (framed(0, 0, b""), "larger than its limit"),
        *((framed(999, len(bad), bad), "corrupt") for bad in (record * 2, record[:-1], record + b"x")),
    ]:
        with pytest.raises(ValueError, match=reason):
            cache.restore(io.BufferedReader(io.BytesIO(data)))
        assert (cache.snapshot(), cache.once("k", None, never)) == (whole, "kept")


def test_a_frozendict_counts_as_a_dict():
    frozen, plain = RetryCache(), RetryCache()
    lease = frozendict(owner="ann", ports=[frozendict({80: "http"})])
    expected = {"owner": "ann", "ports": [{80: "http"}]}

    assert frozen.once("key", frozendict(a=1, b=2), lambda: lease) == expected
    assert frozen.once("key", {"b": 2, "a": 1}, never) == expected
    plain.once("key", {"a": 1, "b": 2}, lambda: expected)
    assert frozen.snapshot() == plain.snapshot()
