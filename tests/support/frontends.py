"""A ``Frontend`` that serves on another thread, and the requests to it."""

import asyncio
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from unittest import mock

import httpx2
from websockets.sync.client import connect

from pyraft._util.grace import GRACE
from pyraft.server import frontend as frontend_module
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses


class Served:
    """The port of a ``Frontend``. ``runner`` is its web server, and ``ended`` is the future of ``serve``."""

    def __init__(self, ca):
        self.address = self.clients = free_addresses(1)[0]
        self.ca, self.loop, self.stopping = ca, asyncio.new_event_loop(), asyncio.Event()

    def context(self, certificate=None):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.ca.decode())
        if certificate:
            context.load_cert_chain(*certificate)
        return context

    def send(self, request, token=None, certificate=None, **headers):
        method, path = request.split()
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        url = f"http{'s' if self.ca else ''}://{self.address}{path}"
        options = {
            "verify": self.ca and self.context(certificate),
            "timeout": WAIT_TIMEOUT,
            "trust_env": False,
        }
        return httpx2.request(method, url, headers=headers, **options)

    def connect(self, token=None, certificate=None, path="/socket", **headers):
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        return connect(
            f"ws{'s' if self.ca else ''}://{self.address}{path}",
            ssl=self.context(certificate) if self.ca else None,
            additional_headers=headers,
            proxy=None,
        )

    def is_open(self):
        with suppress(httpx2.TransportError):
            return bool(self.send("GET /raft/v1/health"))

    def stop(self):
        self.loop.call_soon_threadsafe(self.stopping.set)

    def cancel(self):
        self.loop.call_soon_threadsafe(self.task.cancel)


@contextmanager
def serving(frontend, ca=b"", is_ready=Served.is_open, grace=2 * WAIT_TIMEOUT, host="127.0.0.1", **options):
    """Yield a ``Served``. ``grace`` stands for the argument of ``pyraft.run``."""

    def keep_runner(*arguments, create=frontend_module.application_server):
        served.runner = create(*arguments)
        return served.runner

    async def serve():
        served.task = asyncio.current_task()
        with GRACE.set(grace), suppress(asyncio.CancelledError):
            await frontend.serve(served.address.replace("127.0.0.1", host), served.stopping, **options)

    served = Served(ca)
    with ThreadPoolExecutor() as pool:
        try:
            with mock.patch.object(frontend_module, "application_server", keep_runner):
                served.ended = pool.submit(served.loop.run_until_complete, serve())
                eventually(lambda: served.ended.done() or is_ready(served))
            yield served
        finally:
            served.stop()
            try:
                served.ended.result(WAIT_TIMEOUT)
            finally:
                served.cancel()  # After a failure, the pool would otherwise wait forever.
    served.loop.close()
