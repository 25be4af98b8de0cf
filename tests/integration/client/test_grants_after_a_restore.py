"""Tests for the locks and queue items that clients hold while a backup is restored."""

import io
import sys

import pytest

from pyraft import LockLostError, SessionEndedError
from pyraft.client import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.lock_command import has_ended, start


@pytest.fixture
def server(tmp_path):
    with running(tmp_path, size=1) as (server,):
        assert send_http(server, "PUT", "/v1/keys/colour", b"red").status == 204
        yield server


def backup_of(server):
    return send_http(server, "GET", "/v1/backup").body


def over_http(server, backup):
    assert send_http(server, "PUT", "/v1/backup", backup).status == 204


def through_raft(server, backup):
    server.raft.restore(io.BytesIO(backup)).result(WAIT_TIMEOUT)


@pytest.mark.parametrize("restore", [over_http, through_raft])
def test_a_holder_learns_of_the_loss_before_the_lock_is_granted_again(server, restore):
    with Client(server.clients, ttl=2) as first, Client(server.clients) as second:
        backup = backup_of(server)
        hold = first.lock("payroll").acquire().result(WAIT_TIMEOUT)
        restore(server, backup)

        other = second.lock("payroll").acquire().result(WAIT_TIMEOUT)

        with pytest.raises(LockLostError):
            hold.check()
        assert other.token > hold.token


@pytest.mark.parametrize("restore", [over_http, through_raft])
def test_acknowledging_an_earlier_job_does_not_consume_a_new_item(server, restore):
    with Client(server.clients, ttl=30) as worker, Client(server.clients) as sender:
        waiting = worker.queue("mails").take()
        eventually(lambda: server.fsm.fsm.waiting("mails"), "the worker waits")
        backup = backup_of(server)
        sender.queue("mails").put(b"to ann").result(WAIT_TIMEOUT)
        job = waiting.result(WAIT_TIMEOUT)
        restore(server, backup)

        with Client(server.clients) as later:
            later.queue("mails").put(b"to bob").result(WAIT_TIMEOUT)
            job.done().exception(WAIT_TIMEOUT)

            assert later.queue("mails").take(timeout=0).result(WAIT_TIMEOUT).item == b"to bob"


def test_waiter_from_the_backup_gets_session_ended_error(server):
    with Client(server.clients, ttl=2) as worker:
        waiting = worker.queue("mails").take()
        eventually(lambda: server.fsm.fsm.waiting("mails"), "the worker waits")
        over_http(server, backup_of(server))

        assert isinstance(waiting.exception(WAIT_TIMEOUT), SessionEndedError)
        worker.queue("mails").put(b"to ann").result(WAIT_TIMEOUT)
        assert worker.queue("mails").take().result(WAIT_TIMEOUT).item == b"to ann"


def test_pyraft_lock_stops_its_child_before_the_lock_is_granted_again(server):
    backup = backup_of(server)
    program = "import os, time; print(os.getpid(), flush=True); time.sleep(600)"
    with (
        start(server, "--ttl", "3", "nightly", "--", sys.executable, "-c", program) as process,
        Client(server.clients) as client,
    ):
        try:
            pid = process.stdout.readline()
            over_http(server, backup)

            with client.lock("nightly"):
                assert has_ended(pid)
        finally:
            process.terminate()
