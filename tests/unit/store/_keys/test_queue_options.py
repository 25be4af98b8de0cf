"""Tests for delayed queue items, dead letters, size limits and purging in the state machine."""

import io
import random

import pytest

from pyraft import CommandFailedError, ConfigError, QueueFullError, Sessions, Store
from pyraft.store import DeadLetter, QueueSize, commands
from pyraft.store._keys.locks_and_queues import NO_ERROR, SESSION_ENDED
from pyraft.store._sessions.internals import StoreCursor, StoreInternals
from pyraft.store.extensions import end_session
from pyraft.store.versions import QUEUE_OPTIONS, QUEUE_RETRIES, raise_version
from tests.fuzz.service.derived_state import find_difference
from tests.support.sessions import Clients
from tests.unit.store.logs import state_of


class Queue(Clients):
    """A cluster at version 3 with one session that uses the queue "q"."""

    def __init__(self):
        super().__init__()
        self.ask(raise_version(QUEUE_OPTIONS))
        self.session = self.open()

    def do(self, command):
        return self.send(self.session, command)

    def put(self, item=b"job", **options):
        return self.do(commands.enqueue("q", item, **options))

    def take(self, max_attempts=None):
        return self.do(commands.take_item("q", max_attempts))[0]

    def report(self, milliseconds):
        return self.send(
            0, commands._report_time(StoreInternals(self.store).delay_state().clock.report, milliseconds)
        )

    def remaining(self):
        return [
            delayed.remaining for delayed in StoreInternals(self.store).new_delayed_items(StoreCursor())[0]
        ]

    @property
    def size(self):
        return self.store.queue_size("q")

    @property
    def dead(self):
        return self.store.dead_letters("q")[0]


@pytest.fixture
def queue():
    return Queue()


@pytest.mark.parametrize(("producer", "consumer"), [(2, None), (None, 2), (2, 5), (5, 2)])
def test_item_dies_with_its_last_error_at_the_lower_limit(queue, producer, consumer):
    id = queue.put(max_attempts=producer)
    for error in "first", "second":
        assert queue.size == QueueSize(ready=1)
        queue.do(commands.fail("q", queue.take(consumer), error))
    assert (queue.size, queue.dead) == (QueueSize(dead=1), [DeadLetter(id, b"job", 2, "second")])


def test_crash_and_plain_release_use_up_an_attempt_but_a_withdrawal_does_not(queue):
    queue.put(max_attempts=1)
    queue.put(max_attempts=1)
    queue.do(commands.withdraw("q", queue.take()))
    assert queue.size == QueueSize(ready=2)
    queue.do(commands.release("q", queue.take()))
    queue.take()
    queue.ask(end_session(queue.session))
    assert [(letter.attempts, letter.error) for letter in queue.dead] == [(1, NO_ERROR), (1, SESSION_ENDED)]


def test_requeued_dead_letter_starts_again_and_keeps_its_limit(queue):
    first, second = queue.put(b"a", max_attempts=1), queue.put(b"b", max_attempts=1)
    for _ in range(2):
        queue.do(commands.release("q", queue.take()))
    assert queue.store.dead_letters("q", limit=1) == (queue.dead[:1], True)
    assert queue.store.dead_letters("q", after=first) == (queue.dead[1:], False)
    ticket = queue.take()
    assert [queue.do(commands.requeue_dead("q", second)) for _ in range(2)] == [1, 0]
    assert [grant[3:] for grant in queue.store.grants(queue.session)] == [(b"b", 1)]
    queue.do(commands.release("q", ticket))
    assert queue.do(commands.purge_dead("q")) == 2
    assert (queue.store.sizes(), queue.store.queues()) == ((0, 0, 0), {})


def test_max_size_and_purge_treat_each_state_as_documented(queue):
    queue.put(max_attempts=1)
    queue.do(commands.release("q", queue.take()))
    for delay in 0, 0, 5:
        queue.put(max_size=3, delay=delay)
    queue.take()
    with pytest.raises(QueueFullError, match=r"queue 'q' is full \(max_size=3\)"):
        queue.put(max_size=3)
    assert queue.size == QueueSize(1, 1, 1, 1)
    assert queue.do(commands.purge("q")) == 2
    assert queue.size == QueueSize(0, 0, 1, 1)


def test_only_time_reported_after_the_put_counts_toward_a_delay(queue):
    queue.put(delay=30)
    queue.report(9000)
    stale = commands._report_time(StoreInternals(queue.store).delay_state().clock.report, 4000)
    queue.put(delay=20)
    assert [queue.send(0, stale) for _ in range(2)] == [True, False]
    assert sorted(queue.remaining()) == [20, 26]


@pytest.mark.parametrize("encode", [commands.purge, commands.requeue_dead, commands.purge_dead])
def test_queue_commands_reject_a_lock_and_need_version_3(queue, encode):
    queue.do(commands.acquire("door", 1))
    with pytest.raises(CommandFailedError, match="in use by a lock"):
        queue.do(encode("door"))
    with pytest.raises(CommandFailedError, match="BadCommand"):
        Clients().send(0, encode("q"))


@pytest.mark.parametrize(
    "options",
    [{"delay": -1}, {"delay": float("nan")}, {"delay": 1e9}, {"max_attempts": 0}, {"max_size": True}],
)
def test_invalid_option_is_named(options):
    with pytest.raises(ConfigError, match=f"{next(iter(options))} must be"):
        commands.enqueue("q", b"", **options)


def test_backup_with_dead_letters_and_delays_raises_the_version_of_a_new_cluster(queue):
    queue.put(max_attempts=1)
    queue.do(commands.fail("q", queue.take(), "broken"))
    queue.put(delay=30)
    for _ in range(2):
        queue.report(10_000)
    new = Clients()
    new.fsm.restore_backup(io.BytesIO(state_of(queue.fsm)), 100)
    assert (new.fsm.cluster_version, new.store.dead_letters("q")[0]) == (QUEUE_OPTIONS, queue.dead)
    assert Queue.remaining(new) == [20]


def test_backup_without_new_state_keeps_the_version_of_the_cluster(queue):
    queue.put()
    new = Clients()
    new.fsm.restore_backup(io.BytesIO(state_of(queue.fsm)), 100)
    assert (new.fsm.cluster_version, new.store.queue_size("q").ready) == (1, 1)


@pytest.mark.parametrize("seed", range(3))
def test_snapshot_restores_every_state_and_the_digest_follows_it(queue, seed):
    rng = random.Random(seed)
    queue.ask(raise_version(QUEUE_RETRIES))
    for _ in range(150):
        tickets = [grant.ticket for grant in queue.store.grants(queue.session)] or [1]
        delayed = [
            one.item.position for one in StoreInternals(queue.store).new_delayed_items(StoreCursor())[0]
        ] or [1]
        limit, ticket = rng.choice([None, 1, 3]), rng.choice(tickets)
        own = [
            commands.enqueue("q", b"x", delay=rng.choice([0, 2]), max_attempts=limit),
            rng.choice(
                [commands.take_item("q", limit), commands._take_job("q", limit, rng.choice([None, 0, 2]))]
            ),
            rng.choice([commands.fail("q", ticket, "é"), commands._retry("q", ticket, "", 1)]),
            rng.choice([commands.ack, commands.withdraw, commands.release, commands._receipt])("q", ticket),
            rng.choice([commands.purge, commands.purge_dead, *[commands.requeue_dead] * 3])("q"),
        ]
        queue.do(rng.choices(own, [3, 2, 3, 1, 1])[0])
        if rng.random() < 0.2:
            queue.report(500)
        if rng.random() < 0.2:
            queue.send(0, commands.release("q", rng.choice(delayed)))
        copy = Sessions(Store())
        copy.restore(io.BytesIO(state_of(queue.fsm)))
        assert find_difference(copy, queue.fsm) is None
        assert copy.digest()() == queue.fsm.digest()()


def test_digest_covers_limits_delays_and_errors():
    digests = set()
    variants = [(1, 5, "a", 0), (2, 5, "a", 0), (1, 6, "a", 0), (1, 5, "b", 0), (1, 5, "a", 7)]
    for limit, delay, error, elapsed in variants:
        queue = Queue()
        queue.put(max_attempts=1)
        queue.do(commands.fail("q", queue.take(), error))
        queue.put(max_attempts=limit, delay=delay)
        queue.report(0)
        queue.report(elapsed)
        digests.add(queue.store.digest()())
    assert len(digests) == len(variants)


def test_backoff_doubles_from_the_first_failure_up_to_its_limit(queue):
    with pytest.raises(CommandFailedError, match="BadCommand"):
        queue.do(commands._take_job("q"))
    queue.ask(raise_version(QUEUE_RETRIES))
    queue.put()
    for seconds in 10, 20, 40, 80, 160, 320, 600, 600:
        queue.do(commands.release("q", queue.do(commands._take_job("q", backoff=10))[0]))
        (delayed,), _ = StoreInternals(queue.store).new_delayed_items(StoreCursor())
        assert delayed.remaining == seconds
        queue.send(0, commands.release("q", delayed.item.position))


def test_backup_with_waiting_consumers_needs_no_newer_version(queue):
    queue.ask(raise_version(QUEUE_RETRIES))
    queue.do(commands._take_job("q", backoff=10))
    queue.put()
    new = Clients()
    new.fsm.restore_backup(io.BytesIO(state_of(queue.fsm)), 100)
    assert (new.fsm.cluster_version, new.store._capture_semaphores()[0].extras()) == (1, {})


def test_restore_withholds_an_item_that_is_in_progress_after_a_delayed_retry(queue):
    queue.ask(raise_version(QUEUE_RETRIES))
    position = queue.put()
    backup = state_of(queue.fsm)
    queue.do(commands._retry("q", queue.take(), "busy", 1))
    queue.send(0, commands.release("q", position))
    queue.take()
    queue.fsm.restore_backup(io.BytesIO(backup), 100)
    assert queue.size == QueueSize(in_progress=1)
