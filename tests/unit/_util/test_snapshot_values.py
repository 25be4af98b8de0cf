"""The hash of a snapshot's value ignores its form, and nothing else."""

import json
import os
import pickle
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyraft._util.snapshot_values import MAX_BYTES, hash_value

ATOMS = st.none() | st.integers() | st.text(max_size=3) | st.binary(max_size=3)
VALUES = st.recursive(
    ATOMS | st.sets(ATOMS) | st.frozensets(ATOMS),
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(ATOMS, inner),
    max_leaves=12,
)


@dataclass
class Order:
    price: Decimal
    tags: tuple[str, ...]


def hashed(data):
    return hash_value(data, lambda size: None)


def restored(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301


@settings(max_examples=30)
@given(VALUES)
def test_a_shared_value_counts_like_a_copy(value):
    shared = hashed(pickle.dumps([value, value], 4))

    assert shared is not None and shared == hashed(pickle.dumps([restored(value), value], 5))


@given(VALUES, VALUES)
def test_different_values_have_different_hashes(one, other):
    assert one == other or hashed(pickle.dumps(one)) != hashed(pickle.dumps(other))


def test_objects_and_large_sets_survive_a_restore():
    price, tags = Decimal("9.99"), ("a", "b")
    old = [Order(price, tags), Counter(tags), {n << 20 for n in range(3000)}]
    again = [*restored(old[:2]), {n << 20 for n in reversed(range(3000))}]

    assert hashed(pickle.dumps([*old, Order(price, tags)])) == hashed(
        pickle.dumps([*again, Order(price, tags)])
    )
    assert hashed(pickle.dumps(Order(price, tags))) != hashed(pickle.dumps(Order(price + 1, tags)))


def test_a_header_and_a_second_pickle_count():
    forms = [header + pickle.dumps(1) + pickle.dumps(last) for header in (b"", b"v1\n") for last in (2, 3)]

    assert len({hashed(data) for data in forms} - {None}) == 4


def test_the_layout_of_json_does_not_count():
    state = {"b": "x y", "a": [1, 2]}

    assert hashed(json.dumps(state).encode()) == hashed(json.dumps(state, indent=2, sort_keys=True).encode())
    assert hashed(json.dumps(state).encode()) != hashed(json.dumps({**state, "b": "xy"}).encode())


@pytest.mark.parametrize("data", [b"", b"\xff\xfe\x00", b"\x80\x04.", b"[" * 10**6], ids=len)
def test_other_formats_have_no_value(data):
    assert hashed(data) is None


def test_a_large_snapshot_is_not_parsed():
    assert hashed(b"1" + b" " * MAX_BYTES) is None


@given(st.binary())
def test_any_bytes_are_accepted(data):
    hashed(b"\x80\x04" + data)


def test_a_pickle_is_never_loaded(tmp_path):
    class Hostile:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "loaded"),)

    assert hashed(pickle.dumps(Hostile())) is not None
    assert not (tmp_path / "loaded").exists()
