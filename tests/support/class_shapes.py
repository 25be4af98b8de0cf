"""``Replicated`` classes that are built from source, and a generator that puts a value in any place of such a class.

As a program, it prints what the installed release of pyraft does with the classes of some seeds.
"""

import json
import linecache
import logging
import sys
from random import Random
from textwrap import indent
from types import ModuleType

from pyraft import Log, Replicated
from pyraft._fsm.capabilities import capabilities_of
from pyraft.store import encode_call

DEFINITIONS = """
import heapq, logging, re, threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import IntEnum
from fractions import Fraction
from functools import cached_property, lru_cache
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any, ClassVar, NamedTuple
from pyraft import Replicated, command, query
from pyraft.store import TypeCodec

@dataclass
class Till:
    cents: int = 0

class Pair(NamedTuple):
    left: int

class Checked:
    def __set_name__(self, owner, name):
        self.name = name

    def __set__(self, instance, value):
        vars(instance)[self.name] = value
"""
MODELS = """
from pydantic import BaseModel

class Coupon(BaseModel):
    inner: Any = None
    _declared: int = 0

    @cached_property
    def label(self):
        return "coupon"
"""
ODD_TYPES = """
class Code(IntEnum):
    OK = 0

    @classmethod
    def _missing_(cls, value):
        member = int.__new__(cls, value)
        member._name_, member._value_ = f"CODE_{value}", value
        return member

@dataclass
class Basket(list):
    owner: str = ""

@dataclass(init=False)
class Partial:
    missing: int

@dataclass
class Quote:
    cents: int = 0

    @cached_property
    def first(self):
        return self.cents

class Hundredfold:
    def __get__(self, instance, owner):
        return 0 if instance is None else vars(instance)["cents"]

    def __set__(self, instance, value):
        vars(instance)["cents"] = value * 100

@dataclass
class Price:
    cents: int = Hundredfold()
"""
CLASS = """
class Shop(Replicated{keywords}):
{body}

    def __init__(self):
        self.sales = 0
        {init}

    @command
    def step(self, n: int):
        self.sales += 1
{step}
"""


def load(source):
    """Run ``source`` as a new module, as each member's process does, and return its class ``Shop``."""
    module = sys.modules["generated_shop"] = ModuleType("generated_shop")
    linecache.cache["generated_shop.py"] = 0, None, source.splitlines(True), "generated_shop.py"
    exec(compile(source, "generated_shop.py", "exec"), vars(module))
    return module.Shop


def define(step, body="", init="", types="Till", before="", after=""):
    """Return a new class ``Shop`` whose command ``step(n)`` runs the statements ``step``."""
    keywords = "" if types is None else f", types=[{types}]"
    shop = CLASS.format(keywords=keywords, body=indent(body, "    "), init=init, step=indent(step, " " * 8))
    return load(DEFINITIONS + MODELS * ("Coupon" in shop) + before + shop + after)


def steps(shop, *numbers):
    return [shop.apply(Log(3, 1, data=encode_call(type(shop).step, n))) for n in numbers]


def used(kind, *numbers):
    steps(shop := kind(), *numbers)
    return shop


VALUES = [  # The first value, a statement that changes it, what a command can see of it, and its type.
    ("[]", "X.append(n)", "X", ""),
    ("0", "X += n", "X", ""),
    ("([], {1})", "X[0].append(n)", "X", ""),
    ("{}", "X[n] = Pair(n)", "X", ""),
    ("[]", "heapq.heappush(X, -n)", "X", ""),
    ("[]", "X.append(Fraction(n))", "X", ""),
    ("[bytearray()] * 2", "X[0].append(n)", "X", ""),
    ("Till()", "X.cents += n", "X", ""),
    ("Decimal(0)", "X += n", "X", ""),
    ("date(2026, 1, 1)", "X += timedelta(n)", "X", ""),
    ("count(1)", "next(X)", "X", ""),
    ("Random(1)", "X.random()", "X.getstate()[1][-1]", ""),
    ("Counter()", "X[n] += 1", "X", ""),
    ("deque(maxlen=2)", "X.append(n)", "X", ""),
    ("SimpleNamespace(a=0)", "X.a += n", "X", ""),
    ("[]", "X.append(Code(n))", "X", "Code"),
    ("[]", "X.append(Basket()); X[0].append(n)", "[*X[0]]", "Basket"),
    ("[]", "X.append(Partial())", "len(X)", "Partial"),
    ("Quote()", "X.cents += n", "X.first", "Quote"),
    ("[]", "X.append(Price(n))", "X", "Price"),
]
HOLDERS = [("V", "X"), ("V", "X"), ("{'k': V}", "X['k']"), ("Till(V)", "X.cents"), ("Coupon()", "X._v")]
PLACES = [  # The class body, __init__, the start of the command, and the attribute.
    ("", "self.N = V", "", "self.N"),
    ("", "", "if not hasattr(self, 'made'):\n    self.made, self.N = True, V", "self.N"),
    ("N = Checked()", "self.N = V", "", "self.N"),
    ("def N(self): ...", "self.N = V", "", "self.N"),
    ("N = V", "", "", "self.N"),
    ("N = V", "", "", "Shop.N"),
]


def generate(seed):
    """Return the arguments of ``define`` for one class."""
    random = Random(seed)
    (value, change, seen, odd_type), (holder, path) = random.choice(VALUES), random.choice(HOLDERS)
    name, held = random.choice(["data", "_data", "register"]), holder.replace("V", value)
    body, init, start, attribute = (
        part.replace(".N", f".{name}").replace("N ", f"{name} ").replace("N(", f"{name}(").replace("V", held)
        for part in random.choice(PLACES)
    )
    target = path.replace("X", attribute)
    if "Coupon" in holder:
        start += f"\nif not hasattr({attribute}, '_v'):\n    {target} = {value}"
    step = f"{start}\n{change.replace('X', target)}\nreturn repr({seen.replace('X', target)})"
    listed = ", ".join(filter(None, ["Till, Pair", odd_type, "Coupon" * ("Coupon" in holder)]))
    types = random.choice([None, listed, listed])
    return {"body": body, "init": init, "step": step, "types": types, "before": ODD_TYPES * bool(odd_type)}


def describe(seed):
    """Return the outcomes of three commands with the label and the digest after them, or None for a refused class."""
    try:
        label = capabilities_of(shop := define(**generate(seed))()).digest_schema
        label()
    except Exception:
        return None
    outcomes = []
    for n in 1, 2, 3:
        try:
            outcomes += steps(shop, n)
        except Exception as error:
            outcomes.append(type(error).__name__)
    try:
        return outcomes, label(), Replicated.digest(shop)().hex()
    except Exception as error:
        return outcomes, label(), type(error).__name__


if __name__ == "__main__":
    logging.disable()
    print(json.dumps([*map(describe, range(int(sys.argv[1])))]))
