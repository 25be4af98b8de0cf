"""A cluster of in-memory servers that run on real threads in the current process."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, wait
from contextlib import contextmanager
from tempfile import TemporaryDirectory

from ..config import Config
from ..configuration import Configuration
from ..errors import ConfigError
from ..fsm import FSM
from ..logstore.inmem import InmemStore
from ..raft import Raft, bootstrap_cluster
from ..snapshots.inmem import InmemSnapshotStore
from ..status import RaftState
from ..transport.inmem import InmemNetwork, InmemTransport

_MAX_SIZE = 100  # Each server needs several threads.
_START_TIMEOUT = 60.0


@contextmanager
def local_cluster[F: FSM](fsm_factory: Callable[[], F], size: int = 3) -> Iterator[list[Raft[F]]]:
    """Run a cluster in memory for the duration of a ``with`` block, and yield a list of its servers.

    The first server is the leader, and all of the others know it. The IDs, which are also the addresses, are
    "n1", "n2" and so on. An ``OnDiskFSM`` keeps its state in a temporary directory. Leaving the block shuts
    down the servers and deletes that directory.

    Use a plain ``with`` in a coroutine too. It blocks the event loop while the cluster starts and stops.

    Args:
        fsm_factory: A class or function that returns a new state machine for each server.
        size: The number of servers, from 1 to 100. All of them are voters.

    Raises:
        ConfigError: If an argument is invalid.
        ShutdownTimeoutError: On leaving the block, if a state machine or a callback does not return.
    """
    if not callable(fsm_factory):
        raise ConfigError(
            "fsm_factory must create a state machine for each server, got an instance of "
            f"{type(fsm_factory).__name__}. Pass a class or a function, without calling it"
        )
    if type(size) is not int or not 1 <= size <= _MAX_SIZE:
        raise ConfigError(f"size must be an integer between 1 and {_MAX_SIZE}, got {size!r}")
    members = Configuration.of_voters({f"n{n}": f"n{n}" for n in range(1, size + 1)})
    network = InmemNetwork()
    servers: list[Raft[F]] = []
    with TemporaryDirectory(prefix="pyraft-") as root:
        try:
            for member in members.servers:
                fsm, store = fsm_factory(), InmemStore()
                if any(fsm is raft._fsm for raft in servers):
                    raise ConfigError(
                        f"fsm_factory returned the same {type(fsm).__name__} twice, so it would apply each "
                        "command more than once. Create a new state machine in every call"
                    )
                # The longest lease that the default timeouts allow keeps the leader on a busy machine.
                config = Config(local_id=member.id, leader_lease_timeout=1.0)
                parts = store, store, InmemSnapshotStore(), InmemTransport(network, member.address)
                bootstrap_cluster(config, *parts, members)
                servers.append(Raft(config, fsm, *parts, state_directory=os.path.join(root, member.id)))
            # Start no election timer until every state machine has been opened, which can be slow.
            for raft in servers:
                raft.start()
            servers[0].campaign()
            # A read resolves once its server follows a leader. Unlike wait_for_leader() and result(), wait()
            # also blocks a thread that runs an event loop.
            reads = [raft.read_index(_START_TIMEOUT) for raft in servers]
            for read in wait(reads, return_when=FIRST_EXCEPTION).done:
                read.result()
            # Another server can win if the process stalls. The caller may modify this copy of the list.
            yield sorted(servers, key=lambda raft: raft.state is not RaftState.LEADER)
        finally:
            for stopped in wait([raft.shutdown() for raft in servers]).done:
                stopped.result()
