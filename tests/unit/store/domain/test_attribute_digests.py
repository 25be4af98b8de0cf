"""Members whose classes differ compare the attributes that they encode alike, and no others."""

import pytest

from pyraft.core.divergence.comparable import comparable_digests
from pyraft.store._sessions.digest import capture_both
from tests.support.class_shapes import define, used

ORDER = "@dataclass\nclass Order:\n    units: int\n"
OLD = {"step": "self.total += n\nself.pairs.append((n, {n}))", "init": "self.total, self.pairs = 0, []"}
TYPED = OLD | {"step": OLD["step"] + "\nself.order = Order(1)", "before": ORDER, "types": "Order"}
RELEASES = {
    "attribute": (OLD, OLD | {"init": OLD["init"] + "; self.notes = {}"}),
    "attribute beside records": (TYPED, TYPED | {"init": OLD["init"] + "; self.rate = Decimal(1)"}),
    "field": (TYPED, TYPED | {"before": ORDER + "    note: str = 'none'\n"}),
}


def response(shop):
    digest = shop.digest()()
    return {"digest": digest.hex(), "schema": shop._digest_schema(), "attributes": digest.attributes}


def compared(*shops):
    return sorted(comparable_digests({f"n{n}": response(shop) for n, shop in enumerate(shops, 1)}))


@pytest.mark.parametrize(("old", "new"), RELEASES.values(), ids=RELEASES)
def test_member_with_another_layout_is_compared_only_if_it_differs(old, new):
    first, second = define(**old), define(**new)
    right = used(first, 1)
    assert compared(right, right, used(second, 1)) == ["n1", "n2"]
    assert compared(right, right, used(second, 2)) == ["n1", "n2", "n3"]
    assert compared(right, used(first, 2), used(second, 2)) == ["n1", "n2"]


def test_first_domain_value_changes_the_encoding_but_contradicts_nothing():
    right = used(define(**OLD), 1)
    new = define(**OLD | {"init": OLD["init"] + "; self.rate = Decimal(1)"})
    assert compared(right, right, used(new, 1)) == ["n1", "n2"]


def test_three_layouts_are_not_compared():
    kinds = [define(**OLD | {"init": f"{OLD['init']}; self.{name} = 0"}) for name in "abc"]
    assert compared(used(kinds[0], 2), used(kinds[1], 1), used(kinds[2], 1)) == ["n1"]


def test_side_store_keeps_the_attributes():
    compute = used(define(**OLD), 1).digest()
    assert capture_both(compute, bytes)().attributes == compute().attributes != {}


@pytest.mark.parametrize(
    "step", ["for _ in range(1100): self.total = [self.total]", "self.total = bytes(17 << 20)"]
)
def test_attribute_that_is_too_deep_or_too_large_is_left_out(step):
    assert sum(map(bool, used(define(step, init="self.total = 0"), 1).digest()().attributes.values())) <= 1
