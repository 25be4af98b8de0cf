"""A default that only means "not given" reaches the method as the same object."""

from uuid import uuid4

import pytest

from pyraft import CommandFailedError, ConfigError, Log, Replicated, command, query
from pyraft.store import TypeCodec, encode_call
from pyraft.store._encoding.codec import read_answer
from pyraft.store.domain.calls import decode_call, encode_once_forms
from pyraft.store.domain.execution import run_query
from pyraft.store.domain.fit import class_elements, lacking_elements
from pyraft.store.domain.manifest import missing_elements

KEEP = sentinel("KEEP")


def profile_class(default, **options):
    class Profile(Replicated, **options):
        def __init__(self):
            self.fields = {"phone": "555", "email": "kim@example.com"}

        @command
        def edit(self, phone=default, *, email=default):
            given = {"phone": phone, "email": email}
            self.fields |= {name: value for name, value in given.items() if value is not default}
            return [*self.fields.values()]

        @query
        def get(self, name, fallback=default):
            return self.fields[name] if fallback is default else self.fields.get(name, fallback)

    return Profile


@pytest.mark.parametrize("default", [KEEP, object(), ...], ids=["sentinel", "object", "ellipsis"])
def test_an_omitted_argument_differs_from_none_at_any_position(default):
    cls = profile_class(default)
    profile = cls()
    calls = [
        (encode_call(cls.edit), ["555", "kim@example.com"]),
        (encode_call(cls.edit, email=None), ["555", None]),
        (encode_call(cls.edit, default, email="a"), ["555", "a"]),
        (encode_call(cls.edit, None), [None, "a"]),
    ]

    for index, (data, expected) in enumerate(calls, 1):
        assert not [*missing_elements(decode_call(data), class_elements(cls.__pyraft_schema__))]
        assert profile.apply(Log(index, 1, data=data)) == expected
    assert read_answer(run_query(profile, encode_call(cls.get, "email"))) == "a"
    assert read_answer(run_query(profile, encode_call(cls.get, "fax", "none"))) == "none"
    with pytest.raises(CommandFailedError, match="KeyError"):
        read_answer(run_query(profile, encode_call(cls.get, "fax")))


def test_a_call_that_gives_every_argument_keeps_its_encoding():
    calls = [encode_call(profile_class(default).edit, "1", email="a") for default in (KEEP, None)]

    assert calls[0] == calls[1]


def test_a_placeholder_is_no_value_for_another_parameter():
    with pytest.raises(ConfigError, match="sentinel is not supported"):
        encode_call(profile_class(KEEP).get, KEEP)


def test_a_codec_of_the_application_still_encodes_its_sentinel():
    cls = profile_class(KEEP, types=[TypeCodec(sentinel, repr, lambda _: KEEP)])

    assert decode_call(encode_call(cls.edit)).arguments == [{"$sentinel": "KEEP"}] * 2


def test_a_release_may_add_a_parameter_with_a_placeholder():
    class Earlier(Replicated):
        @command
        def edit(self, phone):
            pass

    cls = profile_class(KEEP)
    elements = class_elements(cls.__pyraft_schema__) | class_elements(Earlier.__pyraft_schema__)
    common = elements - {*lacking_elements(Earlier.__pyraft_schema__, elements)}

    assert not [*missing_elements(decode_call(encode_call(cls.edit, "1")), common)]
    assert [*missing_elements(decode_call(encode_call(cls.edit, "1", email=None)), common)]


def test_a_retry_may_spell_out_the_placeholder():
    cls, key = profile_class(KEEP), uuid4()
    first = decode_call(next(encode_once_forms("ann", key, cls.edit, "1")))
    retries = encode_once_forms("ann", key, cls.edit, "1", email=KEEP)

    assert first.key in [decode_call(form).key for form in retries]


def test_a_required_argument_cannot_be_omitted():
    class Stricter(Replicated):
        @command
        def edit(self, phone, *, email=KEEP):
            pytest.fail("the command ran")

    with pytest.raises(CommandFailedError, match="missing the required argument 'phone'"):
        Stricter().apply(Log(1, 1, data=encode_call(profile_class(KEEP).edit)))
