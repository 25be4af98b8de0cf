"""User restores, in which an operator replaces the state of the entire cluster with an external snapshot.

The linearizability checker models a restore as a single write to every key by an anonymous client.
"""

import io
import json
import random
from collections.abc import Callable
from functools import partial

from ...configuration import Configuration
from ...errors import NotAppliedError, SnapshotFailedError, StoreFullError, TransportError
from ...snapshots.backup_file import write_backup
from ...snapshots.base import SnapshotMeta
from ...store import Sessions
from ..checkers.futures import ApiCallKind
from ..checkers.linearizability import Restored
from ..harness.calls import ApiCallResult, call_api
from ..sim_kv import KvFsm, kv_inside
from .membership import RequestFault, _any_target
lazy from ...raft import Raft
lazy from ..cluster import SimCluster, SimServer

_RESPONSE_TIMEOUT = 6.0  # virtual seconds that an operator waits for a response
_NOT_APPLIED_ERRORS = (NotAppliedError, SnapshotFailedError, StoreFullError, TransportError)


def restore(
    cluster: SimCluster,
    server: SimServer,
    state: bytes,
    index: int = 0,
    read_takes: float = 0.0,
    unless: Callable[[], bool] = lambda: False,
    as_backup: bool = False,
) -> ApiCallResult:
    """Restore ``state`` from an application thread on ``server``, and wait for the result.

    Args:
        state: The contents of the snapshot.
        index: The snapshot's last index in the cluster that it came from.
        read_takes: Virtual seconds that each read of the snapshot takes.
        unless: A predicate that cancels the restore if it returns true. It is evaluated just before the call
            is made, which may be much later on a frozen server.
        as_backup: Whether to pass the snapshot in the file format of ``Raft.backup``.
    """
    meta = SnapshotMeta("outside", index, 1, Configuration(), 0, len(state))
    file = io.BytesIO()
    write_backup(meta, io.BytesIO(state), file)

    def call(raft: Raft) -> object:
        if unless():
            raise TransportError("restore skipped: the operator must repair the cluster first")
        if as_backup:
            return raft.restore(_SlowReader(cluster, file.getvalue(), read_takes), timeout=_RESPONSE_TIMEOUT)
        return raft.restore(meta, _SlowReader(cluster, state, read_takes), _RESPONSE_TIMEOUT)

    reply = call_api(cluster, server, ApiCallKind.RESTORE, call, _RESPONSE_TIMEOUT)  # type: ignore[arg-type]
    if (
        kv_inside(server.fsm) is not None
        and not isinstance(reply.error, _NOT_APPLIED_ERRORS)
        and state.endswith(b"}")  # not a state that draw_state has truncated
    ):
        completed_at = reply.observed_at if reply.error is None else float("inf")
        cluster.restores.append(Restored(json.loads(state), reply.called_at, completed_at))
    return reply


def draw_state(cluster: SimCluster, server: SimServer, rng: random.Random, value: str) -> bytes | None:
    """Return a random state to restore, or None if there is none.

    For ``KvFsm``, the state sets some keys to ``value``, which no client writes. For any other state machine,
    it is the contents of an existing snapshot.
    """
    if kv_inside(server.fsm) is not None:
        # The clients' keys are k0, k1 and so on for single operations, and b0, b1 and so on for bursts.
        keys = [f"{letter}{number}" for letter in "kb" for number in range(3) if rng.random() < 0.5]
        data = json.dumps(dict.fromkeys(keys, value)).encode()
        return data if rng.random() < 0.8 else data[:-1]  # truncated JSON, which the FSM cannot restore
    if (
        isinstance(server.fsm, Sessions)
        and server.fsm._side is not None  # Sessions(fsm, store=True) has added a Store
        and isinstance(server.fsm.fsm, KvFsm)
        and rng.random() < 0.3
    ):
        return b"{}"  # A backup from before the store was enabled.
    snapshots = [stored for other in cluster.servers.values() for stored in other.disk.snapshots]
    return rng.choice(snapshots).data if snapshots else None


class _SlowReader(io.BytesIO):
    def __init__(self, cluster: SimCluster, data: bytes, seconds: float) -> None:
        super().__init__(data)
        self._sleep = partial(cluster.scheduler.sleep, seconds)

    def read(self, size: int | None = -1) -> bytes:
        self._sleep()
        return super().read(size)


class Restores(RequestFault):
    """Operators perform user restores, including during leader changes.

    A leader that fails before its restore commits effectively loses its disk, so no restore is requested
    unless the cluster can survive the loss of another server.
    """

    name = "restores"
    max_threads = 1
    intervals = (0.5, 2.0)

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._number = 0

    def send_request(self, cluster: SimCluster, name: str, rng: random.Random) -> None:
        server = _any_target(cluster, rng)
        self._number += 1
        state = draw_state(cluster, server, rng, f"restored.{self._number}")
        if state is None:
            return
        index = rng.choice([0, server.disk.last_index + rng.randint(0, 3)])
        read_takes = rng.choice([0.0, 0.001, 0.1])
        restore(
            cluster,
            server,
            state,
            index,
            read_takes,
            unless=lambda: not cluster.checker.can_lose_disk(),
            as_backup=rng.random() < 0.5,
        )
