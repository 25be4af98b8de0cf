"""Tests for ``Client.with_timeout``."""

import gc

import pytest

from pyraft import (
    Client,
    ClusterUnavailableError,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
)
from pyraft.store._encoding.codec import pack
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.ports import free_addresses
from tests.support.scripted_http import Mock, opened

LONGER_THAN_THE_TEST = 3600


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda client: client.get("k"), ReadTimeoutError),
        (lambda client: client.list(), ReadTimeoutError),
        (lambda client: client.update("k", lambda _: b""), ReadTimeoutError),
        (lambda client: client.put("k", b""), NotAppliedError),
        (lambda client: client.queue("q").put(b""), NotAppliedError),
        (lambda client: client.lock("l").holders(), ReadTimeoutError),
        (lambda client: client.lock("l").acquire(LONGER_THAN_THE_TEST), ClusterUnavailableError),
    ],
)
def test_a_call_fails_after_the_timeout_of_the_view(call, error):
    with Client(free_addresses(1), timeout=LONGER_THAN_THE_TEST) as client:
        assert isinstance(call(client.with_timeout(0.05)).exception(WAIT_TIMEOUT), error)


@pytest.mark.parametrize("seconds", [0, -1, None, "2", True, float("nan"), float("inf")])
def test_an_invalid_timeout_is_rejected(seconds):
    with Client(free_addresses(1)) as client, pytest.raises(ConfigError, match="timeout must be between"):
        client.with_timeout(seconds)


def test_a_view_shares_the_session_and_keeps_its_client_open(tmp_path):
    with running(tmp_path, size=1) as (server,):
        client = Client(server.clients, timeout=0.001)
        with client.with_timeout(WAIT_TIMEOUT) as view:
            view.put("ephemeral", b"", bound=True).result()
        view, context = view.with_timeout(WAIT_TIMEOUT), client._context
        del client
        gc.collect()
        assert view.get("ephemeral").result() is not None
        last = view.put("last", b"")
        context.close_and_wait()
        assert last.result(0) > 0


def test_a_command_is_not_sent_again_after_the_timeout_of_the_view():
    def answer(method, path, body):
        if body is None or any(b"first" in command for command in body[3]):
            return opened(method, path, body)
        return 200, pack([1, 5, [pack([0, 7])] * len(body[3])])

    mock = Mock(answer)
    with mock.running() as address, Client(address, timeout=LONGER_THAN_THE_TEST, follow=False) as client:
        assert client.put("opens the session", b"").result(WAIT_TIMEOUT) == 7
        error = client.with_timeout(0.3).put("first", b"").exception(WAIT_TIMEOUT)
        assert isinstance(error, OutcomeUnknownError | NotAppliedError)
        # Writes are sent in order, and the server hangs on every request that still has the first one.
        assert client.put("second", b"").result(WAIT_TIMEOUT) == 7
