"""What each caller learns about the sessions of a state machine that an application has wrapped."""

import pytest

from pyraft import FSM
from pyraft._fsm.sessions import contains_sessions, is_sessions, lacks_sessions, mark_served
from pyraft.store import Sessions, Store


class Wrapper(FSM):
    def __init__(self, inner=None):
        self.inner = inner

    def apply(self, log):
        return self.inner.apply(log)

    def snapshot(self):
        return self.inner.snapshot()

    def restore(self, source):
        self.inner.restore(source)


class Forwarder(Wrapper):
    def __getattr__(self, name):
        return getattr(self.inner, name)


def wrapped(depth):
    return Wrapper(wrapped(depth - 1)) if depth else Sessions(Store())


@pytest.mark.parametrize(
    ("make", "is_unchecked", "is_reported", "may_be_refused"),
    [
        pytest.param(lambda: wrapped(0), True, True, False, id="sessions"),
        pytest.param(lambda: wrapped(1), False, True, False, id="one wrapper"),
        pytest.param(lambda: wrapped(4), False, True, False, id="four wrappers"),
        pytest.param(lambda: wrapped(5), False, False, False, id="five wrappers"),
        pytest.param(lambda: Forwarder(wrapped(0)), False, True, False, id="forwarded attributes"),
        pytest.param(lambda: Wrapper([wrapped(0)]), False, False, False, id="hidden in a list"),
        pytest.param(lambda: Wrapper(Store()), False, False, True, id="wrapped store"),
        pytest.param(Store, False, False, True, id="store"),
    ],
)
def test_each_caller_gets_its_released_answer(make, is_unchecked, is_reported, may_be_refused):
    fsm = make()
    mark_served(fsm)

    assert is_sessions(fsm) == is_unchecked
    assert contains_sessions(fsm) == is_reported
    assert lacks_sessions(fsm) == may_be_refused


def test_unrelated_sessions_excuse_a_possible_wrapper_until_a_server_has_them():
    unrelated = Sessions(Store())
    assert not lacks_sessions(Wrapper())
    assert lacks_sessions(Store())

    mark_served(unrelated)
    assert lacks_sessions(Wrapper())
