"""The caches that queries fill are kept together, or dropped together."""

import io
import re

import pytest

from pyraft import ConfigError, Log
from pyraft.store import encode_migration
from tests.support.class_shapes import define, used

NOTES = {"step": "self.notes.append(n)", "init": "self.notes = []"}
FIND = """
indexed = 0

@query
def find(self):
    for note in self.notes[self.indexed :]:
        self.index.append(ENTRY)
    self.indexed = len(self.notes)
    return len(self.index)
"""
LISTED = "__transient__ = ['index', 'indexed']\n"
INDEXES = {
    "listed": LISTED + "index = []" + FIND.replace("ENTRY", "note"),
    "unlisted": "index = []" + FIND.replace("ENTRY", "note"),
    "unsupported values": "index = []" + FIND.replace("ENTRY", "range(note)"),
    "deque": "index = deque()" + FIND.replace("ENTRY", "note"),
    "assigned": "index = None"
    + FIND.replace("ENTRY", "range(note)").replace("    for", "    self.index = self.index or []\n    for"),
}


def restored(shop, source):
    shop.restore(io.BytesIO(source.snapshot()))
    return shop


@pytest.mark.parametrize("body", INDEXES.values(), ids=INDEXES)
@pytest.mark.parametrize("has_searched", [False, True], ids=["restart", "running member"])
def test_index_and_its_counter_fit_after_a_restore(body, has_searched):
    assert (source := used(define(**NOTES, body=body), 1, 2, 3)).find() == 3
    shop = used(define(**NOTES, body=body), 1)
    if has_searched:
        shop.find()
    assert restored(shop, source).find() == 3


def test_caches_stay_if_nothing_is_lost():
    (source := used(define(**NOTES, body=INDEXES["unlisted"]), 1, 2)).find()
    shop = restored(define(**NOTES, body=INDEXES["unlisted"])(), source)
    assert (shop.index, shop.indexed) == ([1, 2], 2)


def test_members_in_one_process_have_their_own_index():
    kind = define(**NOTES, body=INDEXES["listed"])
    assert [used(kind, 1, 2).find() for _ in range(2)] == [2, 2]


@pytest.mark.parametrize("value", ["[threading.Lock()]", "SimpleNamespace(seen=[])"])
def test_resource_that_a_query_changes_is_not_copied(value):
    body = f"__transient__ = ['pool']\npool = {value}\n@query\ndef use(self):\n    self.pool.used = 1"
    shop = used(define("pass", body), 1)
    assert restored(shop, shop).pool is type(shop).pool


def test_flag_that_a_command_sets_goes_with_a_cache_that_a_command_creates():
    body = (
        "__transient__ = ['rows', 'is_stale']\nrows, is_stale = None, True\n@query\ndef fill(self):\n"
        "    self.rows.append(range(1))\n    self.is_stale = False"
    )
    (source := used(kind := define("self.rows, self.is_stale = [], True", body), 1)).fill()
    assert restored(kind(), source).is_stale


def test_state_beside_a_dropped_cache_stays():
    body = (
        "__transient__ = ['rate']\nrate = entries = 0\n"
        "def apply(self, log):\n    self.entries += 1\n    return super().apply(log)\n" + INDEXES["assigned"]
    )
    (source := used(kind := define("self.notes.append(n); self.rate = n", body, NOTES["init"]), 7)).find()
    shop = restored(kind(), source)
    assert (shop.rate, shop.entries, shop.indexed) == (7, 1, 0)


@pytest.mark.parametrize(("body", "index"), [("pass", [1, 2]), ("index = [0]", [0])])
def test_migration_carries_over_the_counter_and_an_inherited_index(body, index):
    after = f"""
First = Shop
class Shop(First, version=2, previous=First, compatible_with=1):
    {body}
    def migrate(self, old): ...
"""
    shop = (kind := define(**NOTES, body=INDEXES["listed"], after=after))()
    shop.restore(io.BytesIO(used(kind.__base__, 1, 2).snapshot()))
    shop.find()
    shop.apply(Log(4, 1, data=encode_migration(kind)))
    assert (shop.index, shop.indexed) == (index, 2)


def test_cached_property_that_a_command_clears_gets_the_line_that_cures_it():
    line = '__transient__ = ["compiled"]'
    step, body = (
        "vars(self).pop('compiled', 0)",
        "@cached_property\ndef compiled(self):\n    return [range(1)]",
    )
    shop = used(define(step, body), 1)
    assert shop.compiled
    with pytest.raises(ConfigError, match=f"attribute compiled .*{re.escape(line)}"):
        shop.snapshot()
    shop = used(define(step, f"{line}\n{body}"), 1)
    assert shop.compiled and shop.snapshot()
