"""The files that sites copied from the manual at a7ec4a15 still work. Like users' copies, they are never edited."""

import importlib
import sys
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from pyraft import Client
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader
from tests.support.ports import free_addresses

COPIES = Path(__file__).parent / "programs/web_site"
NAMES = "once", "cluster", "seats"
DIGEST = "f6441a920df54dcd3c85e069631820d90fb4b5a073313fa3e057310281baf4fb"


@pytest.fixture
def copied(tmp_path, monkeypatch):
    """The copied modules with a running member, which ``start`` starts again."""

    def start():
        options = {"bootstrap": {"n1": peer}, "config": config(), "fsm": seats.Seats()}
        site.server = Server(tmp_path, id="n1", address=peer, clients=clients, **options)
        site.server.start()
        agreed_leader([site.server])

    peer, clients = free_addresses(2)
    for name in "PYRAFT_SERVERS", "PYRAFT_CA", "PYRAFT_TOKEN":
        monkeypatch.delenv(name, raising=False)
    for name in NAMES:
        monkeypatch.delitem(sys.modules, name, raising=False)  # The examples use some of these names.
    monkeypatch.syspath_prepend(COPIES)
    _, cluster, seats = map(importlib.import_module, NAMES)
    cluster.client.close()
    site = SimpleNamespace(cluster=cluster, Seats=seats.Seats, start=start)
    start()
    with Client(clients, timeout=WAIT_TIMEOUT, follow=False) as cluster.client:
        yield site
    site.server.stop()
    for name in NAMES:
        del sys.modules[name]


def test_the_copies_are_unchanged():
    code = "".join((COPIES / f"{name}.py").read_text(encoding="utf-8") for name in NAMES)
    assert sha256(code.encode()).hexdigest() == DIGEST


def test_repetition_refusal_and_other_values(copied):
    cluster, hold, first, second = copied.cluster, copied.Seats.hold, uuid4(), uuid4()
    assert [cluster.submit(1, first, hold, "a1", "ann") for _ in range(2)] == [1, 1]
    with pytest.raises(cluster.Refused, match="other values"):
        cluster.submit(1, first, hold, "a2", "ann")
    with pytest.raises(cluster.Refused, match="is taken"):
        cluster.submit(2, second, hold, "a1", "bob")

    assert cluster.submit(1, uuid4(), copied.Seats.refund, "a1", "ann") == "25.00"
    with pytest.raises(cluster.Refused, match="is taken"):
        cluster.submit(2, second, hold, "a1", "bob")
    assert cluster.ask(copied.Seats.taken) == []


def test_outage_sends_nothing_and_ends(copied):
    cluster, hold, key = copied.cluster, copied.Seats.hold, uuid4()
    assert cluster.submit(1, key, hold, "a1", "ann") == 1
    copied.server.stop()
    patient, cluster.client = cluster.client, cluster.client.with_timeout(0.2)
    with pytest.raises(cluster.Unavailable):
        cluster.ask(copied.Seats.taken)
    cluster.client = patient
    with pytest.raises(cluster.Unavailable) as raised:
        cluster.submit(1, uuid4(), hold, "a2", "ann")
    assert raised.value.__cause__ is None  # No call has failed.

    copied.start()
    eventually(lambda: not cluster.probe.is_alive(), "the outage has ended")
    assert cluster.submit(1, key, hold, "a1", "ann") == 1
    assert cluster.ask(copied.Seats.taken) == ["a1"]


def test_call_once_works_beside_the_copies_with_separate_keys(copied):
    cluster, hold, key = copied.cluster, copied.Seats.hold, uuid4()
    for _ in range(2):
        assert cluster.submit(1, key, hold, "a1", "ann") == 1
        assert cluster.client.call_once(1, key, hold, None, "a2", "ann").result() == 2
