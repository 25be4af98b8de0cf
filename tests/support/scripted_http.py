"""A scripted HTTP server for tests of the client."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pyraft.store._encoding.codec import pack, unpack
from tests.support.clusters import WAIT_TIMEOUT

HANG_UP = -1, b""
"""The answer that closes the connection without a response."""


class Mock:
    """A scripted HTTP server.

    ``answer(method, path, body)`` returns the status and body of the response, ``HANG_UP``, or None to never respond.
    """

    def __init__(self, answer):
        self.answer, self.heard, self.is_over = answer, [], threading.Event()

    @contextmanager
    def running(self):
        mock = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                batch = unpack(body) if body else None
                has_commands = batch is not None and batch[3]  # a request without commands is a keepalive
                request = self.command, self.path.partition("?")[0], batch if has_commands else None
                if self.command != "GET":
                    mock.heard.append(request)
                status, answer = mock.answer(*request) or (0, b"")
                if (status, answer) == HANG_UP:
                    self.close_connection = True
                    return
                if not status:
                    mock.is_over.wait(WAIT_TIMEOUT)
                    return
                self.send_response(status)
                self.send_header("content-length", str(len(answer)))
                self.end_headers()
                self.wfile.write(answer)

            do_GET = do_DELETE = do_POST

            def log_message(self, *arguments):
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield f"127.0.0.1:{server.server_port}"
            finally:
                self.is_over.set()
                server.shutdown()


def opened(method, path, body):
    """Respond to requests that open or close a session, and to no others."""
    if (method, path) == ("POST", "/v1/sessions"):
        return 200, pack([1, 17, 1 << 20])
    return (204, b"") if method == "DELETE" else None


def commands_sent(mock):
    return [body for _, _, body in mock.heard if body is not None]
