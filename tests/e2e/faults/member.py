"""A member whose state machine hangs from SIGUSR1 until SIGUSR2.

``serve ...`` runs ``pyraft serve``. ``open DIR ID CLIENTS MEMBERS`` runs ``Raft.open`` over gRPC, behind the
few routes of the HTTP API that the scenarios use.
"""

import json
import logging
import signal
import sys
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread
from typing import Any

from pyraft import Config, NotAppliedError, Raft, RaftError, Store, cli
from pyraft.testing.sim_kv import KvFsm, encode_command

TIMEOUT = 10.0  # The default of the HTTP API.


def hang_on_signal(cls: type, method: str) -> None:
    released, apply = Event(), getattr(cls, method)
    released.set()
    signal.signal(signal.SIGUSR1, lambda *_: released.clear())
    signal.signal(signal.SIGUSR2, lambda *_: released.set())

    def apply_once_released(*arguments: Any) -> Any:
        released.wait()
        return apply(*arguments)

    setattr(cls, method, apply_once_released)


class Handler(BaseHTTPRequestHandler):
    raft: Raft[KvFsm]

    def do_GET(self) -> None:
        try:
            status, text = self.run(self.path.removeprefix("/v1/keys/"))
        except RaftError as error:
            status, text = 503 if isinstance(error, NotAppliedError) else 504, repr(error)
        with suppress(ConnectionError):
            self.wfile.write(
                f"HTTP/1.0 {status} -\r\ncontent-length: {len(text.encode())}\r\n\r\n{text}".encode()
            )

    do_PUT = do_GET

    def run(self, key: str) -> tuple[int, str]:
        if self.path.startswith("/v1/status"):
            status = self.raft.status()
            fields = {"role": status.state.name.lower(), "term": status.term, "wrong": status.problems}
            return 200, json.dumps(fields | {"healthy": not status.problems})
        if self.command == "PUT":
            body = self.rfile.read(int(self.headers["content-length"])).decode()
            self.raft.apply(encode_command(key, ("put", body)), TIMEOUT, forward=True).result()
            return 204, ""
        value = self.raft.read(lambda fsm: fsm.data.get(key), TIMEOUT).result()
        return (404, "") if value is None else (200, value)


def run_library(path: str, id: str, clients: str, members: str) -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    bootstrap = dict(pair.split("=") for pair in members.split(","))
    host, port = clients.split(":")
    with Raft.open(
        path,
        id=id,
        address=bootstrap[id],
        fsm=KvFsm(),
        bootstrap=bootstrap,
        tls=False,
        config=Config(allow_new_cluster=True),
    ) as Handler.raft:
        ThreadingHTTPServer.request_queue_size = 128
        Thread(target=ThreadingHTTPServer((host, int(port)), Handler).serve_forever, daemon=True).start()
        with suppress(SystemExit):
            Handler.raft.wait_stopped()
        Handler.raft.leadership_transfer().exception()


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        hang_on_signal(Store, "apply_batch")
        sys.exit(cli.main(sys.argv[1:]))
    hang_on_signal(KvFsm, "apply")
    run_library(*sys.argv[2:])
