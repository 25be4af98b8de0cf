"""The HTTP API: PUT and GET for keys, POST and DELETE for members."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from kvstore import encode_write
from member import TIMEOUT, wait

from pyraft import ConfigError, NotAppliedError, RaftError

# JSON escaping can make a value six times larger, and the result must fit in a log entry.
MAX_VALUE_BYTES = 256 * 1024


class Api(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, port, member, store):
        self.member = member
        self.store = store
        super().__init__(("127.0.0.1", port), Handler)  # loopback only: there is no authentication


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = 60  # seconds before an idle connection is closed
    server: Api

    def parse_request(self):
        """Refuse what a web page can make the user's browser send to a loopback port."""
        if not super().parse_request():
            return False
        host = self.headers.get("Host", "localhost").partition(":")[0].lower()
        if "Origin" in self.headers or host not in ("127.0.0.1", "localhost"):
            self.send_error(403, "Requests from web pages and for other hosts are not allowed")
            return False
        return True

    def do_GET(self):
        try:
            # Make the following read linearizable. This works on any member.
            self.server.member.raft.read_index(TIMEOUT).result()
        except RaftError as error:
            self._send_text(503, str(error))
            return
        value = self.server.store.get(self._target()[0])
        if value is None:
            self._send_text(404, "key not found")
        else:
            self._send(200, value)

    def do_PUT(self):
        key, _ = self._target()
        self._submit(lambda body: self.server.member.propose(encode_write(key, body)))

    def do_POST(self):
        self._submit(
            lambda body: self.server.member.add(
                self._member_id(), parse_address(body.decode(errors="replace"))
            )
        )

    def do_DELETE(self):
        self._submit(lambda body: self.server.member.remove(self._member_id()))

    def _submit(self, submit):
        """Submit the request and respond once it is committed.

        With ``?async=1``, respond immediately. A later failure is then not reported.
        """
        body = self._read_body()
        if body is None:
            return
        try:
            outcome = submit(body)
            if self._target()[1] != "async=1":
                wait(outcome)
        except ConfigError as error:
            self._send_text(400, str(error))
        except NotAppliedError as error:
            self._send_text(503, f"not applied, safe to retry: {error}")
        except RaftError as error:
            self._send_text(504, f"outcome unknown: {error}")
        else:
            self._send(204)

    def _target(self):
        """Return the key, including its leading slash, and the query string."""
        key, _, query = self.path.partition("?")
        return key, query

    def _member_id(self):
        id = self._target()[0].removeprefix("/")
        if not id.isdecimal():
            raise ConfigError(f"member ID must be a number, as in /4, got {id!r}; use PUT to set a key")
        return id

    def _read_body(self):
        """Return the request body, or send an error response and return None."""
        length = self.headers.get("Content-Length", "0")
        if "Transfer-Encoding" in self.headers or not length.isdecimal():
            error = 411, "the Content-Length header is required"
        elif int(length) > MAX_VALUE_BYTES:
            error = 413, f"a value must not exceed {MAX_VALUE_BYTES} bytes"
        else:
            body = self.rfile.read(int(length))
            if len(body) == int(length):
                return body
            error = 400, "the request body is incomplete"
        self.close_connection = True  # the unread body must not be parsed as the next request
        self._send_text(*error)
        return None

    def _send_text(self, status, text):
        self._send(status, f"{text}\n".encode())

    def _send(self, status, body=b""):
        self.send_response(status)
        if status != 204:
            self.send_header("Content-Length", str(len(body)))
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        """Disable the access log."""


def parse_address(url):
    """Convert a URL such as ``http://127.0.0.1:12379`` to ``host:port``. Raft validates the result."""
    return url.strip().removeprefix("http://").rstrip("/")
