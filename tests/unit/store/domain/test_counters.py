"""A class is refused if its commands take IDs from an iterator that a restart would reset."""

import re

import pytest

from pyraft import ConfigError
from pyraft._fsm.capabilities import capabilities_of
from pyraft.fsm import UpdateNeededError
from tests.support.class_shapes import define, load, steps

TOP = """
from dataclasses import field
from functools import partial
from pydantic import BaseModel, Field
ids, log = count(1), logging.getLogger("shop")
new_id = ids.__next__

def allocate():
    return next(ids)
"""


def order(*lines):
    return "@dataclass\nclass Order:\n    units: int\n" + "".join(f"    {line}\n" for line in lines)


def with_factory(factory):
    return order(f"id: int = field(default_factory={factory})")


POST_INIT = order("def __post_init__(self): self.id = next(ids)")
MODEL = "class Order(BaseModel):\n    id: int = Field(default_factory=lambda: next(ids))\n"


def shop(step, record, body=""):
    return define(step, body, before=TOP + record, types="Order" if record else "")()


@pytest.mark.parametrize(
    ("step", "record", "name"),
    [
        ("self.last = next(ids)", "", "ids"),
        ("self.last = new_id()", "", "new_id"),
        ("self.last = allocate()", "", "ids"),
        ("id = next(ids)\nlog.info('%d', id)\nself.last = id", "", "ids"),
        ("old = vars(self).setdefault('last', next(ids))\nlog.info('%d', old)", "", "ids"),
        ("self.last = Order(n)", with_factory("count().__next__"), "Order.id"),
        ("self.last = Order(n)", with_factory("partial(next, count())"), "Order.id"),
        ("self.last = Order(n)", with_factory("allocate"), "ids"),
        ("self.last = Order(n)", POST_INIT, "ids"),
        ("self.last = Order()", MODEL, "ids"),
        ("self.last = Order(n).renew()", order("def renew(self): return next(ids)"), "ids"),
        (
            "self.last = Order(n)",
            order("own = count()", "def __post_init__(self): self.id = next(self.own)"),
            "Order.own",
        ),
        (
            "self.last = Order(n)",
            order("own = count()", "id: int = field(default_factory=lambda: next(Order.own))"),
            "Order.own",
        ),
    ],
)
def test_counter_outside_the_state_is_refused_until_it_is_declared(step, record, name):
    line = f'__transient__ = ["{name}"]'
    with pytest.raises(ConfigError, match=f"{name} is an iterator outside the state.*`{re.escape(line)}`"):
        capabilities_of(shop(step, record))
    steps(shop(step, record, line), 1)


@pytest.mark.parametrize(
    ("step", "record"),
    [
        ("log.info('call %s', str(next(ids)))", ""),
        ("print(f'call {new_id()}')", ""),
        ("call = next(ids)\nlog.info('in %d', call)\nlogging.getLogger().info('out %d', call)", ""),
        ("ids = iter([n])\nself.last = next(ids)", ""),
        ("self.last = Order(n, id=n)", with_factory("count().__next__")),
        ("self.last = Order(n, n)", order("A: ClassVar = 0", "id: int = field(default_factory=allocate)")),
        ("self.last = Order(**{'units': n, 'id': n})", with_factory("allocate")),
        ("self.last = Order(id=n)", MODEL),
        ("self.last = n", POST_INIT),  # Only callers create orders.
        ("self.last = Order(n)", order("def __post_init__(self): self.units and Order(0)")),
    ],
)
def test_counter_that_never_reaches_the_state_needs_no_declaration(step, record):
    capabilities_of(fsm := shop(step, record))
    steps(fsm, 1)


def test_counter_outside_a_database_is_refused(tmp_path):
    kind = load(
        """
from itertools import count
from pyraft.store import SqliteFSM, command
ids = count(1)

class Shop(SqliteFSM):
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY)"

    @command
    def place(self) -> None:
        cursor = self.db.execute("REPLACE INTO orders VALUES (?)", (next(ids),))
"""
    )
    with pytest.raises(UpdateNeededError, match="ids is an iterator outside the state.*keep it in a table"):
        kind().open(tmp_path)
