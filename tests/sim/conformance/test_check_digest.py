"""Tests that check_fsm() detects a digest that would cause false alarms or hide a divergence."""

import time
from functools import partial

import pytest

from pyraft.testing import check_fsm
from tests.support.sums import COMMANDS, Sums


def encode(sums):
    return repr(sorted(sums.items())).encode()


class Deferred(Sums):
    def digest(self):
        return partial(encode, dict(self.sums))


class InsertionOrder(Sums):
    def digest(self):
        return repr(self.sums).encode()


class Clock(Sums):
    def digest(self):
        return encode(self.sums) + b"%d" % (time.time() // 1e7)


class NoCopy(Sums):
    def digest(self):
        return partial(encode, self.sums)


class Counts(Sums):
    def digest(self):
        self.count += 1
        return encode(self.sums)


class Constant(Sums):
    def digest(self):
        return b"constant"


class HashSeed(Sums):
    def digest(self):
        return b"%d" % hash(encode(self.sums))


class Text(Sums):
    def digest(self):
        return "a summary for people"


@pytest.mark.nightly
def test_correct_digest_passes():
    check_fsm(Deferred, COMMANDS)


@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (InsertionOrder, "restored from a snapshot after .* the digest is"),
        (Clock, "in a second instance after 0 commands, the digest is"),
        (NoCopy, "when captured after 0 commands and computed after"),
        (Counts, r"digest\(\) changed the state"),
        (Constant, "the digest never changed"),
        (HashSeed, "PYTHONHASHSEED=.* the digest is"),
    ],
)
def test_wrong_digest_is_reported(factory, message):
    with pytest.raises(AssertionError, match=message):
        # An anonymous factory saves two subprocesses.
        check_fsm(factory if factory is HashSeed else lambda: factory(), COMMANDS[::-1])


def test_method_that_returns_something_else_only_causes_a_warning():
    with pytest.warns(UserWarning, match=r"Text.digest\(\) does not return bytes"):
        check_fsm(lambda: Text(), COMMANDS)
