"""``Client`` and the CLI share one HTTP layer, so they treat the same failure alike."""

import pytest

from pyraft import Client, OutcomeUnknownError
from pyraft.cli import main
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.http_proxies import BODIES, REFUSAL, Proxy, proxy
from tests.support.ports import free_ports


@pytest.mark.parametrize("status", [408, 429, 500, 502, 504])
def test_a_read_fails_over_after_a_gateway_error(status, capsys):
    with proxy(status) as broken, proxy(200, body=b"red") as working:
        assert main(["get", "colour", "--servers", f"{broken},{working}"]) == 0
    assert capsys.readouterr().out == "red"


def test_a_watch_survives_a_gateway_error(capsys):
    with proxy(502, 429, 504, 400, body=REFUSAL) as address:
        assert main(["watch", "--servers", address]) == 2
    assert capsys.readouterr().err.count("Retrying until interrupted") == 1


@pytest.mark.parametrize("status", [500, 504])
def test_a_write_does_not_fail_over_when_the_server_reports_an_unknown_outcome(status):
    with proxy(status, body=REFUSAL) as unsure, proxy(204) as working:
        assert main(["put", "colour", "red", "--servers", f"{unsure},{working}"]) == 4


def test_a_denial_is_final_when_the_other_servers_are_unreachable():
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    with proxy(401, body=REFUSAL) as denying:
        for servers in (f"{denying},{unreachable}", f"{unreachable},{denying}"):
            assert main(["get", "colour", "--servers", servers]) == 2


def test_a_truncated_value_is_not_printed(capsys):
    with proxy(200, body=b"half", missing=5) as address:
        assert main(["get", "colour", "--servers", address, "--timeout", "0.1"]) == 3
    assert not capsys.readouterr().out


class LosingProxy(Proxy):
    """A proxy that replaces the responses to a session's requests, but lets the session open."""

    def respond(self, method, path, body, headers):
        self.error = self.lost if path.startswith("/v1/sessions/") and method == "POST" else None
        return super().respond(method, path, body, headers)


@pytest.mark.parametrize("status", [400, 403, 413, 429, 503, 507])
def test_client_treats_an_imitated_rejection_as_an_unknown_outcome(tmp_path, status):
    with running(tmp_path, 1) as (server,), LosingProxy(server).running() as lossy:
        lossy.lost = None
        with Client(lossy.address, follow=False, timeout=WAIT_TIMEOUT) as client:
            client.put("opens the session", b"").result(WAIT_TIMEOUT)
            lossy.lost = status, BODIES["imitation"]
            with pytest.raises(OutcomeUnknownError):
                client.with_timeout(EXPIRING_TIMEOUT).add("hits").result(WAIT_TIMEOUT)
            lossy.lost = None
            # Reusing the first command's number would return its stored result and drop this write.
            assert client.add("hits", 10).result(WAIT_TIMEOUT) == 11
