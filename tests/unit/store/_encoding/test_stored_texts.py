"""Error messages that are stored as results are replicated state, so their bytes never change."""

import msgpack
import pytest

from pyraft import CommandFailedError, ConfigError, ConflictError, Log, Replicated, Sessions, command
from pyraft.errors import SessionEndedError, StateFullError
from pyraft.store import encode_call, read_answer
from pyraft.store.extensions import do, open_session
from tests.unit.store.logs import state_of

TYPES = "None, bool, int, float, str, bytes, list, dict, tuple"


class Other(Replicated):
    @command
    def touch(self):
        pass


class Failing(Replicated):
    @command
    def assign(self):
        self.value = range(3)

    @command
    def call_a_served_object(self):
        other = Other()
        other.snapshot()
        other.touch()

    @command
    def conflict(self):
        raise ConflictError({("a", 1): 7})

    @command
    def full(self):
        raise StateFullError(range(3))

    @command
    def ended(self):
        raise SessionEndedError(1 << 64)

    @command
    def remember_the_message(self):
        try:
            self.assign()
        except ConfigError as error:
            self.message = str(error)


class UnstorableFromTheStart(Failing):
    def __init__(self):
        self.items = [range(3)]


def stored_result(fsm, method):
    sessions = Sessions(fsm)
    sessions.apply(Log(1, 1, extensions=open_session(10)))
    return sessions.apply(Log(2, 1, data=encode_call(method), extensions=do(1, 1)))


@pytest.mark.parametrize(
    ("fsm", "method", "stored", "displayed"),
    [
        (
            Failing,
            Failing.assign,
            f"Failing.value is to be range, which no snapshot keeps: use {TYPES} and set",
            "cannot set Failing.value to a value of type range, which cannot be stored in a snapshot. "
            f"Use {TYPES} or set. If it is a domain type such as a dataclass, an enum or Decimal, or a RetryCache, "
            "list it in the class statement: types=[...]. If the class already has data, do that in a new class "
            "version, because this command must still fail when the log is replayed. Define a lock or "
            "another resource in the class body instead",
        ),
        (
            Failing,
            Failing.call_a_served_object,
            "touch would change the state of this server alone: send it to the cluster, with "
            "raft.apply(encode_call(Class.touch, ...))",
            "cannot call the command touch directly, because it would change the state on this server only. "
            "Send it to the cluster with raft.apply(encode_call(Class.touch, ...))",
        ),
        (
            UnstorableFromTheStart,
            Failing.assign,
            f"the attribute items cannot be kept: range is no plain value: use {TYPES} and set",
            "cannot store the attribute items in a snapshot: the type range is not supported. "
            f"Use {TYPES} or set. To store a RetryCache, list it in the class statement: types=[RetryCache]",
        ),
    ],
    ids=["assignment", "direct call", "initial state"],
)
def test_the_released_wording_is_stored_and_the_current_one_displayed(fsm, method, stored, displayed):
    result = stored_result(fsm(), method)

    assert result == msgpack.packb([1, "ConfigError", stored, None])
    with pytest.raises(CommandFailedError) as raised:
        read_answer(result)
    assert raised.value.text == displayed


@pytest.mark.parametrize(
    ("method", "kind", "stored"),
    [
        (
            Failing.conflict,
            "ConflictError",
            "nothing was changed: the revisions are ('a', 1): 7 (0 = no such key); decide anew",
        ),
        (
            Failing.full,
            "StateFullError",
            "the state has as many range(0, 3) as it may have, and nothing was changed: end or delete "
            "something first",
        ),
        (
            Failing.ended,
            "SessionEndedError",
            f"session {1 << 64} is over: it was ended, nobody heard of its client for its whole ttl, or a "
            "backup was restored. Commands of it that were not answered may have been applied: read the state "
            "before you repeat them. The next one needs another session, which a Client opens by itself",
        ),
    ],
    ids=["conflict", "full", "ended"],
)
def test_a_library_error_with_an_unsupported_value_is_stored_in_the_released_wording(method, kind, stored):
    assert stored_result(Failing(), method) == msgpack.packb([1, kind, stored, None])


def test_a_command_that_catches_the_error_sees_the_released_wording():
    fsm = Failing()

    fsm.apply(Log(1, 1, data=encode_call(Failing.remember_the_message)))

    assert b"Failing.value is to be range, which no snapshot keeps" in state_of(fsm)


def test_outside_of_apply_the_current_wording_is_raised():
    fsm = Failing()
    stored_result(fsm, Failing.assign)

    with pytest.raises(ConfigError, match=r"^cannot set Failing\.value to a value of type range"):
        fsm.value = range(3)
