"""A transport over HTTP, using only the standard library.

    Raft.open("data/n1", id="n1", fsm=fsm, bootstrap=members, transport=HttpTransport("127.0.0.1:7001"))

It has no authentication or encryption, so it listens only on loopback. With tls=False it listens anywhere, and
anyone who reaches it controls the cluster.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from threading import Thread

from pyraft import ConfigError, NotDeliveredError, TransportError
from pyraft.transport import BytesTransport


class Listener(ThreadingHTTPServer):
    request_queue_size = 128  # The default backlog of 5 drops connections under load.
    handler: Callable[[bytes], bytes]


class Post(BaseHTTPRequestHandler):
    server: Listener
    timeout = 30  # Seconds after which a silent connection is dropped.

    def do_POST(self):
        with suppress(OSError, ValueError, TransportError):  # Hang up on a bad request or a lost peer.
            size = int(self.headers.get("Content-Length", 0))
            # A web page can make a browser post to a loopback port, but not without an Origin header.
            if 0 < size <= BytesTransport.MAX_BYTES and "Origin" not in self.headers:
                response = self.server.handler(self.rfile.read(size))
                self.send_response_only(200)
                self.send_header("Content-Length", str(len(response)))
                self.end_headers()
                self.wfile.write(response)


class HttpTransport(BytesTransport):
    def __init__(self, address, *, tls=None):
        host, port = address.rsplit(":", 1)
        self.server = Listener((host, int(port)), Post)
        if tls is not False and not ip_address(self.server.socket.getsockname()[0]).is_loopback:
            self.server.server_close()
            raise ConfigError(
                f"this transport has no TLS, so anyone who reaches {address} could read and change all data. "
                "Listen on loopback, or pass tls=False if only the members can reach that address"
            )
        self.thread = Thread(target=self.server.serve_forever, args=(0.05,), daemon=True)
        self.local_address = f"{host}:{self.server.server_port}"

    def listen(self, handler):
        self.server.handler = handler
        self.thread.start()

    def request(self, address, data, timeout):
        with closing(HTTPConnection(address, timeout=timeout)) as connection:
            try:
                connection.connect()
            except OSError as error:  # Only here is it certain that nothing was sent.
                raise NotDeliveredError(f"failed to connect: {error}") from error
            connection.request("POST", "/raft", data)
            with connection.getresponse() as response:
                return response.read(self.MAX_BYTES)

    def close(self):
        if self.thread.is_alive():
            self.server.shutdown()
        self.server.server_close()
