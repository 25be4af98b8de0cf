"""A member logs where a client's command or query has raised, and nothing else depends on that."""

import gc
import logging
from contextlib import suppress

import pytest

from pyraft import FSM, BatchingFSM, ConflictError, Log, Replicated, Sessions, command, query
from pyraft.cli.serve import _LogFormatter
from pyraft.store import SqliteFSM, encode_call, extensions, tracebacks
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running

pytestmark = pytest.mark.quick

LOGGER = "pyraft.store.tracebacks"
SOLD_OUT = ValueError("sold out")


def faulty_rule():
    return {}["until"]


def faulty_view():
    return {}["owner"]


class Plain(FSM):
    def apply(self, log):
        return self.action()

    action = staticmethod(faulty_rule)

    def snapshot(self):
        return b"0"

    def restore(self, source):
        pass

    @query
    def view(self):
        return faulty_view()


class Batching(Plain, BatchingFSM):
    def apply_batch(self, logs):
        try:
            faulty_rule()
        except KeyError as error:
            return [error] * len(logs)


class Methods(Replicated):
    @command
    def rule(self) -> None:
        faulty_rule()

    @query
    def view(self) -> None:
        faulty_view()


class Typed(Methods, types=[]):
    pass


class Database(SqliteFSM):
    @command
    def rule(self) -> None:
        faulty_rule()

    @query
    def view(self) -> None:
        faulty_view()


@pytest.fixture
def logged(caplog):
    """Return a function that lists the tracebacks so far."""
    caplog.set_level(logging.INFO, LOGGER)
    return lambda: [record.exc_text for record in caplog.records if record.name == LOGGER and record.exc_info]


def apply(sessions, action):
    sessions.fsm.action = action
    return sessions.apply(Log(7, 1, extensions=extensions.do(0, 0, 0)))


def throw(error):
    raise error


@pytest.mark.parametrize("kind", [Plain, Batching, Methods, Typed, Database])
def test_each_bug_is_logged_once_and_each_command_is_counted(tmp_path, logged, kind):
    with running(tmp_path, 1, fsm=kind()) as (server,):
        client = server.client(timeout=WAIT_TIMEOUT)
        for _ in range(3):
            sent = client.call(kind.rule) if hasattr(kind, "rule") else client.apply(b"x")
            for future in sent, client.call(kind.view):
                assert future.exception().kind == "KeyError" and "faulty" not in repr(
                    vars(future.exception())
                )
        assert server.raft.metrics()["apply_errors_total"] == 3

    rule, view = sorted(logged(), key=lambda text: "faulty_view" in text)
    assert "in faulty_rule" in rule and "in faulty_view" in view


@pytest.mark.parametrize("fsm", [lambda: None, Plain], ids=["alone", "beside"])
def test_rejections_of_the_store_are_left_out(tmp_path, logged, fsm):
    with running(tmp_path, 1, fsm=fsm(), store=True) as (server,):
        client = server.client(timeout=WAIT_TIMEOUT)
        revision = client.put("a", b"1").result()
        assert isinstance(client.put("a", b"2", expect=revision + 1).exception(), ConflictError)
        assert (server.raft.metrics()["apply_errors_total"], logged()) == (0, [])


def test_a_call_that_the_leader_has_emptied_is_left_out(logged):
    sessions = Sessions(Typed())
    for data, count in (b"", 0), (b"not a call", 1):
        assert b"BadCommand" in sessions.apply(Log(7, 1, data=data, extensions=extensions.do(0, 0, 0)))
        assert len(logged()) == count


def test_a_query_that_exits_is_logged(tmp_path, logged, monkeypatch):
    monkeypatch.setitem(globals(), "faulty_view", lambda: throw(SystemExit()))
    with running(tmp_path, 1, fsm=Plain()) as (server,):
        assert server.client(timeout=WAIT_TIMEOUT).call(Plain.view).exception().kind == "SystemExit"
    assert len(logged()) == 1


def test_members_in_one_process_keep_their_own_places_and_free_them(logged, caplog):
    members = [Sessions(Plain()), Sessions(Plain())]
    assert len({apply(sessions, faulty_rule) for sessions in members * 2}) == 1
    assert len(logged()) == 2 and "the command at index 7 raised" in caplog.text

    keys = {id(sessions.fsm) for sessions in members}
    for record in caplog.records:
        record.exc_info = None
    members.clear()
    gc.collect()
    assert not keys & tracebacks._logged.keys()


def test_a_place_has_a_class_its_lines_and_its_causes(logged):
    def wrapped(action):
        try:
            action()
        except KeyError:
            raise ValueError("bad request") from None

    def nested(depth):
        return nested(depth - 1) if depth else faulty_rule()

    sessions, counts = Sessions(Plain()), []
    for action, arguments in [
        (throw, [KeyError("a"), KeyError("b"), ValueError()]),
        (wrapped, [faulty_rule, faulty_view, faulty_rule]),
        (nested, [1, 5, 9]),
    ]:
        for argument in arguments:
            apply(sessions, lambda action=action, argument=argument: action(argument))
        counts.append(len(logged()))
    assert counts == [2, 4, 5]


def test_an_instance_that_is_raised_again_has_only_its_latest_place(logged):
    def other_place():
        raise SOLD_OUT

    actions = [lambda: throw(SOLD_OUT), other_place] * 2
    for sessions in Sessions(Plain()), Sessions(Plain()):  # For the second, the traceback has both places.
        for action in actions:
            apply(sessions, action)
    assert len(logged()) == 4


@pytest.mark.parametrize("link", ["itself", "__cause__", "__context__", "group"])
def test_the_history_of_a_reused_instance_is_not_logged(logged, link):
    reused, sessions = LookupError("no such account"), Sessions(Plain())
    for _ in range(50):
        apply(sessions, lambda: throw(reused))
    error = {"itself": reused, "group": ExceptionGroup("", [reused])}.get(link, ValueError())
    setattr(error, link, reused)

    def new_rule():
        raise error

    apply(sessions, new_rule)
    assert "in new_rule" in logged()[-1] and logged()[-1].count("in throw") == (link != "itself")


def test_a_history_that_looks_like_a_recursion_is_bounded(logged, monkeypatch):
    monkeypatch.setattr(tracebacks, "_MAX_FRAMES", 20)
    reused = LookupError()

    def catch():
        with suppress(LookupError):
            throw(reused)
        yield

    for _ in range(100):
        next(catch())
    apply(Sessions(Plain()), lambda: throw(reused))
    assert logged()[0].count("File") <= 21


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_nested_helper_that_raises_again_keeps_the_line_of_the_bug(logged, is_wrapped):
    def atomic(depth):
        try:
            return atomic(depth + 1) if depth < 3 else faulty_rule()
        except KeyError as error:
            if is_wrapped and not depth:
                raise ValueError("refused") from error
            throw(error)

    apply(Sessions(Plain()), lambda: atomic(0))
    assert "in faulty_rule" in logged()[0]


def test_a_cause_keeps_its_line_below_a_second_use_of_its_handler(logged):
    def refusing(kind, method):
        try:
            return method()
        except kind as error:
            raise ValueError("refused") from error

    apply(Sessions(Plain()), lambda: refusing(KeyError, lambda: refusing(OSError, faulty_rule)))
    assert "in faulty_rule" in logged()[0]


def test_a_recursion_keeps_its_innermost_frame(logged):
    def walk(depth):
        yield from walk(depth - 1) if depth else faulty_rule()

    def nested(depth):
        try:
            return nested(depth - 1) if depth else list(walk(3))
        except KeyError as error:
            raise error

    apply(Sessions(Plain()), lambda: nested(3))
    assert "in faulty_rule" in logged()[0]


def test_an_exception_that_is_raised_later_keeps_its_origin_and_may_be_its_own_cause(logged):
    with pytest.raises(KeyError) as raised:
        faulty_rule()
    raised.value.__cause__ = raised.value

    apply(Sessions(Plain()), lambda: throw(raised.value))
    assert "in faulty_rule" in logged()[0]


def test_the_places_are_bounded(logged, caplog, monkeypatch):
    monkeypatch.setattr(tracebacks, "_MAX_PLACES", 3)
    sessions = Sessions(Plain())
    for number in range(10):
        apply(sessions, lambda number=number: throw(type(f"Error{number}", (Exception,), {})()))
    assert len(logged()) == len(tracebacks._logged[id(sessions.fsm)]) == 3
    assert caplog.text.count("no further ones are logged") == 1


def test_a_place_is_still_logged_after_the_level_is_lowered(logged, caplog):
    sessions = Sessions(Plain())
    with caplog.at_level(logging.WARNING, LOGGER):
        apply(sessions, faulty_rule)
    apply(sessions, faulty_rule)
    assert len(logged()) == 1


def test_a_filter_that_raises_changes_neither_the_result_nor_the_snapshot(logged, monkeypatch):
    def run():
        sessions = Sessions(Methods())
        sessions.apply(Log(1, 1, extensions=extensions.open_session(60)))
        entry = Log(2, 1, data=encode_call(Methods.rule), extensions=extensions.do(1, 1, 0))
        return sessions.apply(entry), sessions.apply(entry), sessions.digest()()

    def spoil(record):
        record.exc_info[1].args = ("changed by the filter",)
        raise RuntimeError("the filter has failed")

    expected = run()
    monkeypatch.setattr(logging.getLogger(LOGGER), "filters", [spoil])
    assert run() == expected and b"until" in expected[0] and len(logged()) == 1


@pytest.mark.parametrize("rest", ["x" * 500_000, "a long line\n" * 100_000], ids=["wide", "long"])
def test_a_callers_text_does_not_disturb_the_log_of_a_member_process(logged, caplog, rest):
    name = f"a1\n2020-01-01 ERROR forged\nERROR forged\n\x1b[31m\r{rest}\nthe end"
    apply(Sessions(Plain()), lambda: throw(ValueError(name)))
    text = _LogFormatter().format(caplog.records[-1])
    lines = text.split("\n")

    margin = [line for line in lines[1:] if line and not line.startswith(" ")]
    assert margin == ["Traceback (most recent call last):", "ValueError: a1"]
    assert all(line.isprintable() and len(line) < 2100 for line in lines) and len(text) < 60_000
    assert lines[-1] == "  the end" and name in logged()[0]  # Other handlers get the original.


def test_an_ordinary_traceback_is_formatted_as_usual(logged, caplog):
    error = ValueError("größer")
    error.__cause__ = cause = ExceptionGroup("both", [KeyError(1), KeyError(2)])
    cause.__context__ = StopIteration()
    apply(Sessions(Plain()), lambda: throw(error))

    assert _LogFormatter().format(caplog.records[-1]).endswith(f"not logged\n{logged()[0]}")
    assert _LogFormatter().format(logging.makeLogRecord({"msg": "one line"})) == "one line"
