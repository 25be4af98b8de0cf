"""The elements of a call are those that release 0.5.0 finds, in the same order, but without the repetitions."""

from decimal import Decimal
from random import Random

import pytest
from msgpack import ExtType, Timestamp

from pyraft import CommandFailedError, Log, Replicated, command
from pyraft.store import extensions
from pyraft.store._encoding.codec import pack, unpack
from pyraft.store.domain.calls import Call, decode_call, encode_call
from pyraft.store.domain.manifest import Manifest, missing_elements, pack_manifests, used_elements
from pyraft.store.domain.manifest_checks import adopt_manifests, unusable_elements
from tests.support import manifest_walk

ATOMS = [None, 0, 0.0, -0.0, False, 1, 1.0, True, -5, 2**64 - 1, "", "a", "UTC", b"a"]
ATOMS += [ExtType(1, b""), Timestamp(1)]
KEYS = ["$A", "$A", "$A", "$B", "$datetime", "$time", "$dict", "$Decimal", "$tuple", "$", "a", 1, b"$A"]
FIELDS = ["a", "b", "c", "a", "b", "c", "(extra)", "(private)", 0, pack({"$B": "key"}), b"\xc1"]


def generate(random, depth):
    """Return an encoded value, which is often malformed."""
    if depth == 0 or random.random() < 0.2:
        return random.choice(ATOMS)
    items = [generate(random, depth - 1) for _ in range(3)]
    record = dict(zip(random.sample(FIELDS, random.randrange(4)), items, strict=False))
    marks = random.choice([[0], [0, 1], ["a", 2], ["a"], "a", [], items, items[0]])
    marked = record | {"(unset)": marks}
    content = random.choice([record, marked, marked, items, items[0], [*items[:2], "UTC"]])
    return {random.choice(KEYS): content} if random.random() < 0.85 else content


def vary(random, value):
    """Return a value that is nearly the same, because the walk could mistake it for a repetition."""
    if random.random() < 0.1:
        return generate(random, random.randrange(2))
    if type(value) is list:
        return [vary(random, item) for item in value]
    if type(value) is dict:
        keys = list(value) if random.random() < 0.9 else reversed(value)
        return {key: vary(random, value[key]) for key in keys}
    return value


def first_appearances(elements):
    return [repr(element) for element in dict.fromkeys(elements)]


@pytest.mark.parametrize("seed", range(3))
def test_generated_calls_use_and_miss_the_released_elements(seed):
    random = Random(seed)
    for _ in range(300):
        value = generate(random, random.randint(1, 3))
        call = Call("f", unpack(pack([vary(random, value) for _ in range(12)])), is_typed=True)
        active = {("field", "A", name) for name in "abc" if random.random() < 0.5}
        active |= {("codec", tag) for tag in ("B", "time") if random.random() < 0.1}
        for _ in range(3):
            used = list(dict.fromkeys(manifest_walk.used_elements(call, active)))
            missing = [element for element in used if element not in active]
            assert first_appearances(used_elements(call, active)) == first_appearances(used), call
            assert first_appearances(missing_elements(call, active)) == first_appearances(missing), call
            active |= {element for element in missing if random.random() < 0.5}


def test_similar_records_yield_their_elements_once():
    def elements(count):
        common = {"note": "none", "unit": {"$Unit": "KG"}, "at": {"$time": ["", 0, "UTC"]}, "(unset)": [0]}
        lines = [{"$Line": common | {"price": {"$Decimal": str(n)}}} for n in range(count)]
        return list(used_elements(Call("place", unpack(pack([lines])), is_typed=True), ()))

    assert elements(20) == elements(1)


class Till(Replicated):
    @command
    def pay(self, amount: Decimal):
        pass


PAY = frozenset({("command", "pay", 1)})


def admit(till, amount):
    data = encode_call(Till.pay, Decimal(amount))
    list(unusable_elements(till, decode_call(data), data))
    return data


@pytest.mark.parametrize("session", [b"", extensions.do(1, 1, 1)], ids=["direct", "remote"])
def test_an_admitted_call_is_judged_by_the_manifest_at_its_entry(session):
    adopt_manifests(till := Till(), pack_manifests({1: Manifest(active=PAY)}))
    early = admit(till, 1)
    late_record = dict(till._replicated.checked)
    adopt_manifests(till, pack_manifests({1: Manifest(retired=PAY)}))
    till._replicated.checked.update(late_record)  # The gateway's thread may finish its check only now.
    for data in (early, admit(till, 2)):
        with pytest.raises(CommandFailedError, match="no longer has"):
            till.apply(Log(1, data=data, extensions=session))


def test_admitted_calls_that_are_never_applied_take_bounded_memory():
    adopt_manifests(till := Till(), pack_manifests({1: Manifest(active=PAY)}))
    for amount in range(1100):
        admit(till, amount)
    assert admit(till, "9" * 20_000) not in till._replicated.checked
    assert 0 < len(till._replicated.checked) <= 1024
