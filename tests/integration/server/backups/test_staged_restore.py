"""Tests that clients never see the state of a backup that the leader stages and then rolls back."""

import io
import json
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection
from threading import Event

import pytest

from pyraft import Log, RaftFuture, ReadTimeoutError, SnapshotFailedError
from pyraft.client import Client
from pyraft.server import Gateway
from pyraft.server.gateway.session_expiry import SessionExpiry, _StateConfirmed
from pyraft.server.http.watch import LeaderContact
from pyraft.store import Sessions, Store, commands
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.threads import in_thread


class FailingRestore:
    """A restore that the test pauses and then fails. The key is "old" in the backup and "new" on the server."""

    def __init__(self, server):
        self.server, self.is_staged, self.proceed = server, Event(), Event()
        send_http(server, "PUT", "/v1/keys/k", b"old")
        taken = server.raft.snapshot()
        self._meta = taken.result(WAIT_TIMEOUT)
        with taken.open() as source:
            self._state = source.read()
        assert send_http(server, "PUT", "/v1/keys/k", b"new").status == 204

    def take_a_later_backup(self):
        """Switch to a backup from another cluster with a higher index."""
        other, sink = Store(), io.BytesIO()
        other.apply_batch([Log(1000, 1, data=commands.write({"k": b"foreign"}))])
        other.snapshot().persist(sink)
        self._state = sink.getvalue()
        self._meta = replace(self._meta, index=1000, size=len(self._state))

    def begin(self):
        self._restored = self.server.raft.restore(self._meta, io.BytesIO(self._state))
        assert self.is_staged.wait(WAIT_TIMEOUT)

    def end(self):
        self.proceed.set()
        assert isinstance(self._restored.exception(WAIT_TIMEOUT), SnapshotFailedError)


@pytest.fixture
def staged(tmp_path, monkeypatch):
    restore = Sessions.restore

    def fail_first_restore(sessions, source):
        restore(sessions, source)
        if not staged.is_staged.is_set():
            staged.is_staged.set()
            staged.proceed.wait(WAIT_TIMEOUT)
            raise ValueError("not this one")

    monkeypatch.setattr(Sessions, "restore", fail_first_restore)
    with running(tmp_path, size=1) as (server,):
        staged = FailingRestore(server)
        yield staged
        staged.proceed.set()


def by_key(server):
    return send_http(server, "GET", "/v1/keys/k").body.decode()


def in_a_list(server):
    return send_http(server, "GET", "/v1/keys").json["keys"][0]["value"]


def by_a_client(server):
    with Client(server.clients) as client:
        return client.get("k").result(WAIT_TIMEOUT).value.decode()


@pytest.mark.parametrize("read", [by_key, in_a_list, by_a_client])
def test_read_overtaken_by_a_staged_restore_is_retried(staged, read, monkeypatch):
    refresh = Gateway.refresh

    def overtaken(gateway, max_age=0.0, timeout=10.0, *seen):
        if staged.is_staged.is_set():
            staged.proceed.set()
        fresh = refresh(gateway, max_age, timeout, *seen)
        if not staged.is_staged.is_set():
            eventually(fresh.done, "the read is confirmed")
            staged.begin()
        return fresh

    monkeypatch.setattr(Gateway, "refresh", overtaken)

    assert read(staged.server) == "new"
    staged.end()


@pytest.mark.usefixtures("specific_timeouts")
def test_read_that_times_out_during_a_restore_reports_the_reason(staged, monkeypatch):
    fresh = staged.server._app.gateway.refresh()
    fresh.result(WAIT_TIMEOUT)
    monkeypatch.setattr(Gateway, "refresh", lambda *_: fresh)
    monkeypatch.setattr(Gateway, "epoch", property(lambda _: object()))

    answer = send_http(staged.server, "GET", "/v1/keys/k?timeout=0.01")

    assert answer.status == 503 and b"replaced" in answer.body


def test_freshness_confirmed_before_a_staged_restore_does_not_carry_over(staged):
    staged.server._app.gateway.refresh().result(WAIT_TIMEOUT)
    staged.begin()

    with pytest.raises(ReadTimeoutError):
        staged.server._app.gateway.refresh(max_age=3600.0, timeout=0.01).result(WAIT_TIMEOUT)


def test_session_missing_from_a_staged_backup_is_not_reported_as_ended(staged, monkeypatch):
    gateway, checked, is_alive = staged.server._app.gateway, Event(), SessionExpiry.is_alive
    session = gateway.open_session(3600.0).result(WAIT_TIMEOUT).id
    gateway.do(session).result(WAIT_TIMEOUT)

    def watched(*arguments):
        verdict = is_alive(*arguments)
        checked.set()
        return verdict

    monkeypatch.setattr(SessionExpiry, "is_alive", watched)
    staged.begin()
    heard = gateway.do(session, timeout=WAIT_TIMEOUT)
    assert checked.wait(WAIT_TIMEOUT)
    staged.end()

    assert heard.exception(WAIT_TIMEOUT) is None


def test_expiry_in_flight_is_not_forgotten_during_a_slow_staged_restore(staged):
    gateway = staged.server._app.gateway
    session, keeper = gateway.open_session(3600.0).result(WAIT_TIMEOUT).id, gateway._sessions._expiry
    gateway.do(session).result(WAIT_TIMEOUT)
    keeper._expiring.add(session)
    late = RaftFuture(keeper._runtime)
    late.try_set_exception(ReadTimeoutError("the state machine is busy"))

    keeper._on_state_confirmed(_StateConfirmed(keeper._term, gateway.epoch, late))

    assert keeper._expiring == {session}


def test_watch_does_not_see_a_staged_backup(staged, monkeypatch):
    """The client would otherwise resume from the backup's index and keep the backup's keys permanently."""
    staged.take_a_later_backup()
    received, has_all, asks = [], LeaderContact.catch_up, Event()
    monkeypatch.setattr(LeaderContact, "catch_up", lambda contact: (asks.set(), has_all(contact))[1])
    host, port = staged.server.clients.rsplit(":", 1)
    with closing(HTTPConnection(host, int(port), timeout=WAIT_TIMEOUT)) as connection:
        connection.request("GET", "/v1/watch")
        events = (json.loads(line[5:]) for line in connection.getresponse() if line.startswith(b"data:"))
        assert next(events)["puts"][0]["value"] == "new"
        heard = in_thread(lambda: received.append(next(events)))

        asks.clear()
        staged.begin()
        eventually(lambda: received or asks.is_set(), "the watch has seen the backup")
        staged.end()

        assert heard() is None
    assert received[0]["whole"] and received[0]["puts"][0]["value"] == "new"
