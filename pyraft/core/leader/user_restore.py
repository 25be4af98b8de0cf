"""The leader replaces the state of the whole cluster by a snapshot from outside: disaster recovery.

Main thread only; the snap thread reads and writes the bytes.  The snapshot is given an index
that no entry has, so that no log reaches there: every follower must take the snapshot.
Until the no-op behind it is committed, the restored state is this server's alone.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Protocol

from ...errors import (
    AbortedByRestoreError,
    ConfigError,
    EnqueueTimeoutError,
    LeadershipLostError,
    LeadershipTransferInProgressError,
    NodeFailedError,
    RaftError,
    StorageError,
    StoreFullError,
)
from ...futures import RaftFuture
from ..context import NodeContext
from ..rules.election import LogPosition
from ..state.events import RestoreAsked, RestoreEnded, RestorePlace, RestoreRead, RestoreWritten


class RestoringLeader(Protocol):
    """What a restore needs of the leader."""

    def is_settled(self) -> bool:
        """Whether the configuration in force and an entry of this term are committed.

        A start relies on the latter, to know which snapshot nobody committed (restoring.check_reaches).
        """

    def is_handing_over(self) -> bool: ...

    def stand_on_snapshot(self, written: RestoreWritten, lost: Callable[[], RaftError]) -> None:
        """Give up the log for the snapshot, and append the no-op that finishes its future."""

    def take_commands(self) -> None:
        """Commands and reads that waited may go on."""


class ExternalRestore:
    """At most one at a time; commands and changes of membership wait meanwhile."""

    def __init__(self, node: NodeContext, leader: RestoringLeader) -> None:
        self._node = node
        self._leader = leader
        self._of: RaftFuture[None] | None = None
        self._deadline = inf
        self.hides_state = False  # our FSM may have what the others have not: nobody may read

    @property
    def is_active(self) -> bool:
        return self._of is not None

    @property
    def wake_at(self) -> float:
        return self._deadline

    def ask(self, event: RestoreAsked) -> None:
        """Say where the snapshot is to stand, and hold everything else back."""
        if self._leader.is_handing_over():
            event.answer(LeadershipTransferInProgressError(f"{self._node.id} is handing over its leadership"))
        elif self.is_active:
            event.answer(ConfigError("another restore is under way: wait for its end"))
        elif not self._leader.is_settled():
            event.answer(
                ConfigError(
                    "cannot restore a snapshot now: a configuration is not committed yet; try again in a moment"
                )
            )
        else:
            leadership = self._node.leadership
            assert leadership is not None
            leadership.is_readable = False  # until take_commands(): from now on our FSM may try the snapshot
            self._of = event.future
            self._deadline = inf if event.deadline is None else event.deadline
            state = self._node.state
            configurations = state.configurations
            place = LogPosition(state.ballot.term, max(state.log.last.index, event.meta.index) + 1)
            event.answer(
                RestorePlace(
                    place.index,
                    place.term,
                    configurations.latest,
                    configurations.latest_index,
                    state.log.checksum.after_restore(place, state.commit_index),
                )
            )

    def read(self, event: RestoreRead) -> None:
        """Our FSM is to try it: no read may see that before the others have it, or the old state is back."""
        if self._of is event.future:
            self.hides_state = True
            event.answer(None)
        else:
            event.answer(ConfigError("this restore was given up"))

    def written(self, event: RestoreWritten) -> None:
        """The bytes are on the disk, and our FSM has read them: complete the snapshot, and go on from there.

        Raises:
            StorageError: the disk failed; this server must stop.
        """
        if self._of is not event.future:
            event.answer(ConfigError("this restore was given up"))
            return
        node = self._node
        leadership = node.leadership
        assert leadership is not None
        # Complete only here, where this server leads: otherwise the next start would find a
        # snapshot that the cluster knows nothing of.
        leadership.write_began_at = node.runtime.now()
        try:
            event.sink.close()
            is_kept = node.snapshots.has(event.meta)
        except StoreFullError as error:  # nothing of it is there
            event.answer(error)
            self.end()
            return
        except Exception as error:
            # It may be there all the same, and from its index on this leader would write other things.
            failure = error if isinstance(error, NodeFailedError) else _unknown(error)
            event.answer(failure)
            raise failure from error
        finally:
            leadership.write_began_at = None
        if not is_kept:
            event.answer(StorageError("the snapshot store did not keep the snapshot: nothing has changed"))
            self.end()
            return
        node.log.warning(
            "restoring a snapshot from outside index=%d bytes=%d", event.meta.index, event.meta.size
        )
        self._of, self._deadline, self.hides_state = None, inf, False
        try:
            self._leader.stand_on_snapshot(event, _replaced)
        except NodeFailedError as error:
            event.answer(error)
            node.notifier.fail([event.future], _cut_off)
            raise
        event.answer(None)
        self._leader.take_commands()

    def leave(self, not_leading: Callable[[], RaftError]) -> None:
        """This server goes on, but does not lead any more."""
        if self._of is not None:
            self._node.notifier.fail([self._of], not_leading)
            self._node.snapshots.give_up_reading()

    def expire(self) -> None:
        """Let commands go on if the bytes take too long to come."""
        future = self._of
        if future is None or self._node.runtime.now() < self._deadline:
            return
        self._node.notifier.fail([future], _too_slow)
        self._node.snapshots.give_up_reading()
        self.end()

    def gave_up(self, event: RestoreEnded) -> None:
        """The bytes could not be read or written."""
        if self._of is event.future:
            self.end()

    def end(self) -> None:
        self._of, self._deadline, self.hides_state = None, inf, False
        self._leader.take_commands()


def _unknown(error: Exception) -> StorageError:
    return StorageError(
        f"the snapshot from outside could not be completed, and may be on the disk all the same: {error}"
    )


def _cut_off() -> LeadershipLostError:
    return LeadershipLostError(
        "this server stopped leading with the snapshot from outside on its disk: it may be the state of the cluster "
        "once it goes on. Read the state before restoring it again"
    )


def _too_slow() -> EnqueueTimeoutError:
    return EnqueueTimeoutError(
        "reading the snapshot took longer than the caller allowed: nothing has changed"
    )


def _replaced() -> AbortedByRestoreError:
    return AbortedByRestoreError(
        "a snapshot from outside replaced the log while the command was in flight: it may be on a majority and come "
        "back if this leader is lost now. Read the state before sending it again"
    )
