"""In-process clusters that serve the HTTP API."""

import json
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection

from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually, settle
from tests.support.ports import free_ports


@contextmanager
def running(root, size=3, each=lambda id: {}, **options):
    """Yield the servers n1, n2, ... of a settled cluster. ``each(id)`` returns extra options for one server."""
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(size), 1)}
    with ExitStack() as stack:
        servers = [
            stack.enter_context(
                Server(
                    root / id,
                    id=id,
                    address=address,
                    bootstrap=members,
                    config=config(),
                    **{"clients": "127.0.0.1:0", "tls": False, **options, **each(id)},
                )
            )
            for id, address in members.items()
        ]
        agreed_leader(servers)
        yield servers
        for server in servers:  # The leader would wait a second for a successor that has just stopped.
            server._transfer_leadership = lambda: None


def agreed_leader(servers):
    """Wait until the cluster is settled and all servers name the same leader, and return it."""

    def find():
        leader = settle(server.raft for server in servers)
        is_agreed = {server.raft.leader_id for server in servers} == {leader.config.local_id}
        return [server for server in servers if is_agreed and server.raft is leader]

    return eventually(find, "the servers agree on a leader")[0]


def any_follower(servers):
    leader = agreed_leader(servers)
    return next(server for server in servers if server is not leader)


class HttpResult:
    def __init__(self, response):
        self.status = response.status
        self.headers = response.headers
        self.body = response.read()

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def revision(self):
        return int(self.headers["etag"].strip('"'))


def send_http(server, method, path, body=None, **headers):
    """Send one request on a new connection and return the response."""
    host, port = server.clients.rsplit(":", 1)
    connection = HTTPConnection(host, int(port), timeout=WAIT_TIMEOUT)
    try:
        connection.request(
            method, path, body, {name.replace("_", "-"): value for name, value in headers.items()}
        )
        return HttpResult(connection.getresponse())
    finally:
        connection.close()
