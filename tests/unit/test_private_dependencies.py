"""Tests that fail when Python or pydantic changes a private detail that pyraft relies on."""

import asyncio
from concurrent.futures import Future

import pydantic
import pytest

from pyraft._util.call_sites import find_call_site, is_direct_test
from pyraft._util.introspection import assigned_attributes
from pyraft.futures import RaftFuture
from pyraft.runtime import ThreadRuntime
from pyraft.store.domain.values import constant_defaults

CONSTANTS = [None, True, False, "", "text", b"", -1, 0, 1, 255, 256, 1.5, (), (1, 2)]


def test_every_field_of_the_standard_future_is_a_property():
    """``RaftFuture`` skips the inherited ``__init__``, and replaces all methods that use the callbacks."""
    for name in vars(Future()).keys() - {"_done_callbacks"}:
        assert isinstance(getattr(RaftFuture, name), property)


def test_every_method_of_the_standard_future_is_replaced():
    methods = {name for name, member in vars(Future).items() if callable(member)}

    assert methods - vars(RaftFuture).keys() <= {"_invoke_callbacks", "_Future__get_result"}


def test_running_event_loop_is_detected():
    async def main():
        return ThreadRuntime().runs_loop()

    assert asyncio.run(main())
    assert not ThreadRuntime().runs_loop()


@pytest.mark.parametrize("value", [*CONSTANTS, [], {}, {1}], ids=repr)
@pytest.mark.parametrize("rest", ["self.count += 1", "return lambda: self"])
def test_assignment_of_a_literal_is_recognized(value, rest):
    scope = {"__name__": "application"}
    exec(f"def method(self):\n    self.field = {value!r}\n    {rest}", scope)

    assert assigned_attributes([scope["method"]]) == ({"field": {type(value)}}, False)


@pytest.mark.parametrize("value", CONSTANTS, ids=repr)
def test_comparison_with_a_constant_is_recognized(value):
    scope = {"__name__": "pyraft.probe", "find": find_call_site, "is_direct": is_direct_test}
    exec(
        "class Probe:\n"
        "    def __init__(self): self.site = find()\n"
        "    def __eq__(self, other): return is_direct(self.site, find())",
        scope,
    )

    exec(f"assert Probe() == {value!r}", {"Probe": scope["Probe"]})


class Plain(pydantic.BaseModel):
    number: int = 0


class WithInit(Plain):
    def __init__(self):
        super().__init__(number=1)


class WithPostInit(Plain):
    def model_post_init(self, context):
        self.number = 1


class WithValidator(Plain):
    @pydantic.model_validator(mode="after")
    def fill(self):
        self.number = 1
        return self


def test_pydantic_hooks_and_missing_defaults_are_recognized():
    class Model(pydantic.BaseModel):
        required: int
        plain: Plain = pydantic.Field(default_factory=Plain)
        init: Plain = pydantic.Field(default_factory=WithInit)
        post_init: Plain = pydantic.Field(default_factory=WithPostInit)
        validator: Plain = pydantic.Field(default_factory=WithValidator)
        _private: int = 3

    defaults = constant_defaults(Model)

    assert defaults == {"plain": Plain(), "_private": 3}
    assert defaults["plain"].__getstate__() == Plain().__getstate__()
