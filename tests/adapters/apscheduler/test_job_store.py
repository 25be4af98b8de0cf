"""Tests for schedulers that share a job store, and for its settings."""

import asyncio
import sys
import threading
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler.executors.pool import ProcessPoolExecutor
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.interval import IntervalTrigger

from pyraft import Client, ConfigError, ConflictError, OutcomeUnknownError, RaftError
from pyraft.integrations.apscheduler import PyraftJobStore
from pyraft.transport import Tls
from tests.adapters.outside import run_example, run_python
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses

PATIENT = {
    "ttl": 600,
    "timeout": WAIT_TIMEOUT,
}  # A takeover within a test cannot be due to an expired session.
DEFAULTS = {"misfire_grace_time": None, "coalesce": False, "max_instances": 100}
HOUR = timedelta(hours=1)
START = datetime.now(UTC).replace(microsecond=0) - HOUR / 2


def add_hourly(scheduler, id="hourly", function="time:time", **options):
    """Add a job whose first run is overdue, and whose second is half an hour away."""
    trigger = IntervalTrigger(hours=1, start_date=START)
    return scheduler.add_job(function, trigger, id=id, **{"next_run_time": START, **options})


def run_marker(scheduler, runs):
    """Run a new job, and so wait until the lock holder has handled all earlier changes."""
    id = scheduler.add_job("time:time").id
    eventually(lambda: id in dict(runs), "a new job runs")


def times(runs, id="hourly"):
    return [at for job, at in runs if job == id]


@pytest.fixture
def runs():
    """The job ID and the scheduled time of each completed run."""
    return []


@pytest.fixture
def start(address, runs):
    """A function that starts a scheduler."""

    def start(store=None, paused=False, **options):
        store = store or PyraftJobStore(address, **PATIENT)
        scheduler = BackgroundScheduler(
            jobstores={"default": store}, job_defaults=DEFAULTS, timezone=UTC, **options
        )
        scheduler.add_listener(
            lambda run: runs.append((run.job_id, run.scheduled_run_time)), EVENT_JOB_EXECUTED
        )
        scheduler.start(paused)
        stack.callback(lambda: scheduler.running and scheduler.shutdown())
        return scheduler

    with ExitStack() as stack:
        yield start


@pytest.fixture
def client(address):
    with Client(address, **PATIENT) as client:
        yield client


def test_more_than_a_page_of_due_jobs_run_once_each(start, runs, client):
    idle = start(paused=True)
    ids = [idle.add_job("time:time").id for _ in range(1100)]
    assert len(idle.get_jobs()) == len(ids)
    schedulers = [start() for _ in range(3)]
    eventually(lambda: len(runs) >= len(ids), "all jobs run")
    for scheduler in schedulers:
        scheduler.shutdown()
    assert sorted(id for id, _ in runs) == sorted(ids)
    assert client.list("apscheduler/").result() == []


def test_runs_are_not_repeated_even_if_all_schedulers_hold_the_lock(start, runs, monkeypatch):
    lock = Client.lock
    monkeypatch.setattr(Client, "lock", lambda self, name, **options: lock(self, name, slots=3, **options))
    schedulers = [start() for _ in range(3)]
    schedulers[0].add_job("time:time", "interval", seconds=0.02, id="often")
    eventually(lambda: len(runs) >= 50, "the job runs")
    for scheduler in schedulers:
        scheduler.shutdown()
    ordered = sorted(times(runs, "often"))
    assert ordered == [ordered[0] + timedelta(seconds=0.02) * number for number in range(len(ordered))]


@pytest.mark.parametrize("fate", ["applied", "dropped", "delayed"])
def test_a_claim_with_an_unknown_outcome_runs_once(start, runs, client, monkeypatch, fate):
    write, requests = Client.write, []

    def lose_the_first_claim(self, puts, deletes=(), expect=None):
        if not expect or requests:
            return write(self, puts, deletes, expect)
        requests.append((puts, deletes, expect))
        if fate == "applied":
            write(self, puts, deletes, expect).result()
        future = self._context.new_future("write")
        future.finish(None, OutcomeUnknownError("no response"))
        return future

    def deliver_after_the_receipt_was_read(self, key, **options):
        future = get(self, key, **options)
        if fate == "delayed" and "/claims/" in key:
            future.result()
            late.append(write(client, *requests[0]).exception())
        return future

    get, late = Client.get, []
    monkeypatch.setattr(Client, "write", lose_the_first_claim)
    monkeypatch.setattr(Client, "get", deliver_after_the_receipt_was_read)
    scheduler = start()
    add_hourly(scheduler)
    eventually(lambda: times(runs), "the job runs")
    run_marker(scheduler, runs)
    scheduler.shutdown()
    assert times(runs) == [START]
    assert [type(error) for error in late] == [ConflictError] * (fate == "delayed")


def test_a_delayed_update_does_not_repeat_a_run(start, runs):
    idle = start(paused=True)
    add_hourly(idle)
    stale = idle.get_job("hourly")
    runner = start()
    eventually(lambda: times(runs), "the job runs")

    stale.name = "renamed"
    idle._lookup_jobstore("default").update_job(stale)
    assert (idle.get_job("hourly").name, idle.get_job("hourly").next_run_time) == ("renamed", START + HOUR)
    add_hourly(idle, replace_existing=True)
    eventually(lambda: idle.get_job("hourly").next_run_time == START + HOUR, "the job moves on again")
    runner.shutdown()
    assert times(runs) == [START]


def test_a_delayed_update_does_not_undo_a_pause(start):
    idle = start(paused=True)
    add_hourly(idle)
    stale = idle.get_job("hourly")
    idle.pause_job("hourly")
    idle._lookup_jobstore("default").update_job(stale)
    assert idle.get_job("hourly").next_run_time is None
    assert idle.resume_job("hourly").next_run_time == idle.get_job("hourly").next_run_time == START + HOUR


def test_adding_a_job_again_keeps_its_overdue_run(start):
    idle = start(paused=True)
    add_hourly(idle)
    idle.add_job("time:time", IntervalTrigger(hours=1, start_date=START), id="hourly", replace_existing=True)
    assert idle.get_job("hourly").next_run_time == START
    idle.add_job("time:time", IntervalTrigger(hours=2, start_date=START), id="hourly", replace_existing=True)
    assert idle.get_job("hourly").next_run_time == START + 2 * HOUR


@pytest.mark.parametrize("is_combined", [False, True])
def test_adding_a_job_again_keeps_a_run_that_jitter_has_delayed(start, is_combined):
    idle, trigger = start(paused=True), IntervalTrigger(days=1, start_date=START, jitter=7200)
    trigger = OrTrigger([trigger]) if is_combined else trigger

    def add(**options):
        idle.add_job("time:time", trigger, id="daily", replace_existing=True, **options)
        return idle.get_job("daily").next_run_time

    assert add(next_run_time=START + HOUR) == add() == START + HOUR
    for explicit in (START + 3 * HOUR, START + 30 * HOUR):
        assert add(next_run_time=explicit) == explicit


def test_a_job_can_be_run_ahead_of_its_schedule(start, runs):
    scheduler = start()
    add_hourly(scheduler)
    eventually(lambda: times(runs), "the job runs")
    scheduler.modify_job("hourly", next_run_time=(now := datetime.now(UTC)))
    eventually(lambda: times(runs) == [START, now], "the job runs again")


def test_a_paused_scheduler_passes_the_lock_on(start, runs):
    first = start()
    run_marker(first, runs)
    second = start()
    first.pause()
    run_marker(first, runs)
    second.shutdown()
    first.resume()
    run_marker(first, runs)


has_started, may_finish = threading.Event(), threading.Event()


def long_job():
    has_started.set()
    may_finish.wait(2 * WAIT_TIMEOUT)


def test_a_shutdown_that_waits_for_a_long_job_does_not_hold_up_other_jobs(start, runs):
    first = start()
    first.add_job(long_job)
    assert has_started.wait(WAIT_TIMEOUT)
    first.get_jobs()  # This waits for the pass that started the job. APScheduler fails it on a shutdown.
    second = start()
    stopping = threading.Thread(target=first.shutdown)
    stopping.start()
    try:
        run_marker(second, runs)
    finally:
        may_finish.set()
        stopping.join()


def test_runs_that_are_claimed_during_a_shutdown_still_start(start, runs, monkeypatch):
    scheduler, write = start(paused=True), Client.write
    ids = [scheduler.add_job("time:time").id for _ in range(3)]
    stopping = threading.Thread(target=scheduler.shutdown)

    def shut_down_first(self, *arguments):
        if scheduler.running:
            stopping.start()
            eventually(lambda: not scheduler.running, "the shutdown begins")
        return write(self, *arguments)

    monkeypatch.setattr(Client, "write", shut_down_first)
    scheduler.resume()
    eventually(lambda: sorted(dict(runs)) == sorted(ids), "all jobs run")
    stopping.join()


def test_jobs_that_cannot_be_loaded_are_kept_and_do_not_stop_the_others(
    start, runs, client, monkeypatch, caplog
):
    scheduler = start(paused=True)
    add_hourly(scheduler, function=long_job)
    client.put("apscheduler/jobs/garbage", b"\xc1").result()
    with monkeypatch.context() as patch:
        patch.delattr(sys.modules[__name__], "long_job")
        scheduler.resume()
        run_marker(scheduler, runs)
        assert scheduler.get_jobs() == []
        scheduler.pause()
    assert "failed to load the job 'apscheduler/jobs/hourly'" in caplog.text
    assert [(job.id, job.next_run_time) for job in scheduler.get_jobs()] == [("hourly", START)]


def test_a_job_without_an_executor_is_removed_as_in_other_stores(start, runs):
    scheduler = start()
    add_hourly(scheduler, executor="missing")
    run_marker(scheduler, runs)
    assert scheduler.get_jobs() == []


def test_a_job_runs_in_a_process_pool(start, runs):
    run_marker(start(executors={"default": ProcessPoolExecutor(1)}), runs)


def test_an_asyncio_scheduler_runs_jobs(address):
    async def main():
        scheduler = AsyncIOScheduler(
            jobstores={"default": PyraftJobStore(address, **PATIENT)}, job_defaults=DEFAULTS
        )
        has_run = asyncio.Event()
        scheduler.add_listener(lambda _: has_run.set(), EVENT_JOB_EXECUTED)
        scheduler.start()
        add_hourly(scheduler, function="asyncio:sleep", args=[0])
        await asyncio.wait_for(has_run.wait(), WAIT_TIMEOUT)
        assert scheduler.get_job("hourly").next_run_time == START + HOUR
        scheduler.shutdown()
        await asyncio.sleep(0)

    asyncio.run(main())


FORKING = """
import os, sys, threading
from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler.schedulers.background import BackgroundScheduler

store = {"type": "pyraft", "servers": sys.argv[1], "timeout": 40}
scheduler = BackgroundScheduler(jobstores={"default": store}, job_defaults={"misfire_grace_time": None})
runs = threading.Semaphore(0)
scheduler.add_listener(lambda _: runs.release(), EVENT_JOB_EXECUTED)
scheduler.start()
scheduler.add_job("time:time")
runs.acquire()
with scheduler._jobstores_lock:  # The child must not inherit it from the scheduler's thread.
    child = os.fork()
if not child:
    scheduler._jobstores_lock = threading.RLock()
    scheduler.add_job("time:time")
    scheduler._lookup_jobstore("default").shutdown()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
assert runs.acquire(timeout=40)
scheduler.shutdown()
"""


def test_a_forked_worker_adds_jobs_for_the_scheduler_in_its_parent(address, tmp_path):
    run_python("-c", FORKING, address, cwd=tmp_path)


def test_an_existing_client_is_used_and_left_open(start, runs, client):
    for store in (PyraftJobStore(client), PyraftJobStore(client=client, timeout=WAIT_TIMEOUT)):
        scheduler = start(store)
        run_marker(scheduler, runs)  # The second one needs the lock, which the same session held.
        scheduler.shutdown()
    client.put("still", b"open").result()


def test_a_scheduler_can_be_started_again(start, runs):
    scheduler = start()
    run_marker(scheduler, runs)
    scheduler.shutdown()
    scheduler.remove_executor("default")
    scheduler.start()
    run_marker(scheduler, runs)


def test_only_old_receipts_are_deleted(start, client):
    old, new = (f"apscheduler/claims/{int(at.timestamp()):012d}-x" for at in (START - 25 * HOUR, START))
    client.write({old: b"", new: b""}).result()
    start()
    eventually(lambda: [entry.key for entry in client.list().result()] == [new], "the old receipt is deleted")


def test_tokens_and_certificates_are_accepted(start, runs, secured):
    for options in (
        {"ca": secured.ca, "token": secured.token},
        {"tls": Tls.from_files(ca=secured.ca), "token": secured.token},
        {"ca": secured.ca, "certificate": secured.certificate, "key": secured.key},
    ):
        scheduler = start(PyraftJobStore(secured.address, **options, **PATIENT))
        run_marker(scheduler, runs)
        scheduler.shutdown()


def test_a_wrong_token_or_ca_is_reported(secured):
    for ca, token, message in [
        (secured.ca, "wrong", "token"),
        (secured.wrong_ca, secured.token, "certificate"),
    ]:
        store = PyraftJobStore(secured.address, ca=ca, token=token, timeout=3)
        with pytest.raises(RaftError, match=message):
            store.get_all_jobs()
        store.shutdown()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"servers": None}, "either servers or client"),
        ({"client": object()}, "either servers or client"),
        ({"servers": None, "client": 5}, "client must be a pyraft.Client"),
        ({"prefix": ""}, "prefix must be"),
        ({"ttl": "soon"}, "ttl must be between"),
        ({"timeout": 0}, "timeout must be between"),
        ({"tls": True}, "tls must be"),
        ({"url": "x"}, "unknown pyraft option 'url'"),
    ],
)
def test_an_invalid_setting_is_named(options, message):
    with pytest.raises(ConfigError, match=message):
        PyraftJobStore(**{"servers": free_addresses(1), **options})


def test_connection_settings_are_rejected_with_an_existing_client():
    with (
        Client(free_addresses(1)) as client,
        pytest.raises(ConfigError, match="token, ttl cannot be set here"),
    ):
        PyraftJobStore(client, token="secret", ttl=5)


def test_the_example_in_the_docs_runs(address, tmp_path):
    assert "report" in run_example("apscheduler", address, tmp_path)
