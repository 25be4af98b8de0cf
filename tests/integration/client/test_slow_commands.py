"""A client keeps its session and its locks while its commands take longer than the TTL."""

import threading

from pyraft import Client, Store
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running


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
