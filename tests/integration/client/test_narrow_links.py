"""Tests that a large command crosses a narrow link, and that the client keeps its lock meanwhile."""

import socket
from contextlib import closing
from math import inf

import pytest

from pyraft import Client
from pyraft.client.http import transport
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.lossy_proxy import LossyProxy
from tests.support.ports import free_addresses

pytestmark = pytest.mark.slow

TTL, VALUE = 3, bytes(600_000)


@pytest.fixture
def proxies(tmp_path):
    with (
        running(tmp_path, size=1) as (server,),
        closing(LossyProxy(server.clients)) as first,
        closing(LossyProxy(server.clients)) as second,
    ):
        yield first, second


@pytest.mark.parametrize("send_buffer", [16_000, 1_000_000])
def test_an_upload_may_take_longer_than_the_ttl(proxies, send_buffer, monkeypatch):
    def connect(*args, connect=transport._connect_tcp):
        sock = connect(*args)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send_buffer)
        return sock

    monkeypatch.setattr(transport, "_connect_tcp", connect)
    proxies[0].rate = len(VALUE) / (1.5 * TTL)
    with Client(proxies[0].address, follow=False, ttl=TTL, timeout=WAIT_TIMEOUT) as client:
        hold = client.lock("lock").acquire().result()
        client.put("key", VALUE).result()
        hold.check()


def test_an_upload_leaves_a_silent_member_in_time(proxies):
    with Client([proxy.address for proxy in proxies], follow=False, timeout=60) as client:
        hold = client.lock("lock").acquire().result()
        (used,) = [
            proxy for proxy in proxies if proxy.address == str(client._context.session._retry.endpoint)
        ]
        used._lost = inf
        client.put("key", VALUE).result()
        hold.check()


def test_an_unreachable_member_does_not_get_every_keepalive(proxies, monkeypatch):
    monkeypatch.setattr("pyraft.client.session._UPLOAD_SHARE", 0.01)
    proxies[0].rate = 20_000
    with Client([proxies[0].address, *free_addresses(1)], follow=False, ttl=4, timeout=6) as client:
        hold = client.lock("lock").acquire().result()
        assert client.put("key", VALUE).exception()
        hold.check()
