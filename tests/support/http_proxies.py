"""HTTP proxies that lose responses, reject requests or rewrite paths."""

import json
import posixpath
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from urllib.parse import quote, unquote

from pyraft.cli import main
from tests.support.http_clusters import send_http

BODIES = {
    "empty": b"",
    "page": b"<html>error</html>",
    "gateway": b'{"error": "Service Unavailable", "message": "upstream reset"}',
    "list": b'["error"]',
    "imitation": b'{"error": "nothing was changed"}\n',
    "replay": b'{"error": "nothing was changed", "receipt": "0123456789abcdef 503"}\n',
}


class Proxy:
    """A proxy to ``server`` that replaces the response to each write with ``error``, a status and a body.

    Attributes:
        forwards_writes: If false, drop writes, which the client cannot distinguish from a lost response.
        allows_sessions: If false, reject sessions, so that the CLI cannot retry a write.
    """

    allows_sessions = True

    def __init__(self, server):
        self.server, self.writes = server, []
        self.error, self.forwards_writes = None, True

    def respond(self, method, path, body, headers):
        if path.startswith("/v1/sessions") and not self.allows_sessions:
            return 404, b"", {}
        is_write = method != "GET"
        if is_write:
            self.writes.append(path)
        if self.forwards_writes or not is_write:
            answer = send_http(self.server, method, path, body, **headers)
        if is_write and self.error:
            return *self.error, {"content-type": "application/json", "x-content-type-options": "nosniff"}
        kept = ("etag", "content-type", "pyraft-receipts", "pyraft-state")
        return (
            answer.status,
            answer.body,
            {name: answer.headers[name] for name in kept if name in answer.headers},
        )

    @contextmanager
    def running(self):
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                conditions = {name: value for name, value in self.headers.items() if name.startswith("if-")}
                status, content, headers = proxy.respond(self.command, self.path, body, conditions)
                self.send_response(status)
                for name, value in {**headers, "content-length": str(len(content))}.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(content)

            do_PUT = do_POST = do_DELETE = do_GET

            def log_message(self, *arguments):
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
            threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
            self.address = f"127.0.0.1:{listener.server_port}"
            try:
                yield self
            finally:
                listener.shutdown()

    def run(self, *arguments):
        return main([*arguments, "--servers", self.address])


@contextmanager
def proxy(*statuses, body=b"", kind="application/json", length=None, missing=0):
    """Run a fake proxy that responds with each status in turn and then repeats the last. Yield its address.

    With the body ``REFUSAL`` it acts as a cluster member, and adds a receipt if the request asks for one. It
    has no sessions, and health checks do not use up a status.
    """
    remaining = [*statuses]

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self):
            self.rfile.read(int(self.headers["content-length"]))
            self.do_GET()

        def do_DELETE(self):
            self.do_GET()

        def do_GET(self):
            if self.path == "/v1/health":
                return self.send_error(503)
            status, content = remaining.pop(0) if len(remaining) > 1 else remaining[0], body
            if body is REFUSAL and (nonce := re.search(r"receipt=(\w+)", self.path)):
                content = json.dumps(json.loads(body) | {"receipt": f"{nonce[1]} {status}"}).encode()
            self.send_response(status)
            self.send_header("location", "https://127.0.0.1/")
            self.send_header("content-type", kind)
            if length is None:
                self.send_header("content-length", str(len(content) + missing))
            else:
                self.send_header("transfer-encoding", length)
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *arguments):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


REFUSAL = b'{"error": "it says no"}'


class NormalizingProxy(Proxy):
    """A proxy that decodes the path, merges slashes and resolves dots, as nginx does."""

    def respond(self, method, path, body, headers):
        path, mark, query = path.partition("?")
        return super().respond(method, quote(posixpath.normpath(unquote(path))) + mark + query, body, headers)
