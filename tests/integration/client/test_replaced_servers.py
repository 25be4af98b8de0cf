"""Tests that clients keep working while every server of their cluster is replaced."""

from contextlib import ExitStack

import pytest

from pyraft import Client, LockTimeoutError
from pyraft.client.http import endpoints as known
from pyraft.server import Server
from pyraft.server.http import watch as watching
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports


def replace(stack, root, old, number, clients):
    """Add a server at a new address, wait until ``clients`` know it, then remove and stop ``old``."""
    id = f"m{number}"
    server = Server(
        root / id,
        id=id,
        address=f"127.0.0.1:{free_ports(1)[0]}",
        clients="127.0.0.1:0",
        join=old.clients,
        config=config(),
    )
    stack.enter_context(server)
    eventually(lambda: server.raft.status().configuration.is_voter(id), "the server is a voter")
    for client in clients:
        eventually(
            lambda client=client: server.clients in map(str, client._context.endpoints.all),
            "the client knows the new server",
        )
    gateway = server._app.gateway
    gateway.change("remove", old.raft.status().id, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)
    old.stop()
    return server


@pytest.mark.promise
def test_lock_watch_and_queue_survive_the_replacement_of_all_servers(tmp_path, monkeypatch):
    """Clients must discover new servers without waiting for the periodic member refresh."""
    monkeypatch.setattr(known, "_DISCOVERY_INTERVAL", 3600.0)
    monkeypatch.setattr(watching, "_KEEPALIVE_SECONDS", 0.5)
    with ExitStack() as stack:
        servers = stack.enter_context(running(tmp_path))
        ours, listener = [
            stack.enter_context(Client(servers[0].clients, timeout=WAIT_TIMEOUT)) for _ in range(2)
        ]
        hold = ours.lock("office").acquire().result()
        ours.queue("mails").put(b"first").result()
        watch = listener.watch("x")
        assert next(watch).puts == {}
        new = [replace(stack, tmp_path, old, number, [ours, listener]) for number, old in enumerate(servers)]

        revision = ours.put("x", b"1").result()
        assert watch._stream.next().result(WAIT_TIMEOUT).puts["x"].revision == revision
        hold.check()
        with Client(new[0].clients, timeout=WAIT_TIMEOUT) as theirs:
            with pytest.raises(LockTimeoutError):
                theirs.lock("office").acquire(timeout=0).result()
            hold.release().result()
            theirs.lock("office").acquire().result()
        assert ours.queue("mails").take().result().item == b"first"
