"""Tests of the digests by which members and ``pyraft check`` recognize an edited command or constant."""

import os
import runpy
import subprocess
import sys
from itertools import count
from textwrap import indent

import pytest

HEADER = """
import functools, types, typing
import pyraft
from decimal import Decimal
from pyraft import Replicated, command, query
from pyraft.store import SqliteFSM

T = typing.TypeVar("T")
LIMIT, FEE, FIRST = 10, 20, 30
settings = types.ModuleType("settings")
settings.RATE = 40

def checked(level):
    return lambda method: functools.wraps(method)(lambda *args: method(*args))
"""

SHOP = """
class Base(Replicated, typing.Generic[T]):
    @command
    def cancel(self):
        return "base"

    def rounded(self):
        return "overridden"

class Shop(Base):
    FEE = Decimal("1.5")
    SIZES = {"s", "m", "l", ("x", frozenset("abc"))}

    @command
    def place(self, units=1, start=FIRST):
        total = units * self.FEE + FEE
        self.price = self.items.get(LIMIT), settings.RATE
        return self.__tax() + Shop.scale() + type(self).base() + self.cached + self.rounded()

    @command
    @checked(3)
    def cancel(self):
        return super().cancel()

    @query
    def get(self):
        return "query"

    def __tax(self):
        return "private"

    @staticmethod
    def scale():
        return "static"

    @classmethod
    def base(cls):
        pass

    @property
    def price(self):
        return "getter"

    @price.setter
    def price(self, value):
        self._price = "setter"

    @functools.cached_property
    def cached(self):
        return "once"

    rounded = lambda self: "lambda"
"""

SYNTAX = r'''
class Shop(Shop):
    @command
    def texts(self, x, w):
        return f"{x!r:>{w}.{w}} {{a}} {x=} {x = :>3}" "b" f"", f"{x:}", f"{x:{w}}", f"{f'{x}'}\N{BULLET}é\n", u"u", f"""
{x:%H:%M} 🫨""", rf"\d{x}", b"\0", 1e100, 0x10, 2j, ..., f"", f"{x:{w}>{w}\t}"

    @command
    def patterns(self, x):
        match x:
            case [1, -2, *rest] | {"a": None, **rest} if rest:
                return {*rest, "a", "b"}
            case Decimal(real=False) | str(True) as found:
                return {**x, 1: found}
            case _:
                return lambda a, /, b=0, *c, d, e=None, **f: a[1:, ::2, *c]

    @command
    def statements(self, x):
        global other
        import os.path as p
        from . import q
        @checked(1)
        class Inner(Base, flag=True):
            async def run(self):
                nonlocal x
                async with x as (a, b), x:
                    yield [await c async for c in a if (d := c)]
        try:
            while not 0 < x <= 2 or x:
                del x[0], x.y
        except* (KeyError, OSError) as error:
            raise ValueError from error
        finally:
            assert {k: v for k, v in x}, (-k if k else ~k for k in x)
'''

PINNED = {
    "FEE": "a36911fb6e58738a",
    "FIRST": "9652595f37edd08c",
    "LIMIT": "01ba4719c80b6fe9",
    "RATE": "32ebb1abcc1c601c",
    "SIZES": "73be10e6cfa41861",
    "_Shop__tax": "18e0566ea8a1eeb3",
    "base": "0a6b31aeb6c1c515",
    "cached": "6f70b3500690fdb4",
    "cancel": "9b3f0f71bc1b51b8",
    "patterns": "b6f7cd932409dc6e",
    "place": "d8ce980714f80f8f",
    "price": "4a809905810c3b98",
    "rounded": "ca687154223c1752",
    "scale": "6041a9e589416dad",
    "statements": "1d2f7c2071018760",
    "texts": "802ef396057ba8bf",
}
NUMBERED = {
    "_Shop__tax": "41fdca3ae22f3a6d",
    "base": "8fc9c0d669cdbd89",
    "cached": "6ee72920da989e4c",
    "cancel": "c69422c98bc8783b",
    "patterns": "fac1d2e43b6112c2",
    "place": "283c262a44b2eec1",
    "price": "4f85bbad3b0b66c0",
    "rounded": "de348ac57eafb42c",
    "statements": "41610b4f1abfc440",
    "texts": "b5dbdbb100472d5b",
}
"""The digests that differ once the local variables are numbered. Manifests store these too."""


@pytest.fixture
def digests(tmp_path):
    paths = (tmp_path / f"release{number}.py" for number in count())

    def compute(source, kind="sources"):
        (path := next(paths)).write_text(f"{source}\nfound = Shop.__pyraft_schema__.{kind}", "utf-8")
        return runpy.run_path(str(path), run_name=path.stem)["found"]

    return compute


def test_digests_are_the_same_in_every_python_version(digests):
    assert {name: digest.hex() for name, digest in digests(HEADER + SHOP + SYNTAX).items()} == PINNED


def test_digests_that_manifests_pin_are_the_same_in_every_python_version(digests):
    found = digests(HEADER + SHOP + SYNTAX, "pinned_sources")
    assert {name: digest.hex() for name, digest in found.items() if digest.hex() != PINNED[name]} == NUMBERED
    assert PINNED.keys() - found.keys() == {"SIZES"}


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("return [a for a in a]", "return [c for c in a]", True),
        ("c = a; return lambda c=c: c + b", "d = a; return lambda e=d: e + b", True),
        ("def f():\n  nonlocal a\n  a += 1\nf()", "def g():\n  nonlocal a\n  a += 1\ng()", True),
        ("try: pass\nexcept OSError as c: return c", "try: pass\nexcept OSError as d: return d", True),
        ("return a - b", "return b - a", False),
        ("return [a for c in b]", "return [a for a in b]", False),
        ("c = 1; return locals()", "d = 1; return locals()", False),
        ("global c; c = 1", "global d; d = 1", False),
        ("class K: c = 1\nreturn K", "class K: d = 1\nreturn K", False),
    ],
)
def test_pinned_digest_ignores_only_the_names_of_locals(digests, first, second, is_same):
    head = f"{HEADER}class Shop(Replicated):\n @command\n def place(self, a, b):\n"
    before, after = (digests(head + indent(body, "  "), "pinned_sources") for body in (first, second))
    assert (before == after) == is_same


@pytest.mark.nightly
@pytest.mark.parametrize("seed", ["1", "2"])
def test_digests_ignore_the_hash_seed_and_optimization(tmp_path, digests, seed):
    expected, path = digests(HEADER + SHOP + SYNTAX), tmp_path / "main.py"
    path.write_text(HEADER + SHOP + SYNTAX + "print(Shop.__pyraft_schema__.sources)", "utf-8")
    environment = os.environ | {"PYTHONHASHSEED": seed, "PYTHONOPTIMIZE": seed}

    assert subprocess.check_output([sys.executable, path], env=environment, text=True) == f"{expected}\n"


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("total =", "# A comment\n\n        total =", None),
        ("total =", "'A docstring'\n        total =", None),
        ("pass", "'A docstring'", None),
        ("units * self.FEE", "(units\n  *self.FEE)", None),
        ('"static"', "'sta' f'tic'", None),
        ("total =", "total: Shop.get =", None),
        ("units=1, start=FIRST)", "units: int = 1, start=FIRST,) -> int", None),
        ("@command", "@pyraft.command", None),
        ('"s", "m"', '"m", "s"', None),
        ('"query"', "0", None),
        ('"overridden"', "0", None),
        pytest.param(SHOP, f"def make():{indent(SHOP, '  ')}  return Shop\nShop = make()", None, id="local"),
        pytest.param(SHOP, SHOP + "class Shop(Shop): pass", None, id="subclass"),
        pytest.param(SHOP, SHOP + "class Shop(Shop, types=[]): pass", None, id="declared-subclass"),
        ("units * self", "units + self", "place"),
        ("units=1", "units=True", "place"),
        ('"base"', "0", "cancel"),
        ("checked(3)", "checked(4)", "cancel"),
        ('"private"', "0", "_Shop__tax"),
        ('"static"', "0", "scale"),
        ("pass", "return 0", "base"),
        ('"getter"', "0", "price"),
        ('"setter"', "0", "price"),
        ('"once"', "0", "cached"),
        ('"lambda"', "0", "rounded"),
        ("1.5", "1.6", "FEE"),
        ('"m", ', "", "SIZES"),
        ("10", "11", "LIMIT"),
        ("20", "21", "FEE"),
        ("30", "31", "FIRST"),
        ("40", "41", "RATE"),
    ],
)
def test_edit_changes_only_the_digest_of_what_it_affects(digests, old, new, changed):
    assert old in HEADER + SHOP
    before, after = digests(HEADER + SHOP), digests((HEADER + SHOP).replace(old, new))

    assert before.keys() == after.keys()
    assert [name for name in before if before[name] != after[name]] == ([changed] if changed else [])


ODD_MEMBERS = """
class Proxy:
    def __getattr__(self, name):
        raise (AttributeError if name.startswith("_") else RuntimeError)(name)

class Shop(Replicated):
    proxy, builtin, partial, lazy, empty = Proxy(), len, functools.partial(max, 0), iter([]), property()
    compiled = eval("lambda self: 0")
    cycle = []
    cycle.append(cycle)

    @command
    def place(self):
        return self.proxy, self.builtin, self.partial, self.compiled, self.empty, self.snapshot, self.place, MISSING
"""


def test_odd_members_are_left_out(digests):
    assert [*digests(HEADER + ODD_MEMBERS)] == ["place"]


def test_schema_counts_by_its_words(digests):
    def of(schema, arguments=""):
        return digests(f"{HEADER}class Shop(SqliteFSM, {arguments}):\n schema = {schema!r}")

    first = of("CREATE TABLE t (a DEFAULT 'x y')")

    assert [*first] == ["schema"]
    assert of("create table t(\n  a DEFAULT 'x y' -- a comment\n);") == first
    assert of("CREATE TABLE t (a DEFAULT 'x  y')") != first
    assert [*of("CREATE TABLE t (a, b)", "version=2, previous=None")] == ["schema.v2"]
