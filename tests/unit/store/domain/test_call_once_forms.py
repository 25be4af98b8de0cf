"""The further forms with which ``Client.call_once`` recognizes a retry that crosses a release."""

from itertools import product
from uuid import UUID

import pytest

from pyraft import Replicated, command
from pyraft.store.domain.calls import decode_call, encode_once_forms

MANY = "".join(f", p{number}=0" for number in range(40))


def forms(parameters, arguments):
    """Return the decoded forms of a call of ``place(item, ...)``, in a class with these further parameters."""
    names = {"Replicated": Replicated, "command": command, "encode": encode_once_forms, "key": UUID(int=1)}
    exec(f"class Shop(Replicated):\n @command\n def place(self, item{parameters}): ...", names)
    exec(f"forms = encode('ann', key, Shop.place, 'tea'{arguments})", names)
    return [*map(decode_call, names["forms"])]


def matches(first, retry):
    return forms(*first)[0].key in [form.key for form in forms(*retry)]


@pytest.mark.parametrize(
    ("first", "retry"),
    [
        (("", ""), (", a=None", ", None")),
        (("", ""), (", a=(), b=0, *, c=''", ", (), c=''")),
        ((", a=0", ", 0"), (", a=0, b=0, c=0", ", 0, 0, c=0")),
        ((", a=0, *, b=0", ", b=1"), (", a=0, *, b=0, c=0", ", 0, b=1, c=0")),
        (("", ""), (MANY, ", 0" * 40)),
        ((", a=0, b=0", ", 0"), (", a=0, b=0", "")),
    ],
)
def test_retry_may_differ_in_defaults(first, retry):
    assert matches(first, retry)


@pytest.mark.parametrize(
    ("first", "retry"),
    [("", ", 1"), ("", ", False"), ("", ", 0.0"), (", 1", ", 0"), (", 1", ""), (", 1", ", 0, b=1")],
)
def test_another_value_matches_no_form(first, retry):
    assert not matches((", a=0, *, b=0", first), (", a=0, *, b=0", retry))


VALUES = ["0", "False", "0.0", "''", "b''", "None", "[]", "1", "True", "1.0", "'1'", "[0]", "[False]"]
"""Python takes several of these for equal, or for false. A command can tell them all apart."""


@pytest.mark.parametrize(
    ("parameters", "calls"),
    [
        (", last", [", {}", ", last={}"]),
        (", last=0", [", {}", ", last={}"]),
        (", last=None", [", {}", ", last={}"]),
        (", last=True", [", {}"]),
        (", *, last=0", [", last={}"]),
        (", a=0, last=0", [", 0, {}", ", last={}"]),
        (", a=0, last=0", [", 1, {}", ", last={}, a=1"]),
        (", a=0, b=0, last=0", [", 0, 0, {}"]),
        (", a=0, b=0, *, last=0", [", 1, 0, last={}", ", 1, last={}"]),
    ],
)
def test_request_with_another_last_argument_is_never_a_repetition(parameters, calls):
    requests = [(value, forms(parameters, call.format(value))) for value in VALUES for call in calls]
    if "last=" in parameters:
        without_last = calls[0].replace(", last={}", "").replace(", {}", "")
        requests.append((parameters.partition("last=")[2], forms(parameters, without_last)))

    for (first, (stored, *_)), (second, sent) in product(requests, repeat=2):
        if first != second:
            assert stored.key not in [form.key for form in sent], (stored, sent[0])


@pytest.mark.parametrize("last", VALUES[1:])
def test_request_that_sets_a_new_last_parameter_does_not_repeat_one_from_before_the_release(last):
    assert matches(("", ""), (", last=0", ", 0"))
    for parameter in ", last=0", ", last":
        assert not matches(("", ""), (parameter, f", {last}"))


def test_forms_are_bounded_and_differ_only_in_the_hash_of_the_request():
    assert len(forms("", "")) == 1
    many = forms(MANY, ", 0" * 20)
    assert len(many) == len({form.key for form in many}) == 32
    assert all(form._replace(key=form.key[:15]) == many[0]._replace(key=many[0].key[:15]) for form in many)
