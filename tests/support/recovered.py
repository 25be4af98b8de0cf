"""A single server that goes through ``pyraft recover``, for clients that keep running meanwhile."""

from contextlib import contextmanager

from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_addresses
from tests.support.serve_processes import pyraft


@contextmanager
def recoverable(directory):
    """Yield the server's client address, and a function that recovers the server and waits for the gap."""
    address, clients = free_addresses(2)

    def start():
        server = Server(directory, id="n1", address=address, clients=clients, bootstrap={"n1": address})
        servers.append(server.__enter__())
        server.raft.read_index(WAIT_TIMEOUT).result()
        return server.raft.barrier().result(WAIT_TIMEOUT)

    def recover():
        servers.pop().stop()
        pyraft("recover", directory, "--yes", "--no-copy")
        index = start()
        assert index > 10**15
        return index

    servers = []
    try:
        start()
        yield clients, recover
    finally:
        for server in servers:
            server.stop()
