"""What ``check_fsm`` and ``check_release`` say about single commands, and the times that they give them."""

import warnings
from datetime import UTC, datetime

import pytest

from pyraft import Log, dispatch
from pyraft.testing import check_fsm, check_release
from tests.support.banks import Bank
from tests.support.recordings import Tally, record
from tests.support.services import Shelf, Status

pytestmark = pytest.mark.quick

ROLES = ["reader"]


def broken(base, error):
    class Broken(base):
        @dispatch.since(1)
        def fail(self, log, works):
            if not works:
                raise error

        @dispatch.since(1)
        def ping(self, log): ...

    return Broken, [dispatch.encode("a", Broken.ping), dispatch.encode("b", Broken.fail, False)]


@pytest.mark.parametrize("error", [AttributeError("typo"), UnboundLocalError("x"), TypeError("bad operand")])
def test_a_command_of_a_service_that_never_works_fails_both_checks(tmp_path, error):
    cls, calls = broken(Shelf, error)
    for check in check_fsm, lambda *arguments: check_release(*arguments, tmp_path):
        with pytest.raises(
            AssertionError, match=f"the command fail never returns, and raises {type(error).__name__}"
        ):
            check(cls, calls)
    check_fsm(cls, [*calls, dispatch.encode("c", cls.fail, True)])


def test_another_class_gets_a_warning_and_a_refusal_gets_none():
    class Plain(Tally):
        def apply(self, log):
            return super().apply(log) if log.data == b"ann" else self.typo

    with pytest.warns(UserWarning, match=r"the command fail never returns, and raises NameError"):
        check_fsm(*broken(Bank, NameError("x")))
    with pytest.warns(UserWarning, match=r"the command b'bob' never returns, and raises AttributeError"):
        check_fsm(Plain, [b"ann", b"bob"])
    with warnings.catch_warnings(record=True, action="always") as caught:
        check_fsm(*broken(Bank, TypeError("pass a number")))
        check_fsm(*broken(Shelf, ValueError("sold out")))
    assert not caught


@pytest.mark.parametrize("works", [False, True])
def test_a_new_recording_names_a_command_that_is_always_refused(tmp_path, works):
    cls, calls = broken(Shelf, ValueError("no such customer"))

    _, message = record(cls, [*calls, dispatch.encode("c", cls.fail, works)], tmp_path)

    assert ("Every call of" in message, "Every call of fail has raised" in message) == (not works, not works)


def test_a_parameter_that_arrives_as_another_type_is_named():
    class Orders(Bank):
        @dispatch.since(1)
        def mark(self, log, status: Status, note: str): ...

    with pytest.warns(UserWarning, match=r"status of Orders\.mark does not arrive as Status") as caught:
        check_fsm(Orders, [dispatch.encode("k", Orders.mark, Status.NEW, "")])
    assert len(caught) == 1


class Clocked(Shelf):
    """It is importable, so that it also runs in a process with a shifted ``datetime``."""

    @dispatch.since(1)
    def stamp(self, log, earlier: datetime) -> list[datetime]:
        if log.appended_at not in (5, 1_000_000_012, 2):
            return self.typo
        self.values[log.index] = [earlier, datetime.fromtimestamp(log.appended_at // 10**9, UTC)]
        return self.values[log.index]


@pytest.mark.slow
def test_each_command_has_its_own_time_or_follows_the_previous_one():
    data, seen = dispatch.encode(None, Clocked.stamp, datetime(2030, 1, 1)), []

    class Watching(Clocked):
        def stamp(self, log, earlier):
            seen.append(log.appended_at)

    calls = [Log(data=data, appended_at=5), data, Log(data=data, appended_at=2)]
    with warnings.catch_warnings(record=True, action="always") as caught:
        check_fsm(Clocked, calls)
    check_fsm(Watching, calls)

    assert (seen[:3], caught) == ([5, 1_000_000_012, 2], [])


def test_a_constant_that_commands_store_is_no_difference():
    class Users(Bank):
        @dispatch.since(1)
        def add(self, log, name):
            self.balances[name] = {"roles": ROLES}

    check_fsm(Users, [dispatch.encode(name, Users.add, name) for name in "abcd"])
