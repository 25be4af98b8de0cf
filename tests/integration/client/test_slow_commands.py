"""Slow commands and queries cost a client neither its locks nor the results of its other calls."""

import threading

from pyraft import Client, Store, query
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.scripted_http import Mock


def test_lock_is_renewed_while_a_command_is_being_applied(tmp_path):
    is_applying, may_finish = threading.Event(), threading.Event()

    class SlowStore(Store):
        def apply_batch(self, logs):
            if any(b"slow" in log.data for log in logs):
                is_applying.set()
                may_finish.wait()
            return super().apply_batch(logs)

    with running(tmp_path, 1, fsm=SlowStore()) as (server,), Client(server.clients, timeout=600) as client:
        hold, session = client.lock("door").acquire().result(), client._context.session

        def await_renewal():
            before = session.alive_until
            session.request_keepalive()
            eventually(lambda: session.alive_until > before, "the session is confirmed again")

        await_renewal()  # A new leader answers keepalives only once its state machine has caught up.
        written = client.put("slow", b"")
        try:
            assert is_applying.wait(WAIT_TIMEOUT)
            await_renewal()
        finally:
            may_finish.set()
        written.result()
        hold.check()


class Reports(SqliteFSM):
    def __init__(self):
        super().__init__()
        self.is_running, self.may_finish = threading.Event(), threading.Event()

    def execute(self, log):
        pass

    @query
    def report(self, is_slow: bool) -> int:
        if is_slow:
            self.is_running.set()
            self.may_finish.wait(2 * WAIT_TIMEOUT)
        return 1


def test_key_is_read_while_a_query_is_running(tmp_path):
    fsm = Reports()
    with (
        running(tmp_path, 1, fsm=fsm, store=True) as (server,),
        Client(server.clients, timeout=600) as client,
    ):
        client.put("key", b"1").result()
        slow = client.call(Reports.report, True)
        try:
            assert fsm.is_running.wait(WAIT_TIMEOUT)
            assert client.get("key").result(WAIT_TIMEOUT).value == b"1"
        finally:
            fsm.may_finish.set()
        assert slow.result() == 1


def test_slow_query_does_not_fail_the_queries_around_it(tmp_path):
    fsm = Reports()
    with running(tmp_path, 1, fsm=fsm) as (server,), Client(server.clients, timeout=8) as client:
        client.with_timeout(WAIT_TIMEOUT).call(Reports.report, False).result()
        before, slow, after = [client.call(Reports.report, is_slow) for is_slow in (False, True, False)]
        try:
            assert (before.result(), after.result(), slow.done()) == (1, 1, False)
        finally:
            fsm.may_finish.set()


def test_query_with_a_long_timeout_leaves_a_silent_server(tmp_path):
    with (
        Mock(lambda *_: None).running() as silent,
        running(tmp_path, 1, fsm=Reports()) as (server,),
        Client([silent, server.clients], timeout=4 * WAIT_TIMEOUT) as client,
    ):
        client._context.endpoints._start = 0
        assert client.call(Reports.report, False).result(WAIT_TIMEOUT) == 1
