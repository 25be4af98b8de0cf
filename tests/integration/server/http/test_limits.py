"""Tests that an overloaded server rejects requests immediately and does not apply them."""

from dataclasses import replace
from threading import Event

from pyraft import Store
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, send_http
from tests.support.ports import free_ports
from tests.support.threads import in_thread


class BlockingStore(Store):
    """A store that blocks in ``apply_batch`` until the test releases it."""

    def __init__(self):
        super().__init__()
        self.proceed = Event()

    def apply_batch(self, logs):
        self.proceed.wait(WAIT_TIMEOUT)
        return super().apply_batch(logs)


def test_write_is_rejected_before_its_timeout_when_the_queue_is_full(tmp_path, monkeypatch):
    # The server retries a rejected write until only this much of its timeout is left.
    monkeypatch.setattr("pyraft.server.gateway.proposals._RETRY_SECONDS", WAIT_TIMEOUT - 1)
    store, members = BlockingStore(), {"n1": f"127.0.0.1:{free_ports(1)[0]}"}
    few = replace(config(), max_proposals=1, max_uncommitted_entries=1)
    with Server(
        tmp_path,
        id="n1",
        address=members["n1"],
        clients="127.0.0.1:0",
        bootstrap=members,
        fsm=store,
        config=few,
    ) as server:
        agreed_leader([server])
        answers = []

        def put(number):
            answer = send_http(server, "PUT", f"/v1/keys/{number}?timeout={WAIT_TIMEOUT:g}", b"")
            answers.append((answer.status, answer.headers["retry-after"]))

        waiting = [in_thread(lambda number=number: put(number)) for number in range(6)]
        eventually(lambda: answers, "a write is rejected while the others wait")
        assert {*answers} == {(503, "1")}
        store.proceed.set()
        for joined in waiting:
            assert joined() is None
        done = [status for status, _ in answers if status == 204]
        assert 0 < len(done) < 6
        assert len(store.page().entries) == len(done)
