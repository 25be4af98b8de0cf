"""The further forms with which ``Client.call_once`` recognizes a retry that crosses a release."""

from uuid import UUID

import pytest

from pyraft import Replicated, command
from pyraft.store.calls import decode_call, encode_once_forms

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


def test_forms_are_bounded_and_differ_only_in_the_hash_of_the_request():
    assert len(forms("", "")) == 1
    many = forms(MANY, ", 0" * 20)
    assert len(many) == len({form.key for form in many}) == 32
    assert all(form._replace(key=form.key[:15]) == many[0]._replace(key=many[0].key[:15]) for form in many)
