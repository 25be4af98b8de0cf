"""After a recovery that loses acknowledged entries, tokens keep rising.

n1 misses several terms, in which n2 and n3 grant locks and start a leader's task. Both are then lost.
"""

import shutil
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from pyraft import Client, ConflictError, LockTimeoutError, SessionEndedError
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.fencing import numbers_of
from tests.support.http_clusters import agreed_leader, running
from tests.support.ports import free_addresses
from tests.support.serve_processes import pyraft

GAP = 10**15
LONG_TTL = 600

pytestmark = pytest.mark.slow


def task_token(server):
    return next(server.raft.leaderships()).token


@pytest.fixture(scope="module")
def lost(tmp_path_factory):
    """The recovered directory of n1, and what the lost majority handed out."""
    home = tmp_path_factory.mktemp("lost")
    with running(home) as (survivor, *majority):
        early = majority[0].client(timeout=WAIT_TIMEOUT, ttl=LONG_TTL)
        early.lock("known").acquire().result()
        survivor.raft.read_index(WAIT_TIMEOUT).result()
        survivor.stop()
        term, numbers, tasks = survivor.raft.term, [], []
        for _ in range(3):
            leader = agreed_leader(majority)
            with leader.client(timeout=WAIT_TIMEOUT) as client:
                numbers += [numbers_of(client) for _ in range(5)]
            leader.raft.leadership_transfer().result()
            tasks.append(task_token(agreed_leader(majority)))
        assert agreed_leader(majority).raft.term >= term + 3
        early.lock("unknown").acquire().result()
    pyraft("recover", home / "n1", "--yes", "--no-copy")
    return SimpleNamespace(directory=home / "n1", numbers=numbers, tasks=tasks)


@pytest.fixture
def start(lost, tmp_path):
    """A function that returns the recovered member, on new ports each time."""
    shutil.copytree(lost.directory, tmp_path / "n1")
    return lambda: Server(
        tmp_path / "n1", id="n1", address=free_addresses(1)[0], clients="127.0.0.1:0", config=config()
    )


def test_locks_revisions_and_the_task_continue_above_the_lost_numbers(lost, start):
    highest = max(*lost.numbers[-1], *lost.tasks)
    with start() as server, server.client(timeout=WAIT_TIMEOUT) as client:
        first = task_token(server), *numbers_of(client)
        assert min(first) > GAP > highest
    with start() as server, server.client(timeout=WAIT_TIMEOUT) as client:
        assert min(task_token(server), *numbers_of(client)) > max(first)
        with pytest.raises(ConflictError):
            client.put("page", b"overwritten", expect=lost.numbers[-1][0]).result()


def test_only_a_lock_that_the_survivor_knew_waits_for_its_holder(start):
    """The operator must therefore wait for the longest TTL before the clients return."""
    with start() as server, server.client(timeout=WAIT_TIMEOUT) as client:
        with pytest.raises(LockTimeoutError):
            client.lock("known").acquire(timeout=0).result()
        assert client.lock("unknown").acquire(timeout=0).result().token > GAP


def test_clients_that_kept_running_lose_their_locks_and_continue_above_the_gap(tmp_path):
    """The survivor knows the first client's session, but not the second one's."""
    ports = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    with ExitStack() as stack:
        clients = [
            stack.enter_context(Client(",".join(ports.values()), timeout=WAIT_TIMEOUT, ttl=LONG_TTL))
            for _ in range(2)
        ]
        with running(tmp_path, each=lambda id: {"clients": ports[id]}) as (survivor, *majority):
            holds = [clients[0].lock("known").acquire().result()]
            survivor.raft.read_index(WAIT_TIMEOUT).result()
            survivor.stop()
            agreed_leader(majority)
            holds.append(clients[1].lock("unknown").acquire().result())
        pyraft("recover", tmp_path / "n1", "--yes", "--no-copy")

        def start(port):
            return Server(
                tmp_path / "n1", id="n1", address=free_addresses(1)[0], clients=port, config=config()
            )

        with start(ports["n1"]):
            for client, hold in zip(clients, holds, strict=True):
                with pytest.raises(SessionEndedError):
                    client.put("page", b"edit").result()
                eventually(hold.lost.done, "the holder has given up")
                assert min(numbers_of(client)) > GAP > hold.token
                client.close()
