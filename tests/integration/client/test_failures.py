"""Tests for client writes while servers crash, hang or reject requests."""

import pytest

from pyraft import (
    Client,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    SessionEndedError,
    StateFullError,
)
from pyraft.store._encoding.codec import pack
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.scripted_http import Mock, commands_sent, opened
from tests.support.serve_processes import servers  # noqa: F401  (a fixture)


def leader_of(client, processes):
    """Return the server process that the client considers the leader."""
    eventually(lambda: client._context.endpoints.leader, "the client knows the leader")
    port = client._context.endpoints.leader.port
    return next(process for process in processes if process.clients.endswith(f":{port}"))


@pytest.mark.nightly
def test_writes_are_applied_exactly_once_when_the_leader_is_killed(servers):  # noqa: F811
    with Client([servers[0].clients], timeout=WAIT_TIMEOUT) as client:
        before = [client.add("count") for _ in range(200)]
        assert before[-1].result() == 200
        eventually(lambda: len(client._context.endpoints.all) == 3, "the client knows the other members")
        leader = leader_of(client, servers)
        futures = []
        for number in range(600):
            futures.append(client.add("count"))
            futures.append(client.put(f"key/{number}", b"%d" % number, expect=0))
            if number == 300:
                futures[-1].result()
                leader.kill()
        assert [future.result() for future in futures[::2]] == list(range(201, 801))
        assert len({future.result() for future in futures[1::2]}) == 600  # a duplicate would cause a conflict
        assert len(client.list("key/").result()) == 600


def test_timed_out_command_has_unknown_outcome_and_is_not_resent():
    def answer(method, path, body):
        if body is None or len(commands_sent(mock)) == 1:
            return opened(method, path, body)
        return 200, pack([1, 5, [pack([0, 7])] * len(body[3])])

    mock = Mock(answer)
    with mock.running() as address, Client(address, timeout=WAIT_TIMEOUT, follow=False) as client:
        with pytest.raises(OutcomeUnknownError):
            client.with_timeout(EXPIRING_TIMEOUT).put("first", b"1").result(WAIT_TIMEOUT)
        eventually(lambda: len(commands_sent(mock)) > 1, "the sequence number is consumed")
        assert client.put("second", b"2").result(WAIT_TIMEOUT) == 7
    first, then, *_ = commands_sent(mock)
    assert first[:2] == then[:2] == [1, 1]
    assert b"first" in first[3][0]
    assert not any(b"first" in command for command in then[3])


def test_timed_out_acquire_is_reported_as_safe_to_retry():
    """The client releases a grant that arrives after the timeout."""
    with Mock(opened).running() as address, Client(address, timeout=0.3, follow=False) as client:
        for wait in (client.lock("x").acquire, client.queue("x").take, lambda: client.lock("x").acquire(9)):
            text = str(wait().exception(WAIT_TIMEOUT))
            while "nothing was changed" in text:  # the previous request is still in flight
                text = str(wait().exception(WAIT_TIMEOUT))
            assert "safe to retry" in text
            assert "only if" not in text


def test_new_session_is_not_opened_until_the_previous_one_is_closed():
    def answer(method, path, body):
        deletes = [one for one in mock.heard if one[0] == "DELETE"]
        if method == "DELETE":
            return (404, b"nothing of pyraft's") if len(deletes) < 3 else (204, b"")
        if body is None:
            return opened(method, path, body)
        return (200, pack([1, 5, [pack([0, 7])] * len(body[3])])) if deletes else None

    mock = Mock(answer)
    with mock.running() as address, Client(address, timeout=0.3, follow=False) as client:
        while not commands_sent(mock):
            client.apply(b"of a state machine of one's own").exception(WAIT_TIMEOUT)
        while client.put("next", b"").exception(WAIT_TIMEOUT) is not None:
            pass
    heard = [(method, path) for method, path, _ in mock.heard]
    ended = [address for address, (method, _) in enumerate(heard) if method == "DELETE"][2]
    assert ("POST", "/v1/sessions") not in heard[1:ended]


@pytest.mark.parametrize(
    "response",
    [
        (503, b"upstream connect error or reset before headers"),
        (503, b'{"status": 503, "error": "Service Unavailable"}'),
        (524, b"<html>a timeout occurred</html>"),
    ],
)
def test_proxy_error_response_means_unknown_outcome(response):
    def answer(method, path, body):
        return response if body else opened(method, path, body)

    mock = Mock(answer)
    with mock.running() as address, Client(address, timeout=0.3, follow=False) as client:
        while not commands_sent(mock):
            error = client.put("first", b"1").exception(WAIT_TIMEOUT)
        assert isinstance(error, OutcomeUnknownError)
        with pytest.raises((NotAppliedError, OutcomeUnknownError)):
            client.put("second", b"2").result(WAIT_TIMEOUT)
    for _, number, _, (first, *_), _ in commands_sent(mock):
        assert number == 1
        assert b"second" not in first  # it would receive the first command's result


def test_rejected_command_is_reported_as_not_applied():
    def answer(method, path, body):
        return (503, b'{"error": "busy"}') if body else opened(method, path, body)

    with (
        Mock(answer).running() as address,
        Client(address, timeout=EXPIRING_TIMEOUT) as client,
    ):
        # A command that is in flight when its timeout expires has an unknown outcome, so try several times.
        errors = (client.put("x", b"1").exception(WAIT_TIMEOUT) for _ in range(20))
        refused = next(error for error in errors if isinstance(error, NotAppliedError))
        assert "busy" in str(refused)


@pytest.mark.parametrize(
    ("status", "error"),
    [(401, ConfigError), (404, ConfigError), (507, StateFullError), (410, SessionEndedError)],
)
def test_non_retryable_status_fails_immediately(status, error):
    def answer(method, path, body):
        return (status, b"{}") if status == 507 or body else opened(method, path, body)

    with (
        Mock(answer).running() as address,
        Client(address, timeout=WAIT_TIMEOUT * 2) as client,
        pytest.raises(error),
    ):
        client.put("x", b"1").result(WAIT_TIMEOUT)


def test_rejected_command_does_not_fail_the_rest_of_its_batch():
    def answer(method, path, body):
        if body is None:
            return opened(method, path, body)
        bad = [number for number, command in enumerate(body[3], body[1]) if b"bad" in command]
        if bad:
            return 400, b'{"error": "it is bad", "number": %d}' % bad[0]
        return 200, pack([1, 5, [pack([0, body[1] + number]) for number in range(len(body[3]))]])

    with Mock(answer).running() as address, Client(address, timeout=WAIT_TIMEOUT) as client:
        futures = [client.put(key, b"") for key in ("good", "bad", "fine")]
        assert futures[0].result() == 1
        with pytest.raises(ConfigError, match="it is bad"):
            futures[1].result()
        assert futures[2].result() == 2  # sequence numbers have no gaps


def test_client_opens_a_new_session_after_the_previous_one_ends():
    def answer(method, path, body):
        if body is None:
            return opened(method, path, body)
        if len(commands_sent(mock)) == 1:
            return 410, b"{}"
        return 200, pack([1, 5, [pack([0, 7])] * len(body[3])])

    mock = Mock(answer)
    with mock.running() as address, Client(address, timeout=WAIT_TIMEOUT) as client:
        with pytest.raises(SessionEndedError, match="a Client opens automatically"):
            client.put("x", b"1").result()
        assert client.put("y", b"1").result() == 7


def test_calls_time_out_when_responses_are_not_in_pyraft_format():
    with (
        Mock(lambda *request: (200, b"<html>")).running() as address,
        Client(address, timeout=EXPIRING_TIMEOUT) as client,
    ):
        for future in (client.put("x", b"1"), client.get("x")):
            with pytest.raises((NotAppliedError, TimeoutError), match=r"not in pyraft's format|not applied"):
                future.result(WAIT_TIMEOUT)
