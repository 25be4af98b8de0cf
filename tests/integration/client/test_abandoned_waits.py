"""Tests that a wait with a done callback gives its grant back once the application has dropped it."""

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("servers"), size=1) as (server,):
        yield server


@pytest.mark.parametrize("kind", ["lock", "queue"])
def test_a_grant_that_no_callback_reads_is_given_back(server, kind):
    def wait(client):
        return client.lock("lock").acquire() if kind == "lock" else client.queue("jobs").take()

    with server.client(timeout=WAIT_TIMEOUT) as first, server.client(timeout=WAIT_TIMEOUT) as second:
        if kind == "queue":
            first.queue("jobs").put(b"job").result()
        hold, errors = wait(first).result(), []
        # A canceled asyncio.wrap_future leaves such a callback behind.
        wait(second).add_done_callback(lambda done: errors.append(done.exception()))
        hold.release().result()
        assert eventually(lambda: errors, "the abandoned wait is granted") == [None]
        assert wait(first).result(WAIT_TIMEOUT).token > hold.token
