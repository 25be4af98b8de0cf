"""Tests that locks, semaphores, elections and queues stay exclusive when clients or servers fail."""

import asyncio
import contextvars
import gc
import io
import threading
from concurrent.futures import wait
from contextlib import suppress

import pytest

from pyraft import (
    Client,
    ClusterUnavailableError,
    CommandFailedError,
    ConfigError,
    LockLostError,
    LockTimeoutError,
    Log,
    NotAppliedError,
    SessionEndedError,
    TransportError,
    WouldDeadlockError,
)
from pyraft.client.recipes.grants import GrantTracker
from pyraft.store import commands
from pyraft.store.versions import QUEUE_BACKOFF, raise_version
from tests.support.clusters import EXPIRING_TIMEOUT, STABLE_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.threads import in_thread


@pytest.fixture
def clients(servers):
    """Two clients that are connected to different members."""
    with (
        Client(servers[0].clients, timeout=WAIT_TIMEOUT, follow=False) as one,
        Client(servers[1].clients, timeout=WAIT_TIMEOUT, follow=False) as two,
    ):
        yield one, two


def is_idle(servers, name):
    """Return whether ``name`` has neither holders nor waiters."""
    store = servers[0].fsm.fsm
    return not store.holders(name) and not store.waiting(name)


def end_session(servers, client):
    """End the client's session on the server, as an operator or session expiry would."""
    assert send_http(servers[0], "DELETE", f"/v1/sessions/{client._context.session.id}").status == 204


def test_released_lock_is_granted_to_the_next_waiter(servers, clients):
    one, two = clients
    with one.lock("a", note=b"one") as first:
        first.check()
        assert [holder.note for holder in two.lock("a").holders().result()] == [b"one"]
        waiting = two.lock("a").acquire()
        with pytest.raises(LockTimeoutError):
            two.lock("a").acquire(timeout=0).result()
        assert not waiting.done()
    second = waiting.result(WAIT_TIMEOUT)
    assert second.token > first.token
    with pytest.raises(LockLostError):
        first.check()
    assert first.lost.done()
    assert not second.lost.done()
    second.release().result()
    eventually(lambda: is_idle(servers, "a"), "no holder or waiter remains")


def test_release_succeeds_at_the_pending_command_limit(clients, monkeypatch):
    """An application that fails because of the limit exits its ``with`` block at exactly that moment."""
    monkeypatch.setattr("pyraft.client.outbox._MAX_PENDING", 3)
    one, two = clients
    hold = one.lock("full").acquire().result()
    wire, proceed = one._context.session._transport, threading.Event()
    ask_server = wire.request
    monkeypatch.setattr(wire, "request", lambda *request: proceed.wait(WAIT_TIMEOUT) and ask_server(*request))
    futures = []
    with pytest.raises(NotAppliedError, match="already has 3 pending commands"):
        while True:
            futures.append(one.add("full"))
    released = hold.release()
    proceed.set()
    released.result()
    assert futures[-1].result() == len(futures)
    two.lock("full").acquire(timeout=WAIT_TIMEOUT).result().release().result()


def test_with_block_never_runs_without_the_lock(clients):
    one, two = clients
    with one.lock("b"):
        for timeout in (0, 0.05):
            with pytest.raises(LockTimeoutError), two.lock("b", timeout=timeout):
                pytest.fail("the with block was entered")


def test_threads_that_share_a_lock_exclude_each_other(servers, clients):
    lock = clients[0].lock("threads")
    inside, counts = [], []

    def work():
        for _ in range(5):
            with lock:
                inside.append(1)
                counts.append(len(inside))
                inside.pop()

    for joined in [in_thread(work) for _ in range(4)]:
        assert joined() is None
    assert counts == [1] * 20
    eventually(lambda: is_idle(servers, "threads"), "no holder or waiter remains")


def test_a_semaphore_has_slots_and_a_hold_can_be_released_on_another_thread(servers, clients):
    one = clients[0]
    holds = [client.lock("slots", slots=2).acquire().result() for client in clients]
    third = one.lock("slots", slots=2).acquire()
    with pytest.raises(CommandFailedError, match="WrongShelf"):
        one.lock("slots").acquire().result()
    assert not third.done()
    assert in_thread(lambda: holds[0].release().result())() is None
    third.result(WAIT_TIMEOUT).release().result()
    holds[1].release().result()
    eventually(lambda: is_idle(servers, "slots"), "no holder or waiter remains")


def test_holder_and_waiter_are_notified_when_their_session_ends(servers, clients):
    one = clients[0]
    lock = one.lock("ended")
    with pytest.raises(LockLostError), lock as hold:
        waiting = one.lock("ended").acquire()
        eventually(lambda: servers[0].fsm.fsm.waiting("ended"), "the request is in the wait queue")
        end_session(servers, one)
        hold.lost.result(WAIT_TIMEOUT)
        with pytest.raises(LockLostError):
            hold.check()
    with pytest.raises(SessionEndedError):
        waiting.result(WAIT_TIMEOUT)
    with lock:  # opens a new session
        pass


def test_leaving_with_block_raises_if_the_lock_was_lost_unnoticed(servers, clients):
    """An operator may end the session, or restore a backup that does not contain it."""
    one, _ = clients
    with pytest.raises(LockLostError), one.lock("unheard"):
        end_session(servers, one)

    async def main():
        with pytest.raises(LockLostError):
            async with one.lock("unheard"):
                end_session(servers, one)

    asyncio.run(main())
    with one.lock("unheard") as hold:
        hold.release().result()  # an explicit release does not count as a loss


def test_holder_detects_loss_before_another_client_acquires_the_lock(servers, clients):
    """The holder gets no more responses, so it must expire the lock by its own clock."""
    is_reported, remaining_at_grant = threading.Event(), []
    with Client(servers[0].clients, ttl=STABLE_TIMEOUT, follow=False) as one:
        hold = one.lock("silent").acquire().result()
        hold.when_lost(is_reported.set)
        waiting = clients[1].lock("silent").acquire()
        waiting.add_done_callback(lambda done: remaining_at_grant.append(hold.remaining))
        one._context.session._transport.request = drop_request  # drop every request
        second = waiting.result(WAIT_TIMEOUT)
        assert eventually(lambda: remaining_at_grant, "the callback runs") == [0]
        assert is_reported.wait(WAIT_TIMEOUT)
        hold.lost.result(WAIT_TIMEOUT)
        assert hold.token < second.token


def test_lock_is_lost_when_an_earlier_backup_is_restored(tmp_path):
    with (
        running(tmp_path, size=1) as (server,),
        Client(server.clients, ttl=STABLE_TIMEOUT) as one,
        Client(server.clients) as two,
    ):
        one.put("opens a session", b"").result()
        backup = io.BytesIO()
        server.raft.backup(backup).result(WAIT_TIMEOUT)
        hold = one.lock("restored").acquire().result()
        backup.seek(0)
        server.raft.restore(backup).result(WAIT_TIMEOUT)
        two.lock("restored").acquire().result()
        hold.lost.result(WAIT_TIMEOUT)


def drop_request(place, request, seconds):
    threading.Event().wait(seconds)
    raise TransportError("timed out")


def doubt_session(hold):
    """Have the client give up ``hold`` by its own clock, as after a pause, although its session is still alive."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(GrantTracker, "is_session_confirmed", property(lambda own: own is not hold._tracker))
        assert hold.is_lost


WRITES = {
    "put": lambda client, key: client.put(key, b"late"),
    "put with a ttl": lambda client, key: client.put(key, b"late", ttl=60),
    "delete": lambda client, key: client.delete(key),
    "delete_prefix": lambda client, key: client.delete_prefix(key),
    "write": lambda client, key: client.write({key: b"late"}, expect={}),
    "add": lambda client, key: client.add(key),
    "apply": lambda client, key: client.apply(commands.write({key: b"late"})),
    "with_timeout": lambda client, key: client.with_timeout(WAIT_TIMEOUT).put(key, b"late"),
    "mapping": lambda client, key: client.mapping(key).put("", "late"),
    "queue": lambda client, key: client.queue(key).put(b"late"),
}


@pytest.mark.parametrize("view", [lambda lock: lock, lambda lock: lock.blocking()], ids=["lock", "blocking"])
def test_writes_in_the_block_of_a_lost_lock_are_refused(clients, view):
    one, two = clients
    two.put("fenced", b"1").result()
    with pytest.raises(LockLostError), view(lock := one.lock("fenced")), one.lock("inner"):
        assert one.add("fenced").result() == 2
        doubt_session(lock._blocks[0].hold)
        errors = {name: write(one, "fenced").exception() for name, write in WRITES.items()}

    assert {name: type(error) for name, error in errors.items()} == dict.fromkeys(WRITES, LockLostError)
    assert "nothing was written, because lock 'fenced' was lost" in str(errors["put"])
    assert two.get("fenced").result().value == b"2"
    one.put("fenced", b"after the block").result()


def test_the_advice_after_a_lost_lock_works(clients):
    one = clients[0]
    with pytest.raises(LockLostError), (lock := one.lock("advised")) as hold:
        doubt_session(hold)
        again = lock.acquire().result(WAIT_TIMEOUT)
        error = one.put("advised", b"late").exception()
        again.release().result()

    assert "acquire() inside its with block does not help. Leave the block, enter a new one" in str(error)
    with lock:
        one.put("advised", b"in a new block").result()


def test_write_after_a_pause_is_refused_at_once(clients, monkeypatch):
    """No timer has noticed the loss yet, and the thread of the session is of no help during an outage."""
    one = clients[0]
    with pytest.raises(LockLostError), one.lock("paused"), monkeypatch.context() as patch:
        patch.setattr(GrantTracker, "is_session_confirmed", False)
        patch.setattr(one._context.session, "send", lambda command: None)
        error = one.put("paused", b"").exception(WAIT_TIMEOUT)

    assert isinstance(error, LockLostError)


@pytest.mark.parametrize("loss", ["doubt", "end", "end and reopen"])
def test_write_of_a_thread_that_pauses_before_it_is_queued_is_refused(servers, clients, monkeypatch, loss):
    (one, two), session = clients, clients[0]._context.session
    send = session.send

    def pause_and_send(command):
        monkeypatch.undo()
        if loss == "doubt":
            doubt_session(hold)
        else:
            end_session(servers, one)
            hold.release().result()  # The hold now counts as released, so only its session shows the loss.
        if loss == "end and reopen":
            one.lock("reopens").acquire().result().release().result()
        with two.lock("raced"):
            two.put("raced", b"successor").result()
        send(command)

    with suppress(LockLostError), one.lock("raced") as hold:
        monkeypatch.setattr(session, "send", pause_and_send)
        error = one.put("raced", b"late").exception()

    assert isinstance(error, LockLostError)
    assert two.get("raced").result().value == b"successor"


def test_write_that_the_block_does_not_wait_for_is_applied_before_the_release(clients, monkeypatch):
    one, outbox = clients[0], clients[0]._context.session._outbox
    with one.lock("unawaited") as hold:
        monkeypatch.setattr(outbox, "next_batch", lambda *_: [])
        written, released = one.put("unawaited", b""), hold.release()
        monkeypatch.undo()
        one._context.session.request_keepalive()

    assert written.result() and released.result() is None


def test_task_of_a_lost_async_block_cannot_write_and_yields_to_its_cancellation(clients):
    one, errors = clients[0], []

    async def work():
        async with one.lock("async fence") as hold:
            doubt_session(hold)
            for _ in range(10_000):
                try:
                    await one.put("async fence", b"")
                except LockLostError as error:
                    errors.append(error)
            errors.append("never canceled")

    with pytest.raises(LockLostError):
        asyncio.run(work())
    assert "never canceled" not in errors
    assert one.get("async fence").result() is None


def write_under_another_lock(client, write):
    with client.lock("another"):
        pass
    with client.lock("another"):
        return write()


def write_in_another_loop(client, write):
    async def main():
        return write()

    return asyncio.run(main())


@pytest.mark.parametrize("run", [lambda _, write: write(), write_under_another_lock, write_in_another_loop])
def test_thread_that_a_lost_async_block_was_awaiting_cannot_write(clients, run):
    """The thread has read under the lock, the loss ends the block, and then the thread writes."""
    one, has_ended, written = clients[0], threading.Event(), []

    def work(hold):
        doubt_session(hold)
        assert has_ended.wait(WAIT_TIMEOUT)
        written.append(run(one, lambda: one.put("late thread", b"")))

    async def main():
        with pytest.raises(LockLostError):
            async with one.lock("late thread") as hold:
                await asyncio.to_thread(work, hold)
        has_ended.set()

    asyncio.run(main())
    assert isinstance(written[0].exception(), LockLostError)
    assert one.get("late thread").result() is None


@pytest.mark.parametrize("is_lost", [False, True])
def test_work_after_an_async_block_can_write(clients, is_lost):
    one = clients[0]

    def write():
        one.put("afterward", b"").result()

    def write_under_the_lock():
        with one.lock("afterward"):
            write()

    async def main():
        has_ended = asyncio.Event()

        async def later(function):
            await has_ended.wait()
            await one.put("afterward", b"")
            await asyncio.to_thread(function)

        with suppress(LockLostError):
            async with one.lock("afterward") as hold:
                tasks = [
                    asyncio.create_task(later(write_under_the_lock if is_lost else write)),
                    asyncio.create_task(later(write), context=contextvars.Context()),
                ]
                if is_lost:
                    doubt_session(hold)
        has_ended.set()
        await asyncio.gather(later(write), *tasks)

    asyncio.run(main())


def test_writes_that_do_not_rely_on_a_lost_lock_succeed(clients):
    one, two = clients
    with pytest.raises(LockLostError, match="while holding it"), one.lock("free") as hold:
        doubt_session(hold)
        revision = one.put("free", b"1", expect=0).result()
        revision = one.write({"free": b"2"}, expect={"free": revision}).result()
        assert one.delete("free", expect=revision).result()
        one.update("free", lambda _: b"3").result()
        assert in_thread(lambda: one.put("free", b"thread").exception())() is None
        with two.lock("other client"):
            two.put("free", b"other client").result()
        with one.lock("free"):
            one.put("free", b"acquired again").result()


def test_lost_semaphore_or_bare_acquisition_blocks_no_write(clients):
    one = clients[0]
    for name, options in {"untimed": {}, "timed": {"timeout": WAIT_TIMEOUT}}.items():
        lock = one.lock(name).blocking()
        assert lock.acquire(**options)
        doubt_session(lock.hold)
        one.put(name, b"").result()
        with pytest.raises(LockLostError):
            lock.release()
    with pytest.raises(LockLostError, match="while holding it"), one.lock("slots", slots=2) as hold:
        doubt_session(hold)
        one.put("slots", b"").result()


def test_write_after_an_early_release_outlives_the_session(servers, clients):
    one = clients[0]
    with one.lock("early") as hold:
        hold.release().result()
        end_session(servers, one)
        assert isinstance(one.put("early", b"").exception(), SessionEndedError)
        one.put("early", b"").result()


def test_async_with_block_is_canceled_when_the_lock_is_lost(servers, clients):
    one, _ = clients

    async def main():
        with pytest.raises(LockLostError):
            async with one.lock("election", note=b"host7") as hold:
                hold.check()
                end_session(servers, one)
                await asyncio.sleep(WAIT_TIMEOUT)
        async with one.lock("election"):
            await asyncio.sleep(0)
        with pytest.raises(WouldDeadlockError, match="async with"), one.lock("election"):
            pytest.fail("the with block was entered")
        return asyncio.current_task().cancelling()

    assert asyncio.run(main()) == 0


def test_canceled_acquire_leaves_the_wait_queue(servers, clients):
    one, two = clients

    async def give_up(seconds):
        async with asyncio.timeout(seconds):
            await two.lock("given up").acquire()

    with one.lock("given up"):
        for seconds in (0, 0.001, 0.01, 0.1):
            with pytest.raises(TimeoutError):
                asyncio.run(give_up(seconds))
        eventually(lambda: not servers[0].fsm.fsm.waiting("given up"), "the wait queue is empty")
    with pytest.warns(RuntimeWarning, match="dropped unused"):
        two.lock("given up").acquire()
    eventually(lambda: is_idle(servers, "given up"), "the lock is free")


def test_dropped_waits_and_grants_are_given_up_without_the_garbage_collector(servers, clients):
    """The garbage collector may never run in an idle application."""
    one, two = clients
    jobs = one.queue("untaken")
    gc.disable()
    try:
        with one.lock("untaken lock"):
            for call in (two.lock("untaken lock").acquire, two.queue("untaken").take):
                for timeout in (None, WAIT_TIMEOUT):
                    with pytest.raises(TimeoutError):
                        call(timeout).result(0.01)
                    wait([call(timeout)], 0.01)
            two.put("after the requests", b"").result()
            eventually(lambda: not two._grants._waiting, "the requests are withdrawn")
            two.put("after the withdrawals", b"").result()
            store = servers[1].fsm.fsm
            eventually(
                lambda: store.waiting("untaken") == store.waiting("untaken lock") == 0,
                "the wait queues are empty",
            )
        jobs.put(b"item").result()
        unread = two.queue("untaken").take()
        eventually(unread.done, "the item is granted")
        del unread
        job = jobs.take(WAIT_TIMEOUT).result()
        assert job is not None and job.attempt == 1  # A delivery that nobody has seen does not count.
        job.done().result()
    finally:
        gc.enable()


def test_wait_that_only_a_callback_or_a_task_refers_to_stays_in_the_queue(servers, clients):
    one, two = clients
    granted = []

    async def work():
        async with two.lock("unreferenced"):
            granted.append("task")

    def on_grant(future):
        granted.append("callback")
        future.result().release()

    async def main():
        async with one.lock("unreferenced"):
            two.lock("unreferenced").acquire().add_done_callback(on_grant)
            asyncio.create_task(work())  # noqa: RUF006
            await asyncio.sleep(0)
            await two.put("after the requests", b"")
            gc.collect()
        await asyncio.wait_for(asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}), WAIT_TIMEOUT)

    asyncio.run(main())
    assert granted == ["callback", "task"]


def test_blocking_lock_behaves_like_a_threading_lock(clients):
    mine, theirs = (client.lock("blocking").blocking() for client in clients)
    assert not mine.locked()
    for _ in range(2):
        assert mine.acquire() is True
        assert theirs.locked()
        assert theirs.acquire(blocking=False) is theirs.acquire(timeout=0.01) is mine.acquire(False) is False
        mine.hold.check()
        assert in_thread(mine.release)() is None
        with pytest.raises(RuntimeError, match="not acquired"):
            mine.release()
    with theirs:
        with pytest.raises(LockTimeoutError):
            clients[0].lock("blocking", timeout=0).blocking().acquire()
        with pytest.raises(ValueError, match="cannot be combined"):
            mine.acquire(False, 1)
    assert theirs.hold is None
    assert not theirs.locked()


def test_releasing_a_lost_blocking_lock_raises(servers, clients):
    lock = clients[0].lock("blocking and lost").blocking()
    lock.acquire()
    end_session(servers, clients[0])
    with pytest.raises(LockLostError):
        lock.release()


def test_unavailable_cluster_is_not_reported_as_a_taken_lock(tmp_path):
    with running(tmp_path, size=1) as (server,), Client(server.clients) as holder:
        holder.lock("taken").acquire().result()
        with Client(server.clients, timeout=EXPIRING_TIMEOUT) as client:
            waiting = client.with_timeout(WAIT_TIMEOUT).lock("taken").acquire(timeout=STABLE_TIMEOUT)
            eventually(lambda: client._grants._waiting, "the request is in the wait queue")
            client._context.session._transport.request = refuse_request
            with pytest.raises(ClusterUnavailableError):
                client.lock("free").blocking().acquire(blocking=False)
            error = waiting.exception(WAIT_TIMEOUT)
    assert type(error) is ClusterUnavailableError
    assert isinstance(error, TimeoutError)
    assert not isinstance(error, LockTimeoutError)


def refuse_request(place, request, seconds):
    raise TransportError("connection reset")


@pytest.mark.parametrize("name", ["a/b", "'quotes\"", "line\nend", "замок 🔒"], ids=ascii)
def test_any_string_is_a_valid_lock_name(servers, clients, name):
    with clients[0].lock(name), pytest.raises(LockTimeoutError), clients[1].lock(name, timeout=0):
        pass
    eventually(lambda: is_idle(servers, name), "no holder or waiter remains")


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.lock(""),
        lambda client: client.lock(b"bytes"),
        lambda client: client.lock("x", slots=0),
        lambda client: client.lock("x", slots=True),
        lambda client: client.lock("x", note="text"),
        lambda client: client.lock("x", note=bytes(1025)),
        lambda client: client.lock("x", timeout=-1),
        lambda client: client.lock("x").acquire(timeout="soon"),
        lambda client: client.queue(7),
        lambda client: client.queue("x").put("text"),
    ],
)
def test_invalid_lock_and_queue_arguments_are_rejected(clients, call):
    with pytest.raises(ConfigError):
        call(clients[0])


def test_each_job_is_processed_once(servers, clients):
    jobs = clients[0].queue("jobs")
    for number in range(10):
        jobs.put(b"%d" % number).result()
    done = []

    def work(client):
        while job := client.queue("jobs").take(timeout=0).result():
            with job:
                done.append(int(job.item))

    for joined in [in_thread(lambda client=client: work(client)) for client in clients]:
        assert joined() is None
    assert sorted(done) == [*range(10)]
    eventually(lambda: is_idle(servers, "jobs"), "no holder or waiter remains")


def test_ack_and_release_complete_when_the_client_closes_immediately(servers):
    with Client(servers[0].clients) as client:
        jobs = client.queue("last")
        jobs.put(b"once").result()
        done = jobs.take().result().done()
        released = client.lock("last lock").acquire().result().release()
    assert done.result() is None
    assert released.result() is None
    with Client(servers[0].clients) as client:
        assert client.queue("last").take(timeout=0).result() is None


def test_failed_job_keeps_its_position_once_and_then_backs_off(servers, clients):
    (leader,) = (server for server in servers if server.raft.state.name == "LEADER")
    leader.raft.apply_log(Log(extensions=raise_version(QUEUE_BACKOFF))).result(WAIT_TIMEOUT)
    one, two = clients
    jobs = one.queue("fails")
    assert jobs.put(b"first").result() < jobs.put(b"second").result()
    with pytest.raises(ZeroDivisionError), jobs.take().result():
        1 / 0  # noqa: B018
    job = two.queue("fails").take().result()
    assert (job.item, job.attempt) == (b"first", 2)
    end_session(servers, two)  # as if the worker had crashed
    with jobs.take().result() as second:
        assert second.item == b"second"
    again = jobs.take().result()
    assert (again.item, again.attempt) == (b"first", 3)
    assert again.token > job.token
    with pytest.raises(LockLostError):
        job.done().result()
    again.done().result()
    assert jobs.take(timeout=0).result() is None


def test_requeued_item_keeps_its_position(clients):
    jobs = clients[0].queue("requeue")
    jobs.put(b"first")
    jobs.put(b"second").result()
    job = jobs.take().result()
    assert job.remaining > 0
    job.requeue().result()
    assert job.remaining == 0
    with jobs.take().result() as again:
        assert (again.item, again.attempt) == (b"first", 2)


def test_queue_delivers_items_near_the_command_size_limit(servers, clients):
    jobs, item = clients[0].queue("large"), bytes(2_500_000)
    jobs.put(item).result()
    for attempt in (1, 2):
        job = jobs.take(timeout=0).result()
        assert (job.item, job.attempt) == (item, attempt)
        job.requeue().result()
    with clients[1].queue("large").take().result() as job:
        assert job.item == item
    eventually(lambda: is_idle(servers, "large"), "the job is acknowledged")


def test_async_release_leaves_no_work_for_the_callback_and_timer_threads(tmp_path):
    async def use(client):
        for _ in range(20):
            async with client.lock("x"):
                pass

    with running(tmp_path, size=1) as (server,), Client(server.clients, timeout=600) as client:
        asyncio.run(use(client))
        assert client._context.callbacks._task is None
        # One timer is for the outbox and one for the expiry of holds.
        assert sum(timer.call is not None for _, _, timer in [*client._context.timers._heap]) <= 2
