"""Tests for a client that only some members reject, as during a rolling change of tokens or versions."""

import hashlib
from contextlib import ExitStack

import pytest

from pyraft import Client, ConfigError, NotAppliedError, ReadTimeoutError
from pyraft.server import AccessList
from pyraft.store._encoding.codec import pack
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports
from tests.support.scripted_http import Mock, commands_sent, opened

CLOSED = (401, 403, 404, 405, 421)


def rights_for(right, *tokens):
    return AccessList([(token, right, hashlib.sha256(token.encode()).hexdigest()) for token in tokens])


def test_one_member_that_accepts_the_new_token_is_enough(tmp_path):
    """n1 knows only the old token, and n2 grants the new token only read access."""
    rights = {
        "n1": rights_for("write", "old"),
        "n2": rights_for("read", "new"),
        "n3": rights_for("write", "new"),
    }
    with running(tmp_path, each=lambda id: {"rights": rights[id]}) as servers:
        addresses = [server.clients for server in servers]
        with ExitStack() as stack:
            clients = [
                stack.enter_context(Client(addresses, timeout=WAIT_TIMEOUT, token="new")) for _ in range(6)
            ]
            # Each client starts at a random server.
            counts = [client.add("count") for client in clients for _ in range(20)]
            assert sorted(future.result() for future in counts) == [*range(1, 121)]
            for client in clients:
                assert client.get("count").result().value == b"120"
                with client.watch() as watch:
                    assert next(watch).puts["count"].value == b"120"
                with client.lock("x"):
                    pass
        with Client(addresses, timeout=WAIT_TIMEOUT * 2, token="nobody's") as client:
            for future in (client.put("x", b"1"), client.get("x")):
                with pytest.raises(ConfigError, match="does not recognize the token"):
                    future.result(WAIT_TIMEOUT)
            with client.watch() as watch, pytest.raises(ConfigError, match="does not recognize the token"):
                next(watch)


def answer_all(method, path, body):
    return (200, pack([1, 5, [pack([0, 7])] * len(body[3])])) if body else opened(method, path, body)


@pytest.mark.parametrize("status", CLOSED)
def test_rejected_command_is_sent_once_to_a_member_that_accepts_it(status):
    def reject_commands(method, path, body):
        return (status, b"{}") if body else opened(method, path, body)

    closed, open_ = Mock(reject_commands), Mock(answer_all)
    with closed.running() as one, open_.running() as two:
        for _ in range(4):  # the client starts at a random server
            with Client([one, two], follow=False, timeout=WAIT_TIMEOUT) as client:
                assert client.put("x", b"1").result() == 7
    assert len(commands_sent(open_)) == 4


@pytest.mark.parametrize("status", CLOSED)
def test_client_retries_a_rejection_behind_a_load_balancer(status):
    def answer(method, path, body):
        return (status, b"{}") if len(balancer.heard) in (1, 3) else answer_all(method, path, body)

    balancer = Mock(answer)
    with balancer.running() as address, Client(address, follow=False, timeout=WAIT_TIMEOUT) as client:
        assert client.put("x", b"1").result() == 7


def test_timeout_error_includes_the_rejection_while_a_member_is_down():
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    rejecting = Mock(lambda *request: (401, b'{"error": "unknown caller"}'))
    with rejecting.running() as address, Client([address, unreachable], timeout=EXPIRING_TIMEOUT) as client:
        for future, kind in ((client.put("x", b"1"), NotAppliedError), (client.get("x"), ReadTimeoutError)):
            with pytest.raises(kind, match="unknown caller"):
                future.result(WAIT_TIMEOUT)


def test_rejection_becomes_final_if_the_other_members_stay_unreachable(monkeypatch):
    monkeypatch.setattr("pyraft.client.http.retry._DENIAL_GRACE_SECONDS", 0.2)
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    rejecting = Mock(lambda *request: (401, b'{"error": "unknown caller"}'))
    with rejecting.running() as address, Client([address, unreachable], timeout=WAIT_TIMEOUT * 2) as client:
        with client.watch() as watch, pytest.raises(ConfigError, match="unknown caller"):
            next(watch)
        for future in (client.put("x", b"1"), client.get("x")):
            with pytest.raises(ConfigError, match="unknown caller"):
                future.result(WAIT_TIMEOUT)


def test_rejected_release_is_retried_once_the_token_is_valid_again(tmp_path):
    """If a token is briefly missing from the token file, the session survives and would keep the lock."""
    rights = AccessList([("ann", "write", hashlib.sha256(b"ann").hexdigest())])
    others = AccessList([("bob", "write", hashlib.sha256(b"bob").hexdigest())])
    with running(tmp_path, size=1, rights=rights) as (server,):
        ann = Client(server.clients, token="ann", ttl=60)
        hold = ann.lock("x").acquire().result()
        known, rights._tokens = rights._tokens, others._tokens
        with pytest.raises(ConfigError, match="does not recognize the token"):
            hold.release().result()
        rights._tokens = known
        eventually(lambda: not server.fsm.fsm.holders("x"), "no holder or waiter remains")
        assert server.fsm.open
        ann.close()
