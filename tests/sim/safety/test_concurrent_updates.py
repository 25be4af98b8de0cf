"""One client's updates of a key take turns, and each keeps its own outcome."""

import pytest

from pyraft import Config, NotAppliedError
from pyraft.client import turns
from tests.support.client_scripts import ClientScript


@pytest.fixture
def service():
    with ClientScript(3, 1, Config()) as service:
        service.prepare()
        yield service


def append(text):
    return lambda old: (old or b"") + text


def outcomes(service, start):
    """Return the type of the error of each future that ``start`` returns, or None for a success."""
    return service.call(
        lambda: [error and type(error) for error in [future.exception() for future in start()]]
    )


def value(service, client, key="key"):
    return service.call(lambda: client.get(key).result().value)


def test_concurrent_updates_take_one_entry_each_and_keep_their_order(service):
    client, raft = service.connect(), service.leader().raft
    for _ in range(2):  # The second burst finds what the first has left.
        before, start = raft.last_index, lambda: [client.update("key", append(bytes([n]))) for n in range(40)]
        assert outcomes(service, start) == [None] * 40
        assert raft.last_index - before <= 42
    assert value(service, client) == bytes(range(40)) * 2
    assert not client._context.update_turns._waiting


def test_the_turn_passes_on_after_an_exception_and_after_a_timeout(service):
    client, calls = service.connect(), []
    service.app.link.response_delay = 0.1

    def start():
        return [
            client.update("key", append(b"a")),
            client.update("key", lambda old: 1 / 0),
            client.with_timeout(0.05).update("key", calls.append),
            client.update("key", append(b"b")),
        ]

    assert outcomes(service, start) == [None, ZeroDivisionError, NotAppliedError, None]
    assert value(service, client) == b"ab" and not calls


def test_another_key_does_not_wait_and_too_many_waiters_are_rejected(service, monkeypatch):
    monkeypatch.setattr(turns, "_MAX_WAITING", 5)
    client = service.connect()

    def start():
        queued = [client.update("key", append(b"a")) for _ in range(6)]
        with pytest.raises(NotAppliedError, match="pending updates"):
            client.update("key", append(b"b"))
        client.update("other", append(b"a")).result()
        assert not queued[-1].done()
        return queued

    assert outcomes(service, start) == [None] * 6


def test_closing_waits_for_the_updates_but_leaving_fails_them(service):
    def start(client, count, end):
        futures = [client.update("key", append(b"a")) for _ in range(count)]
        end(client)
        return futures

    closing, leaving = service.connect(), service.connect()
    assert outcomes(service, lambda: start(closing, 5, lambda client: client.close())) == [None] * 5
    left = outcomes(service, lambda: start(leaving, 1000, lambda client: client.leave(1)))
    assert set(left[10:]) == {NotAppliedError}
    assert value(service, service.connect()) == b"a" * (5 + left.count(None))
