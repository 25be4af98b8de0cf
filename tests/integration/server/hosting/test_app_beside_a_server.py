"""An ``App`` on the member of a ``Server`` follows that server's rules, and answers other members for it."""

from contextlib import ExitStack, closing

import pytest

from pyraft import Replicated, Sessions, command
from pyraft.server import App, Server
from pyraft.store import encode_call
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, eventually, start_single_server
from tests.support.offline_commands import pyraft

pytestmark = pytest.mark.quick


class First(Replicated):
    @command
    def rule(self) -> int:
        return 1


class Second(First, version=2, previous=First, compatible_with=1):
    def migrate(self, old): ...

    @command
    def rule(self) -> int:
        return 2


@pytest.mark.parametrize("is_held", [True, False])
@pytest.mark.parametrize("is_started", [True, False], ids=["server first", "app first"])
def test_app_holds_migrations_if_the_server_does(tmp_path, is_started, is_held):
    def new_server(fsm):
        options = {
            "transport": InmemTransport(InmemNetwork(), "a"),
            "bootstrap": {"n1": "a"},
            "config": config(),
        }
        return Server(tmp_path, id="n1", clients="127.0.0.1:0", fsm=fsm, hold_migrations=is_held, **options)

    with new_server(First()) as server:
        server.client(timeout=WAIT_TIMEOUT).call(First.rule).result()
    server, call, expected = new_server(Second()), encode_call(Second.rule), 1 if is_held else 2
    if is_started:
        server.start()
    with closing(App(server.raft, server.fsm, insecure=True)) as app, server:
        client = server.client(timeout=WAIT_TIMEOUT)
        client.call(First.rule).result()
        app.gateway.apply(call, WAIT_TIMEOUT).result()
        assert client.call(First.rule).result() == expected

        app.close()  # The server checks direct calls again.
        server.raft.apply(call, WAIT_TIMEOUT).result()
        assert client.call(First.rule).result() == expected
        client.migrate().result()
        assert client.call(First.rule).result() == 2


def test_last_app_removes_its_hooks():
    with start_single_server(fsm := Sessions(First())) as raft:
        for app in [App(raft, fsm, insecure=True), App(raft, fsm, insecure=True)]:
            assert raft._node.gateway_channel.rpc.handler
            app.close()
        assert not raft._node.gateway_channel.rpc.handler
        assert raft._guard  # It belongs to the duties.


@pytest.fixture
def network():
    return InmemNetwork()


@pytest.fixture
def start(tmp_path, network):
    """A function that starts one of three members in a given folder, with an ``App`` beside its ``Server``."""

    def start(id, folder="first", **options):
        options = options or {"bootstrap": {id: id for id in ("n1", "n2", "n3")}}
        options |= {"transport": InmemTransport(network, id), "config": config(), "clients": "127.0.0.1:0"}
        server = stack.enter_context(Server(tmp_path / f"{id}-{folder}", id=id, **options))
        stack.enter_context(closing(App(server.raft, server.fsm, insecure=True)))
        return server

    with ExitStack() as stack:
        yield start


def test_member_joins_again_after_the_loss_of_its_disk(start, network):
    first, _, third = map(start, ["n1", "n2", "n3"])
    first.client(timeout=WAIT_TIMEOUT).put("colour", b"red").result()
    third.stop()
    before = first.raft.status().configuration_index

    network.delay(lambda sender, _: 0.2 * (sender == "n3"))  # The App must exist before the leader asks.
    start("n3", "second", join=["n1", "n2"])
    network.delay(0)

    eventually(lambda: first.raft.status().configuration_index > before)
    eventually(lambda: first.raft.status().configuration.is_voter("n3"))


def test_follower_forwards_a_restore(start, tmp_path, capsys):
    servers = [*map(start, ["n1", "n2", "n3"])]
    for server in servers:
        server.raft.read_index(WAIT_TIMEOUT).result()
    follower = next(each for each in servers if each.raft.leader_id != each.raft.config.local_id)
    follower.raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)

    pyraft(capsys, "restore", tmp_path / "backup", "--yes", "--servers", follower.clients)
