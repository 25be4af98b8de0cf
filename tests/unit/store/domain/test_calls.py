"""The class version of a call is read from its first bytes, which are cached."""

import pytest

from pyraft.store._encoding.codec import pack
from pyraft.store.domain.calls import TYPED, Call, pack_typed, typed_version


@pytest.mark.parametrize("name", ["put", "put" + TYPED, "long" * 100], ids=["short", "suffix", "long"])
def test_calls_that_begin_alike_keep_their_own_versions(name):
    versions = [1, 2, 127, 128, 129, 70_000, 70_001, 0, 1]
    assert [typed_version(pack_typed(Call(name, [], version))) for version in versions] == versions


def test_suffix_in_an_argument_does_not_make_a_call_typed():
    assert typed_version(pack([1, "put", [TYPED, [1]]])) == 0
