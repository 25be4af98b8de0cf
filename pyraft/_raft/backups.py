"""Delay ``Raft.backup`` until a linearizable read shows that the state has every acknowledged write."""

from concurrent.futures import Future
from functools import partial
from typing import BinaryIO

from ..core.node import Node
from ..errors import ReadTimeoutError, UnsupportedProtocolError
from ..futures import RaftFuture, SnapshotFuture

_READ_SECONDS = 15.0
"""How long one attempt waits until a read index is known and applied."""


def start_when_current(node: Node, target: str | BinaryIO, future: SnapshotFuture) -> None:
    """Start the backup once the state machine has applied a new read index, or else fail ``future``."""
    # Import this on the caller's thread. A server's thread starts the backup, and must not import modules.
    from ..snapshots import backup_file  # noqa: F401

    context = node.context
    read: RaftFuture[int] = RaftFuture(context.runtime)
    read.add_done_callback(partial(_on_read, node, target, future, context.fsm.applied.index))
    node.reader.submit(read, context.runtime.now() + _READ_SECONDS)


def _on_read(
    node: Node, target: str | BinaryIO, future: SnapshotFuture, applied: int, read: Future[int]
) -> None:
    error = read.exception()
    if error is None:
        node.backups.start(target, future)
    # Wait again if the read has its index, and the state machine is working toward it. Progress alone is not enough:
    # a follower may keep receiving entries although it cannot reach the leader.
    elif (
        isinstance(error, ReadTimeoutError)
        and error._is_confirmed
        and node.context.fsm.applied.index > applied
    ):
        start_when_current(node, target, future)
    elif isinstance(error, ReadTimeoutError | UnsupportedProtocolError):
        future.try_set_exception(
            type(error)(
                f"no backup was written, because it might lack acknowledged writes: {error}. To save whatever "
                "this member has, pass allow_stale=True"
            )
        )
    else:
        future.try_set_exception(error)
