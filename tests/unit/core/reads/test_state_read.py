"""Whether ``Raft.read`` passes the state machine to a function."""

import inspect
from functools import lru_cache, partial, wraps
from operator import attrgetter
from types import MethodType

import pytest

from pyraft import query
from pyraft.core.reads import state_read
from pyraft.core.reads.state_read import _needs_no_argument

PARAMETERS = [
    "",
    "a",
    "a, b",
    "a, /",
    "a=1",
    "a, b=1",
    "*a",
    "a, *b",
    "*, a",
    "*, a=1",
    "a, *, b",
    "a, *, b=1",
]
PARAMETERS += ["**a", "a, **b", "*a, **b"]


def wrapped(function):
    return wraps(function)(lambda *args, **kwargs: None)


def with_attribute(name, value, function):
    setattr(function, name, value)
    return function


def circular(function):
    return with_attribute("__wrapped__", function, function)


FORMS = [
    lambda function: function,
    wrapped,
    circular,
    partial,
    lru_cache,
    partial(with_attribute, "__signature__", inspect.Signature()),
    partial(with_attribute, "__text_signature__", "(a)"),
    partial(with_attribute, "__wrapped__", attrgetter("total")),
    lambda function: MethodType(function, object()),
]


def by_signature(function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return False
    if not hasattr(function, "__code__"):
        return not parameters
    return all(p.default is not p.empty or p.kind is p.VAR_KEYWORD for p in parameters)


@pytest.mark.parametrize("parameters", PARAMETERS)
def test_answer_is_that_of_the_signature(parameters):
    for inner in FORMS[:-1]:
        for outer in FORMS:
            function = outer(inner(eval(f"lambda {parameters}: None")))  # noqa: S307
            assert _needs_no_argument(function) == by_signature(function), (inner, outer)


def test_ordinary_functions_need_no_signature(monkeypatch):
    class Counter:
        def plain(self):
            pass

        @query
        def total(self):
            pass

    monkeypatch.delattr(state_read, "signature")
    assert all(map(_needs_no_argument, [lambda: 1, Counter().plain, Counter().total]))
    assert not any(map(_needs_no_argument, [lambda fsm: 1, Counter.plain, Counter.total]))
