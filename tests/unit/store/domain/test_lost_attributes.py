"""Which migrations are refused because they lose an attribute, and which only cause a warning."""

import runpy
from textwrap import indent

import pytest

from pyraft.log import Log
from pyraft.store import encode_call, encode_migration
from pyraft.store._sessions.dispatch import try_migration
from pyraft.store.domain.calls import pack_migration
from pyraft.store.domain.replicated import UpdateNeededError

MODULE = """
from contextlib import suppress
from functools import wraps
from pyraft import Replicated, command

def peek(key, shop):
    return shop.total

def ensure(shop):
    shop.total = 0

def prepared(method):
    @wraps(method)
    def run(shop, order):
        ensure(shop)
        return method(shop, order)
    return run

class First(Replicated):
    def __init__(self):
        self.total = 5

    @command
    def use(self, order):
        return self.total

    @command
    def add(self):
        self.total += 1

    def sum(self):
        return self.total

class Second(First, version=2, previous=First):
    def __init__(self):
        self.orders = []

    def migrate(self, old):
        {migrate}

    add = sum = None

    def convert(self, old):
        self.orders = [old.total]

    def helper(self):
        return self.total

    @prepared
    def decorated(self, order):
        return self.total

    @property
    def doubled(self):
        return 2 * self.total

    @command
    def use(self, order):
{use}
"""
NEEDS = [
    "return self.total",
    "self.total += 1",
    "self.total = self.total + 1",
    "self.total[order] = 1",
    "return self.helper()",
    "return self.doubled",
    "return super().use(order)",
    "return peek(1, self)",
    "return [self.total for _ in order]",
    "order.total = self.total",
    "return hasattr(order, 'total') and self.total",
    "setattr(self, order, self.total)",
    "try:\n    return self.total\nexcept KeyError:\n    pass",
]
COPES = [
    "return order.total",
    "return {'total': 1}",
    "del self.total",
    "return getattr(self, 'total', 0)",
    "return hasattr(self, 'total') and self.total",
    "return 'total' in self.__dict__ and self.total",
    "self.total = 0\nreturn self.total",
    "first, self.total = order\nreturn self.total",
    "setattr(self, 'total', 0)\nreturn self.total",
    "vars(self).setdefault('total', 0)\nreturn self.total",
    "vars(self).update(total=0)\nreturn self.total",
    "ensure(self)\nreturn self.total",
    "return self.decorated(order)",
    "if not hasattr(self, order):\n    setattr(self, order, 0)\nreturn self.total",
    "try:\n    return self.total\nexcept AttributeError:\n    pass",
    "try:\n    return self.helper()\nexcept AttributeError:\n    pass",
    "with suppress(AttributeError):\n    self.total += 1",
]


@pytest.fixture
def create(tmp_path):
    def run(use, migrate="pass"):
        path = tmp_path / "shop.py"
        path.write_text(MODULE.format(use=indent(use, " " * 8), migrate=migrate))
        return runpy.run_path(str(path))["Second"]()

    return run


@pytest.mark.parametrize("use", NEEDS)
def test_trial_refuses_the_loss_of_a_needed_attribute_but_the_log_does_not(create, use):
    shop = create(use)
    with pytest.raises(UpdateNeededError, match="'total', which the class still uses"):
        try_migration(shop, 2)

    assert shop.apply(Log(1, data=encode_migration(type(shop)))) == 2


@pytest.mark.parametrize("use", COPES)
def test_trial_only_warns_if_the_class_copes_without_the_attribute(create, use):
    assert [(each.name, each.is_problem) for each in try_migration(create(use), 2)] == [("total", False)]


@pytest.mark.parametrize("migrate", ["self.orders = [old.total]", "self.convert(old)", "vars(old).clear()"])
@pytest.mark.parametrize(("use", "expected"), [("return self.total", ["total"]), ("return order.total", [])])
def test_attribute_that_migrate_names_is_reported_only_if_a_method_needs_it(create, migrate, use, expected):
    assert [each.name for each in try_migration(create(use, migrate), 2)] == expected


def with_data(shop):
    shop.apply(Log(1, data=encode_call(type(shop).__base__.add)))
    return shop


@pytest.mark.parametrize(
    ("use", "migrate"),
    [*((use, "pass") for use in COPES), ("self.total = 0\nreturn self.total", "self.orders = [old.total]")],
)
def test_data_is_never_discarded_unasked(create, use, migrate):
    shop = with_data(create(use, migrate))
    for attempt in (
        lambda: try_migration(shop, 2),
        lambda: shop.apply(Log(2, data=encode_migration(type(shop)))),
    ):
        with pytest.raises(UpdateNeededError, match=r"discards the attribute 'total'.*`del old.total`"):
            attempt()


@pytest.mark.parametrize(
    "migrate",
    ["del old.total", "del old.total, old.absent", "self.orders = [old.total]", "self.orders = [old.sum()]"],
)
def test_data_may_be_deleted_or_converted(create, migrate):
    shop = with_data(create("return order.total", migrate))
    assert try_migration(shop, 2) == []
    assert shop.apply(Log(2, data=encode_migration(type(shop)))) == 2


def test_entry_that_an_earlier_release_has_tried_keeps_its_effect(create):
    shop = with_data(create("return order.total"))
    assert shop.apply(Log(2, data=pack_migration(2, 2))) == 2
    assert not hasattr(shop, "total")
