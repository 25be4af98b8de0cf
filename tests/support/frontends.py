"""A ``Frontend`` that serves on another thread, and the requests to it."""

import asyncio
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import httpx2
from websockets.sync.client import connect

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses


class Served:
    def __init__(self, ca):
        (self.address,) = free_addresses(1)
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

    def connect(self, token, certificate=None):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return connect(
            f"wss://{self.address}/socket",
            ssl=self.context(certificate),
            additional_headers=headers,
            proxy=None,
        )

    def is_open(self):
        with suppress(httpx2.TransportError):
            return bool(self.send("GET /raft/v1/health"))

    def stop(self):
        self.loop.call_soon_threadsafe(self.stopping.set)


@contextmanager
def serving(frontend, ca=b"", is_ready=Served.is_open, **options):
    served = Served(ca)
    with ThreadPoolExecutor() as pool:
        ended = pool.submit(
            served.loop.run_until_complete, frontend.serve(served.address, served.stopping, **options)
        )
        try:
            eventually(lambda: ended.done() or is_ready(served))
            yield served
        finally:
            served.stop()
            ended.result(WAIT_TIMEOUT)
            served.loop.close()
