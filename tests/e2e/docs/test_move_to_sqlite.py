"""The steps from ``Replicated`` to ``SqliteFSM`` in docs/how-to/replicate-a-class.md, on clusters of three."""

import os
import shlex
import subprocess
import sys
from contextlib import ExitStack
from decimal import Decimal
from uuid import uuid4

import pytest

from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.doc_pages import BLOCKS
from tests.support.http_clusters import agreed_leader, running
from tests.support.ports import free_addresses
from tests.support.project import PROJECT

PAGE = [block for block in BLOCKS if "replicate-a-class" in block.place]
SHOP, MOVE = (block.code for block in PAGE if "class Shop(" in block.code or "class SqlShop(" in block.code)
EXPORT, LOAD = (block.code for block in PAGE if block.language == "sh")


def shell(script, **variables):
    program = f'pyraft() {{ {shlex.quote(sys.executable)} -m pyraft "$@"; }}\n{script}'
    variables["PYTHONPATH"] = str(PROJECT)
    done = subprocess.run(
        ["sh", "-ec", program],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=5 * WAIT_TIMEOUT,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.nightly
def test_the_steps_move_the_state_and_leave_behind_what_the_page_says(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = {"__name__": __name__}
    exec(SHOP.partition("\ndirectory, ")[0] + MOVE.partition("\nwith serve")[0], page)
    old, new, key = page["ExportingShop"], page["SqlShop"], uuid4()

    with running(tmp_path / "old", store=True, each=lambda id: {"fsm": old()}) as servers:
        client = agreed_leader(servers).client(timeout=WAIT_TIMEOUT)
        order = client.call_once("ann", key, old.place, Decimal("2.50")).result()
        client.put("colour", b"red").result()
        client.put("expiring", b"", ttl=3600).result()
        client.put("ephemeral", b"", bound=True).result()
        client.queue("mail").put(b"hello").result()
        token = client.lock("job").acquire().result().token
        last_index = agreed_leader(servers).raft.last_index

        page["export"](client, "shop.db")
        shell(EXPORT, OLD=",".join(server.clients for server in servers))

    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    with ExitStack() as stack:
        options = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config(allow_new_cluster=False)}
        servers = [
            stack.enter_context(Server(id, id=id, address=address, fsm=new(), store=True, **options))
            for id, address in members.items()
        ]
        shell(LOAD, NEW="n1")

        client = agreed_leader(servers).client(timeout=WAIT_TIMEOUT)
        assert client.call(new.get, order.id).result() == order
        assert client.call_once("ann", key, new.place, Decimal("2.50")).result().id != order.id
        colour = client.get("colour").result()
        assert colour.value == b"red"
        assert colour.revision > last_index
        assert 0 < client.get("expiring").result().ttl <= 3600
        assert client.get("ephemeral").result() is None
        assert client.lock("job").acquire().result().token > token
        assert client.queue("mail").size().result().ready == 0
        digests = agreed_leader(servers).raft.verify_state(WAIT_TIMEOUT).result().digests
        assert len(digests) == 3
        assert len(set(digests.values())) == 1
