"""A ``Server`` on the application's own stores and transport."""

import socket

import pytest

from pyraft import ConfigError
from pyraft.logstore import InmemStore
from pyraft.server import Server
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, config


def server(home, network, id, **options):
    options = {"clients": "127.0.0.1:0", "log_store": InmemStore(), **options}
    options.setdefault("transport", InmemTransport(network, f"bus://{id}"))
    return Server(home / id, id=id, config=config(), **options)


@pytest.mark.slow
def test_member_joins_and_forwards(tmp_path):
    network = InmemNetwork()
    parts = {"log_store": InmemStore(), "stable_store": InmemStore(), "snapshot_store": InmemSnapshotStore()}
    with server(tmp_path, network, "n1", bootstrap={"n1": "bus://n1"}, **parts) as first:
        first.client(timeout=WAIT_TIMEOUT).put("a", b"1").result()
        first.raft.snapshot().result(WAIT_TIMEOUT)
        with server(tmp_path, network, "n2", join="bus://n1") as second:
            second.client(timeout=WAIT_TIMEOUT).put("b", b"2").result()
            second.clients = "0.0.0.0:7100"
            assert second._about()["clients"] == f"{socket.gethostname()}:7100"
    assert parts["log_store"].last_index() and parts["snapshot_store"].list()
    assert parts["stable_store"].get(b"pyraft.owner").endswith(b" n1")


def test_unusable_arguments_are_rejected(tmp_path):
    mute = InmemTransport(InmemNetwork(), "mute")
    mute.carries_questions = False
    for options, text in [
        ({"transport": mute}, "supports Raft.ask"),
        ({"transport": InmemTransport}, "must be an instance"),
        ({"tls": make_tls(tmp_path, "ca")}, "tls cannot secure"),
        ({"join": "bus://n1"}, "own address"),
        ({"join": 7}, "join must be"),
        ({"address": "127.0.0.1:7000"}, "differs from the transport"),
    ]:
        with pytest.raises(ConfigError, match=text):
            server(tmp_path, InmemNetwork(), "n1", **options)
