"""A directory does not silently switch between the store and a custom state machine."""

from functools import partial

import pytest

from pyraft import FSM, ConfigError, Replicated, Store, command
from pyraft.server import Server
from pyraft.store import commands, encode_call
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.ports import free_addresses

pytestmark = pytest.mark.slow

PUT = commands.write({"a": b"1"})


class Opaque(FSM):
    data = b""

    def apply(self, log):
        self.data += log.data

    def snapshot(self):
        return self.data

    def restore(self, source):
        self.data = source.read()


class Wrapper(FSM):
    def __init__(self):
        self.parts = {"keys": Store()}

    def apply(self, log):
        return self.parts["keys"].apply(log)

    def snapshot(self):
        return self.parts["keys"].snapshot()

    def restore(self, source):
        self.parts["keys"].restore(source)


class Subclass(Store):
    pass


class Counter(Replicated):
    def __init__(self):
        self.total = 0

    @command
    def add(self):
        self.total += 1


@pytest.fixture
def serve(tmp_path):
    (address,) = free_addresses(1)
    options = {"clients": "127.0.0.1:0", "bootstrap": {"n1": address}, "config": config(0.05)}
    return partial(Server, tmp_path, id="n1", address=address, **options)


def run(server, data=None, snapshot=False):
    with server:
        if data is not None:
            server.client(timeout=WAIT_TIMEOUT).apply(data).result()
        server.raft.wait_for_leader(WAIT_TIMEOUT)
        server.raft.read_index(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        if snapshot:
            server.raft.snapshot().result(WAIT_TIMEOUT)
        server.raft.shutdown().result(WAIT_TIMEOUT)  # Otherwise, the stop would take a snapshot too.
    return server.fsm.fsm


def files(directory):
    return {
        path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and "lock" not in path.name
    }


@pytest.mark.parametrize("snapshot", [False, True], ids=["log", "snapshot"])
@pytest.mark.usefixtures("oldest_rules")  # Only a Store reads the snapshots of later cluster versions.
def test_store_does_not_gain_a_state_machine_that_would_lose_its_keys(serve, tmp_path, snapshot):
    run(serve(), PUT, snapshot)
    before = files(tmp_path)
    for options in {"fsm": Opaque()}, {"fsm": Opaque(), "store": True}, {"fsm": Counter()}:
        with pytest.raises(ConfigError, match="holds keys.*pyraft export.*pyraft import"):
            serve(**options)
    assert files(tmp_path) == before

    (tmp_path / "fsm.kind").unlink()  # As after an earlier release.
    for options in {"fsm": Opaque(), "store": True}, {"fsm": Counter()}:
        with pytest.raises(ConfigError, match="holds keys"):
            serve(**options)

    assert run(serve(fsm=Subclass())).get("a").value == b"1"
    assert run(serve(fsm=Wrapper())).parts["keys"].get("a").value == b"1"
    assert run(serve()).get("a").value == b"1"


@pytest.mark.parametrize("snapshot", [False, True], ids=["log", "snapshot"])
def test_store_does_not_replace_a_custom_state_machine(serve, tmp_path, snapshot):
    run(serve())  # A store without data may be replaced.
    run(serve(fsm=Counter()), encode_call(Counter.add), snapshot)
    for _ in "recorded", "from an earlier release":
        with pytest.raises(ConfigError, match="holds the state of a custom state machine"):
            serve()
        (tmp_path / "fsm.kind").unlink(missing_ok=True)

    assert run(serve(fsm=Counter())).total == 1


def test_state_machine_with_commands_like_those_of_the_store_keeps_starting(serve, tmp_path, caplog):
    run(serve(fsm=Opaque()), PUT)
    (tmp_path / "fsm.kind").unlink()

    assert run(serve(fsm=Opaque())).data == PUT
    assert run(serve(fsm=Opaque(), store=True)).data == PUT
    assert caplog.text.count("unless Opaque wrote its data") == 1
