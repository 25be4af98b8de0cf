"""Asks a server something on a thread of its own program, as that program would, and waits for the answer.

Lets a leader send its newest snapshot to a server at any moment, whether that needs it or not.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from ...configuration import Server
from ...errors import NothingNewToSnapshotError, RaftError, TransportError
from ...messages import InstallSnapshotRequest
from ...raft import Raft
from ..checkers.futures import Kind
from ..sim.runtime import SimSignal
from ..sim.server import SimServer
from .cluster import BaseCluster

Question = Callable[["Raft"], "Future[Any]"]
"""Makes a future, as ``lambda raft: raft.verify_leader()``."""


class Reply:
    """What became of one question.

    Attributes:
        future: what the question made, if it did.
        error: None once it succeeded; TimeoutError while there is no answer.
        looked: what ``look`` returned.
        is_overtaken: between the answer and the end of ``look`` the state machine began to take another state.
        asked_at: the instant of the question.
        looked_at: the instant at which ``look`` had returned, 0 before.
    """

    def __init__(self) -> None:
        self.future: Any = None
        self.value: Any = None
        self.error: BaseException | None = TransportError("connection refused")
        self.looked: Any = None
        self.is_overtaken = False
        self.asked_at = 0.0
        self.looked_at = 0.0


def ask(
    cluster: BaseCluster,
    server: SimServer,
    kind: Kind,
    question: Question,
    patience: float,
    target: str | None = None,
    look: Callable[[], Any] = lambda: None,
) -> Reply:
    """Ask ``question`` on a thread of ``server``'s process; the judge looks at the answer.

    Returns within ``patience`` virtual seconds and a little, whatever happens to the server.

    Args:
        target: who is to lead, of a transfer.
        look: called on that thread at once when the answer is a success.
    """
    reply = Reply()
    raft = server.raft
    if raft is None or not server.is_up:
        return reply
    over = SimSignal(cluster.world)
    server.callers[over] = None

    def work() -> None:
        reply.asked_at, reply.error = cluster.now, TimeoutError("no answer")
        asked = cluster.checker.questions.asking(server, kind, target)
        try:
            reply.future = future = question(raft)
            cluster.checker.questions.asked(asked, future)
            reply.value = future.result(patience)
            reply.looked = look()
            reply.looked_at = cluster.now
            reply.is_overtaken = asked.is_done and asked.restores != cluster.checker.seen(server.id).restores
            reply.error = None
        except Exception as error:
            reply.error = error
        over.set()

    cluster.scheduler.spawn(f"user-{server.id}-{kind.value}", work, server.group)
    if not over.wait(patience + 1.0) and not reply.asked_at:
        reply.error = TimeoutError("no answer")  # that thread stands still, and may ask when it goes on
    server.callers.pop(over, None)
    return reply


class Taken:
    """Whether the snapshot that is to be sent is there."""

    is_due = False


def spawn_sender(cluster: BaseCluster, leader: SimServer, peer: SimServer, after: float = 0.0) -> Taken:
    """Let the leader take a snapshot and send it ``after`` so long; return what tells when it is taken."""
    taken, raft = Taken(), leader.raft
    if raft is None or not leader.is_serving:
        return taken
    work = partial(_send, cluster, raft, peer, taken, after)
    cluster.scheduler.spawn(f"user-{leader.id}-snapshot", work, leader.group)
    return taken


def _send(cluster: BaseCluster, raft: Raft, peer: SimServer, taken: Taken, after: float) -> None:
    """On a thread of the leader's process."""
    node = raft._node.context
    leadership = node.leadership
    if leadership is None:
        return
    with suppress(RaftError, TimeoutError):
        with suppress(NothingNewToSnapshotError):
            raft.snapshot().result(3.0)
        meta, source = node.snapshots.open_newest()
        taken.is_due = True
        cluster.scheduler.sleep(after)
        request = InstallSnapshotRequest(
            node.header,
            leadership.term,
            meta.index,
            meta.term,
            meta.configuration,
            meta.configuration_index,
            meta.size,
            lineage=meta.lineage,
        )
        with source:
            if leadership.alive:
                to = Server(peer.id, peer.address)
                node.transport.install_snapshot(to, request, source, 5.0, lambda: False)
