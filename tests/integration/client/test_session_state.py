"""What a client believes of its session, its loans and its commands, whatever a server says and when."""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import threading
import time
from collections import deque
from math import inf

import pytest

from pyraft import (
    Client,
    CommandTooLargeError,
    LockLostError,
    LockTimeoutError,
    NotAppliedError,
    ReadTimeoutError,
    Replicated,
    SessionEndedError,
    query,
)
from pyraft.client.context import ClientRuntime
from pyraft.client.http import retry
from pyraft.client.http.transport import Reply, Wire
from pyraft.client.recipes.grants import Lent
from pyraft.errors import NotDeliveredError, TransportError
from pyraft.store import commands
from pyraft.store.codec import pack
from tests.integration.client.test_failures import Mock, commands_sent, opened
from tests.support.clusters import PATIENCE, eventually
from tests.support.threads import in_thread

TTL = 10.0


def lends(ticket, token):
    return 200, pack([1, ticket, [pack([0, [ticket, token, b"", 1]])]])


def test_a_session_is_ours_for_less_than_its_ttl_from_when_the_question_was_sent():
    heard_at = []

    def answer(method, path, body):
        if body:
            heard_at.append(time.monotonic())
            time.sleep(0.3)
            return lends(9, 9)
        return opened(method, path, body)

    with Mock(answer).running() as place, Client(place, ttl=TTL, follow=False) as client:
        hold = client.lock("x").acquire().result(PATIENCE)
        now = time.monotonic()
        assert now + hold.left <= heard_at[0] + 0.95 * TTL


def test_news_of_an_earlier_ticket_give_nobody_anything():
    """A member that is behind still tells of what was given back."""
    told = []

    def answer(method, path, body):
        if path.endswith("/news"):
            told.append(9 if len(told) > 2 else 5)
            loan = {"ticket": told[-1], "token": told[-1] + 1, "item": "", "attempt": 1}
            return 200, b"data: " + json.dumps({"loans": [loan]}).encode() + b"\n"
        return lends(9, 0) if body else opened(method, path, body)

    with Mock(answer).running() as place, Client(place, ttl=TTL, follow=False) as client:
        assert client.lock("x").acquire().result(PATIENCE).token == 10
    assert told[:4] == [5, 5, 5, 9]


def test_what_was_lent_to_a_session_is_lost_with_it_also_while_we_hear_of_it():
    """The news come on a thread of their own, and a process may stand still between any two lines."""
    mock = Mock(lambda method, path, body: lends(9, 0) if body else opened(method, path, body))
    with mock.running() as place, Client(place, ttl=TTL, follow=False) as client:
        loans, conversation = client._loans, client._core.conversation
        waiting = client.lock("x").acquire()
        eventually(lambda: loans._line, "it stands in line")

        class Lock:
            """Once it is free, the session ends, and there is another one."""

            def __enter__(self):
                lock.__enter__()

            def __exit__(self, *error):
                lock.__exit__(*error)
                loans._lock = lock
                conversation._lose(SessionEndedError(17))
                conversation.alive_until = inf

        lock, loans._lock = loans._lock, Lock()
        loans.heard(Lent(9, 10, b"", 1))
        try:
            assert waiting.result(PATIENCE).is_lost
        except SessionEndedError:
            pass


def test_who_waits_in_line_gets_his_turn_though_the_server_that_gives_him_news_is_frozen():
    def answer(method, path, body):
        if path.endswith("/news"):
            return None
        if path == "/v1/read":
            asked.append(body[3][0])
            loans = [["x", 9, 10, b"", 1]] if len(asked) > 1 else []
            return 200, pack([1, 10, [pack([0, loans])]])
        return lends(9, 0) if body and body[3][0] == take else opened(method, path, body) or signs_of_life

    asked, take, signs_of_life = [], commands.take("x", 1), (200, pack([1, 9, []]))
    with Mock(answer).running() as place, Client(place, ttl=1.0, follow=False) as client:
        assert client.lock("x").acquire().result(PATIENCE).token == 10
        assert asked[0][:2] == ["loans", 17]
        assert asked[0][3] == [9]


def test_a_lock_that_came_too_late_to_be_sure_of_is_waited_for_no_longer_than_wanted():
    """As on a machine that was asleep meanwhile, and wakes up where it reaches nobody."""

    def answer(method, path, body):
        if body:
            awake = runtime.through_sleep
            runtime.through_sleep = lambda: awake() + 2 * TTL
            return lends(9, 9)
        return opened(method, path, body)

    with Mock(answer).running() as place, Client(place, ttl=TTL, timeout=1.0, follow=False) as client:
        runtime = client._core.runtime
        with pytest.raises(LockTimeoutError):
            client.lock("x").acquire(timeout=0.1).result(PATIENCE)


def test_a_lock_that_comes_while_its_caller_gives_up_is_given_back():
    """As a coroutine that is cancelled between two lines of the thread that brings it."""
    mock = Mock(lambda method, path, body: lends(9, 9) if body else opened(method, path, body))
    with mock.running() as place, Client(place, ttl=10 * PATIENCE, follow=False) as client:
        loans, is_coming, has_given_up = client._loans, threading.Event(), threading.Event()
        set_alarm = loans._set_alarm

        def wait_and_set_alarm():
            is_coming.set()
            has_given_up.wait(PATIENCE)
            set_alarm()

        loans._set_alarm = wait_and_set_alarm

        async def take():
            await client.lock("x").acquire()

        async def main():
            task = asyncio.create_task(take())
            await asyncio.to_thread(is_coming.wait, PATIENCE)
            task.cancel()
            await asyncio.wait([task])
            has_given_up.set()
            return task.cancelled()

        gc.disable()
        try:
            assert asyncio.run(main())
            eventually(lambda: len(commands_sent(mock)) > 1, "it is given back")
        finally:
            gc.enable()
        assert commands_sent(mock)[-1][3] == [commands.back("x", 9)]


@pytest.mark.parametrize("comes", [False, True])
def test_who_waits_again_after_he_gave_up_is_told_so(comes):
    """He left the line, or what came just then was given back: nothing would ever come, or it would not be his."""
    may_come = threading.Event()

    def answer(method, path, body):
        if body:
            may_come.wait(PATIENCE)
            return lends(9, 9)
        return opened(method, path, body)

    async def wait_for(taking):
        return await taking

    async def main():
        taking = client.queue("x").take()
        waiting = asyncio.ensure_future(wait_for(taking))
        await asyncio.sleep(0)
        if comes:
            may_come.set()
            eventually(taking.done, "it comes")  # the loop stands still: nobody takes it
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()
        with pytest.raises(NotAppliedError, match="canceled earlier"):
            await asyncio.wait_for(wait_for(taking), PATIENCE)
        may_come.set()

    with Mock(answer).running() as place, Client(place, ttl=TTL, follow=False) as client:
        asyncio.run(main())


def test_who_waits_for_the_loss_of_a_lock_hears_of_it_soon_after_his_machine_woke_up():
    """Alarms stand still while it sleeps, and no server can be reached yet."""
    wire = Deaf()
    with Client.over(lambda: wire, ClientRuntime(), ttl=10 * PATIENCE) as client:
        hold = client.lock("x").acquire().result(PATIENCE)
        awake = client._core.runtime.through_sleep
        client._core.runtime.through_sleep = lambda: awake() + 20 * PATIENCE
        hold.lost.result(PATIENCE)


def test_a_mapping_is_there_in_time_though_the_first_server_stands_still(monkeypatch):
    """Its system takes connections for it."""
    monkeypatch.setattr("pyraft.client.http.transport._BEGIN_SECONDS", 0.2)
    told = b'data: {"index": 7, "whole": true, "puts": [], "deletes": [], "more": false}\n\n'
    frozen, well = Mock(lambda *_: None), Mock(lambda *_: (200, told))
    with frozen.running() as first, well.running() as second, Client([first, second], follow=False) as client:
        client._core.servers._start = 0
        assert len(client.mapping("settings/")) == 0


def test_a_mapping_that_no_server_goes_on_with_says_why():
    def answer(method, path, body):
        told.append(path)
        if len(told) > 1:
            return 401, b'{"error": "nobody knows that token"}'
        return 200, b'data: {"index": 7, "whole": true, "puts": [], "deletes": [], "more": false}\n\n'

    told = []
    with Mock(answer).running() as place, Client(place, follow=False) as client:
        table = client.mapping("settings/")
        assert len(table) == 0
        eventually(lambda: table._copy._is_ended, "it was refused for good")
        with pytest.raises(NotAppliedError, match="nobody knows that token"):
            len(table)


def test_a_watch_goes_on_after_an_event_that_makes_no_sense():
    told = []

    def answer(method, path, body):
        if path != "/v1/watch":
            return opened(method, path, body)
        told.append("red" if told else 5)
        key = {"key": "colour", "revision": 7, "value": told[-1]}
        data = {"index": 7, "whole": True, "puts": [key], "deletes": [], "more": False}
        return 200, f"data: {json.dumps(data)}\n\n".encode()

    with Mock(answer).running() as place, Client(place, follow=False) as client, client.watch() as watch:
        assert watch._feed.next().result(PATIENCE).puts["colour"].value == b"red"


def test_what_begins_just_when_the_client_is_closed_ends_with_it(monkeypatch):
    for call in (lambda client: client.watch()._feed.next(), lambda client: client.get("x")):
        client = Client.over(Down, ClientRuntime(), timeout=PATIENCE * 2)
        core, check = client._core, client._core.check

        def check_and_close(core=core, check=check):
            check()
            core.close()

        monkeypatch.setattr(core, "check", check_and_close)
        try:
            assert call(client).result(PATIENCE) is None
        except NotAppliedError as error:
            assert "closed" in str(error)
        core.join(0)


def test_a_first_command_that_comes_when_all_is_over_is_refused():
    """Its thread had looked whether the client was closed, and stood still then."""
    client = Client.over(Down, ClientRuntime(), timeout=0.5)
    core, outbox = client._core, client._core.conversation._outbox
    put = outbox.put

    def end_and_put(command):
        core.finish()
        put(command)

    outbox.put = end_and_put
    error = client.put("x", b"1").exception(PATIENCE)
    assert isinstance(error, NotAppliedError) and "closed" in str(error)


def test_a_callback_is_called_also_if_its_future_is_done_after_the_end():
    """As when a server stops, and waits no longer for the clients in its process."""
    client, called = Client.over(Down, ClientRuntime(), timeout=PATIENCE), []
    future = client._core.promise("something")
    future.add_done_callback(called.append)
    client.leave(0)
    assert not called
    future.finish(None)
    eventually(lambda: called == [future], "it is called")


def test_a_client_is_closed_while_other_threads_go_on_using_it():
    client, switch = Client.over(Down, ClientRuntime()), sys.getswitchinterval()
    core, is_over, kept = client._core, threading.Event(), deque(maxlen=50)

    def begin():
        while not is_over.is_set():
            kept.append(core.promise("something"))
            kept[-1].finish(None)
            core.will_go_on(kept[-1])

    joined = in_thread(begin)
    sys.setswitchinterval(1e-6)
    try:
        for _ in range(100):
            core.finish_chains()
    finally:
        is_over.set()
        sys.setswitchinterval(switch)
        assert joined() is None
        client.close()


def test_the_end_of_a_client_waits_for_no_call_that_it_refused(monkeypatch):
    monkeypatch.setattr("pyraft.client.reads._MOST_WAITING", 3)
    client = Client.over(Down, ClientRuntime(), timeout=10 * PATIENCE)
    reads = [client.get("x") for _ in range(3)]
    gc.disable()
    try:
        for call in (client.list, lambda: client.update("x", lambda old: old)):
            with pytest.raises(NotAppliedError, match="already has 3 pending reads"):
                call()
        assert in_thread(client._core.finish_chains)() is None
    finally:
        gc.enable()
    assert not any(read.done() for read in reads)
    client.leave(0)


def test_reads_end_with_a_client_that_waits_for_them_no_longer():
    """As when a server stops.  They would be asked again and again, for as long as the process lives."""
    client = Client.over(Down, ClientRuntime(), timeout=10 * PATIENCE)
    reads = [client.get("x") for _ in range(3)]
    tasks = [reader._task for reader in client._core._readers.values()]

    client.leave(0)

    for read in reads:
        assert isinstance(read.exception(PATIENCE), ReadTimeoutError)
    assert tasks and all(task.join(PATIENCE) for task in tasks)


def test_the_end_of_a_client_waits_only_once_for_functions_that_do_not_return():
    is_over = threading.Event()
    client = Client.over(NoKeys, ClientRuntime(), timeout=0.5)
    updates = [client.update("x", lambda old: is_over.wait() and old) for _ in range(100)]
    try:
        assert in_thread(client.close)() is None
        assert not updates[-1].done()
    finally:
        is_over.set()


def test_a_client_goes_on_where_there_is_no_thread_to_be_had_for_its_questions(caplog):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    mock = Mock(lambda method, path, body: lends(9, 0) if body else opened(method, path, body))
    with mock.running() as place, Client(place, ttl=TTL, follow=False) as client:
        client.lock("x").acquire()
        eventually(lambda: client._loans._line, "it stands in line")
        client._core.read = refuse
        client.put("x", b"1").result(PATIENCE)
        client.put("x", b"2").result(PATIENCE)
    assert "can't start new thread" in caplog.text


def test_who_waits_in_line_gives_up_in_time_where_there_is_no_thread_to_be_had_for_news(monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr("pyraft.client.recipes.grants.News.start", refuse)
    in_line = 200, pack([1, 9, [pack([0, [9, 0, b"", 0]])]])
    mock = Mock(lambda method, path, body: in_line if body else opened(method, path, body))
    with mock.running() as place, Client(place, follow=False) as client, pytest.raises(LockTimeoutError):
        client.lock("x").acquire(timeout=0.1).result(PATIENCE)


def test_a_client_goes_on_where_there_is_no_thread_to_be_had_for_callbacks(caplog):
    def refuse():
        raise RuntimeError("can't start new thread")

    with Client.over(NoKeys, ClientRuntime(), timeout=0.5) as client:
        start, client._core.callbacks._start = client._core.callbacks._start, refuse
        called = []
        for call in (lambda: client.get("x"), lambda: client.put("x", b"")):
            futures = [call() for _ in range(2)]
            for future in futures:
                future.add_done_callback(called.append)
            for future in (*futures, call()):
                future.exception(PATIENCE)
        client._core.callbacks._start = start
        client._core.callbacks.put(dict)
        eventually(lambda: len(called) == 4, "they are called after all")
    assert "can't start new thread" in caplog.text


def test_nobody_believes_in_a_lock_while_another_thread_is_about_to_say_that_it_is_lost():
    """That one may stand still between two lines, for as long as it takes others to get the lock."""
    mock = Mock(lambda method, path, body: lends(9, 9) if body else opened(method, path, body))
    with mock.running() as place, Client(place, ttl=TTL, follow=False) as client:
        hold = client.lock("x").acquire().result(PATIENCE)
        hold.check()
        assert client._loans.forget(hold._ticket), "the other thread has begun"
        with pytest.raises(LockLostError):
            hold.check()
        assert hold.is_lost


def test_all_locks_are_lost_with_their_session_whatever_a_program_does_when_one_is(caplog):
    """Else the next session would vouch for those of this one."""

    def answer(method, path, body):
        if body is None:
            return opened(method, path, body)
        number = len(commands_sent(mock))
        return (410, b"{}") if number == 3 else lends(number, number)

    def fail():
        raise ZeroDivisionError

    mock = Mock(answer)
    with mock.running() as place, Client(place, ttl=TTL, follow=False) as client:
        holds = [client.lock(name).acquire().result(PATIENCE) for name in ("x", "y")]
        for hold in holds:
            hold.when_lost(fail)
        with pytest.raises(SessionEndedError):
            client.put("x", b"").result(PATIENCE)
        client.put("x", b"").result(PATIENCE)
        for hold in holds:
            with pytest.raises(LockLostError):
                hold.check()
            assert hold.lost.done()
    assert "ZeroDivisionError" in caplog.text


def test_what_no_server_takes_gets_no_number():
    mock = Mock(lambda method, path, body: lends(9, 9) if body else opened(method, path, body))
    with mock.running() as place, Client(place, follow=False) as client:
        with pytest.raises(CommandTooLargeError):
            client.put("x", bytes(2 << 20)).result(PATIENCE)
        client.put("x", b"1").result(PATIENCE)
    (sent,) = commands_sent(mock)
    assert sent[:2] == [1, 1]


class Down(Wire):
    """Nobody listens anywhere."""

    def __init__(self):
        self.patience = {}

    def ask(self, place, question, seconds):
        self.patience.setdefault(question.target.partition("?")[0], []).append(seconds)
        raise NotDeliveredError("connection refused")

    def follow(self, place, question, silence):
        raise NotDeliveredError("connection refused")

    def interrupt(self):
        pass

    def close(self):
        pass


class Deaf(Down):
    """Answers commands, and then nothing."""

    def ask(self, place, question, seconds):
        if question.method == "DELETE":
            super().ask(place, question, seconds)
        answer = (
            [1, 17, 1 << 20]
            if question.target.startswith("/v1/sessions?")
            else [1, 5, [pack([0, [5, 5, b"", 1]])]]
        )
        return Reply(200, {}, pack(answer))


def test_who_leaves_waits_no_longer_for_a_server_that_stands_still_than_it_is_worth():
    """Its session dies of silence, however long that may take."""
    wire = Deaf()
    with Client.over(lambda: wire, ClientRuntime(), ttl=600.0) as client:
        client.put("x", b"1").result(PATIENCE)
    assert max(wire.patience["/v1/sessions/17"]) < 2.0
    assert len(wire.patience["/v1/sessions/17"]) < 20  # with pauses in between


def test_servers_that_are_down_make_nobody_wait_longer_for_the_next_one():
    """That one may have stopped answering, and the session must not die of it."""
    wire = Down()
    with Client.over(lambda: wire, ClientRuntime(), timeout=0.5) as client:
        for future in (client.put("x", b"1"), client.get("x")):
            with pytest.raises((NotAppliedError, TimeoutError)):
                future.result(PATIENCE)
    for seconds in wire.patience.values():
        assert 4 < len(seconds) < 20  # with pauses in between
        assert {*seconds} == {seconds[0]}


class NoKeys(Down):
    """Reads are answered."""

    def ask(self, place, question, seconds):
        if question.target.startswith("/v1/read"):
            return Reply(200, {}, pack([1, 5, [pack([0, None])]]))
        return super().ask(place, question, seconds)


class Silent(Down):
    """Nobody answers at first."""

    def ask(self, place, question, seconds):
        path = question.target.partition("?")[0]
        asked = self.patience.setdefault(path, [])
        asked.append(seconds)
        if len(asked) < 8:
            raise TransportError("no answer came")
        if path == "/v1/sessions":
            return Reply(200, {}, pack([1, 17, 1 << 20]))
        return Reply(200, {}, pack([1, 5, [pack([0, None])]]))


def test_one_that_is_silent_leaves_time_for_the_others(monkeypatch):
    """However long the trouble was: in the session's life, and before the end of a read."""
    monkeypatch.setattr(retry, "_SLOW_SECONDS", 0.0)  # as if each had used up its time
    wire = Silent()
    with Client.over(lambda: wire, ClientRuntime(), timeout=9.0, ttl=TTL) as client:
        client.get("x").result()
        client.put("x", b"1").result()
    assert max(wire.patience["/v1/sessions"]) > TTL  # there is none yet that could end
    assert max(wire.patience["/v1/sessions/17"]) == TTL / 2 + 0.5
    assert 3.0 < max(wire.patience["/v1/read"]) <= 3.5


class Accounts(Replicated):
    @query
    def total(self) -> int:
        return 0


def test_a_query_has_time_to_be_answered():
    """A program's own code does that.  Who gives up too early has it done again and again, and never hears of it."""
    wire = Down()
    client = Client.over(lambda: wire, ClientRuntime(), timeout=60.0)
    client.call(Accounts.total)
    eventually(lambda: wire.patience, "it is asked")
    client.leave(0)
    assert 29.0 < wire.patience["/v1/read"][0] <= 30.0
