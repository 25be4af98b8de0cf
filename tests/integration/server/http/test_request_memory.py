"""Tests that a finished request does not depend on the garbage collector, which ``pyraft serve`` runs rarely."""

import gc
import weakref
from contextlib import closing
from http.client import HTTPConnection

from pyraft.server.http.messages import Request
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running


def test_failed_write_is_freed_without_a_garbage_collection(tmp_path, monkeypatch):
    requests = []
    close = Request.close

    def record(request):
        requests.append(weakref.ref(request))
        close(request)

    with running(tmp_path, 1) as (server,):
        monkeypatch.setattr(Request, "close", record)
        gc.disable()
        try:
            with closing(HTTPConnection(server.clients, timeout=WAIT_TIMEOUT)) as connection:
                connection.request("PUT", "/v1/keys/conflict", b"value", {"if-match": "99999"})
                assert connection.getresponse().status == 412
            (reference,) = requests
            eventually(lambda: reference() is None, "the request and its body are freed")
        finally:
            gc.enable()
