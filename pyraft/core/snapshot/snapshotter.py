"""Takes snapshots: now and then, and when somebody asks for one.

Runs on the ``pyraft-<id>-snap`` thread.  The FSM thread captures the state, quickly; it is
written here while commands go on being applied; and only once it is durable does the main
thread drop the entries that it covers.

Source: Raft paper §7; dissertation §5.1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, BinaryIO, NamedTuple, TypeVar

from ...configuration import Configuration
from ...errors import (
    EnqueueTimeoutError,
    NothingNewToSnapshotError,
    RaftError,
    RaftShutdownError,
    SnapshotFailedError,
    StorageError,
)
from ...futures import RaftFuture, SnapshotFuture
from ...runtime.threads import Inbox
from ...snapshots.base import SnapshotMeta, SnapshotStore
from ..apply.events import Captured
from ..apply.persist import release, write_snapshot
from ..rules.election import LogPosition
from ..services import Parts
from ..state.events import RestoreEnded, SnapshotTaken
from .schedule import SnapshotSchedule
from .startup import OTHER_MEMBERS, position_of
from .user_restore import OutsideSnapshots, Restoring

_T = TypeVar("_T")


class _Asked(NamedTuple):
    """Somebody wants a snapshot, or has one from outside: look at who has asked."""


class _Answer(NamedTuple):
    result: Any


class _Grown(NamedTuple):
    """The log has many bytes more than at the last snapshot."""


class _Wanted(NamedTuple):
    """A peer needs a snapshot, and there is none that can be read."""


class _Reconfigured(NamedTuple):
    """The settings changed: the next look may be due earlier."""


class _Stop(NamedTuple):
    pass


class Snapshotter:
    """Owns the snap thread's inbox.  ``ask``, ``want`` and ``stop`` never block.

    It has many methods, all of them short, because callers, peers and the main thread each want something else of
    the one thread that has the snapshots.
    """

    def __init__(self, node: Parts, store: SnapshotStore, log_directory: object) -> None:
        self._node = node
        self._store = store
        self._schedule = SnapshotSchedule(node, store, log_directory)
        self._inbox: Inbox = node.runtime.inbox(f"{node.id}-snap")
        self._asked: deque[SnapshotFuture] = deque()  # any thread
        self._restores: deque[Restoring] = deque()  # likewise
        self._served: list[SnapshotFuture] = []  # whom the one under way is for
        self._stopping = False
        self._taken = 0  # index of our newest one
        self._is_ending = False  # set by any thread
        self._is_persisting = False  # user code may run, which may not return
        self._outside = OutsideSnapshots(
            node,
            store,
            answer=lambda result: self._inbox.put(_Answer(result)),
            wait=self._wait_for_answer,
            is_ending=lambda: self._is_ending,
        )
        self._restoring: RaftFuture[None] | None = None  # its reader may never return
        self._given_up: RaftFuture[None] | None = None  # whose reader nobody waits for any more
        self._keeps = True  # False once the store turned out to forget what it is given

    # -- any thread ----------------------------------------------------------------------------

    def ask(self, future: SnapshotFuture) -> None:
        """Take a snapshot; ``future`` gets its description."""
        self._asked.append(future)
        self._inbox.put(_Asked())
        if self._is_stuck:
            self._refuse_asked(_still_reading)

    def restore(self, restoring: Restoring) -> None:
        """Replace the state of the cluster by what is read there, if this server leads."""
        self._restores.append(restoring)
        self._inbox.put(_Asked())
        if self._is_stuck:
            self._refuse_asked(_still_reading)

    def give_up_reading(self) -> None:
        """Nobody waits for the snapshot from outside any more.  Its reader may never return."""
        self._given_up = self._restoring
        if self._is_stuck:
            self._refuse_asked(_still_reading)

    @property
    def is_writing(self) -> bool:
        """Whether user code may run, which may not return."""
        return self._is_persisting or self._outside.is_reading

    @property
    def calls(self) -> str:
        """Whose code the thread runs while ``is_writing``."""
        return "FSMSnapshot.persist" if self._restoring is None else "the reader that Raft.restore was given"

    @property
    def _is_stuck(self) -> bool:
        return self._restoring is not None and self._restoring is self._given_up

    def want(self) -> None:
        """Take one soon, if there is anything new: a peer waits for it."""
        self._inbox.put(_Wanted())

    def has_applied(self) -> None:
        """The FSM has got on, and the log may have grown too much."""
        if self._schedule.has_grown():
            self._inbox.put(_Grown())

    def reconfigured(self) -> None:
        """The settings changed."""
        self._inbox.put(_Reconfigured())

    def stop(self) -> None:
        """Let the thread end after the snapshot that it is writing; one from outside is given up."""
        self._is_ending = True
        self._inbox.put(_Stop())

    def opener(self, meta: SnapshotMeta) -> Callable[[], BinaryIO]:
        """A function that opens the snapshot described by ``meta``, or another one of the same entry."""
        return lambda: self._open_state(meta)

    def _open_state(self, meta: SnapshotMeta) -> BinaryIO:
        try:
            return self._store.open(meta.id)[1]
        except RaftError:
            # A leader that heard nothing sends it again, and where few are kept the second one has
            # taken its place.  What two of one entry hold is the same.
            for other in self._store.list():
                if other.id != meta.id and position_of(other) == position_of(meta):
                    return self._store.open(other.id)[1]
            raise

    def has(self, meta: SnapshotMeta) -> bool:
        """Whether the store has that snapshot, or still has it."""
        return any(other.id == meta.id for other in self._store.list())

    def open_newest(self) -> tuple[SnapshotMeta, BinaryIO]:
        """The newest snapshot that can be read, and a reader that the caller closes.

        None with other members than a newer, damaged one of the same entry: that was a recovery's.

        Raises:
            RaftError: there is none, or none that can be read; one is being taken.
        """
        try:
            unusable: dict[int, Configuration | None] = {index: None for _, index in self._store.unreadable()}
            for meta in self._store.list():
                if self._node.state.log.term_at(meta.index) != meta.term:
                    continue  # our log does not go on from there: sending it would not help, or do harm
                if meta.index > self._node.fsm.applied_index:
                    # From outside (Raft.restore): what no FSM can read must not get to the others.
                    raise StorageError("our own state machine has not taken the newest snapshot in yet")
                if unusable.get(meta.index, meta.configuration) != meta.configuration:
                    self._node.log.error("snapshot %s is not sent: %s", meta.id, OTHER_MEMBERS)
                    continue
                try:
                    return self._store.open(meta.id)
                except RaftError as error:
                    self._node.log.error("snapshot %s cannot be read: %s", meta.id, error)
                    unusable.setdefault(meta.index, meta.configuration)
        except RaftError:
            raise
        except Exception as error:
            raise StorageError(f"the snapshot store could not be read: {error!r}") from error
        self.want()
        raise StorageError("there is no snapshot that could be sent; a new one is taken")

    def abandon(self) -> None:
        """The thread is stuck in user code: fail every future that waits for it."""
        self._stopping = True
        self._inbox.close(self._dispose)
        self._refuse_everybody()

    # -- the snap thread -----------------------------------------------------------------------

    def run(self) -> None:
        """The thread's life."""
        try:
            look_at = self._schedule.begin(self._newest)
            while not self._stopping:
                event = self._inbox.take(look_at)
                if isinstance(event, _Stop):
                    return
                if isinstance(event, _Wanted):
                    self._take_for_all(newer_than=0)  # the one that is there is of no use
                elif event is None or isinstance(event, _Grown):
                    self._look()
                self._serve_asked()
                if isinstance(event, _Reconfigured):
                    self._schedule.set_alarm(self._newest)
                if event is None or isinstance(event, _Reconfigured):
                    look_at = self._schedule.next_look()
        finally:
            self._inbox.close(self._dispose)
            self._refuse_everybody()

    def _look(self) -> None:
        self._schedule.look_at_disks()
        if not self._keeps:
            return
        if self._schedule.is_due(self._newest):
            self._take_for_all(self._newest)
            self.has_applied()  # meanwhile
        else:
            self._schedule.set_alarm(self._newest)

    def _serve_asked(self) -> None:
        """Serve who has asked by now, also while this thread was busy with something else."""
        while (self._restores or self._asked) and not self._stopping:
            for restore in _taken_from(self._restores):
                self._restore(restore)
            if self._asked and not self._stopping:
                self._take_for_all(self._newest)

    def _everybody(self) -> list[SnapshotFuture]:
        return list(_taken_from(self._asked))

    def _refuse_asked(self, why: Callable[[], RaftError]) -> None:
        restores = [restore.future for restore in _taken_from(self._restores)]
        self._node.notifier.fail([*restores, *self._everybody()], why)

    def _refuse_everybody(self) -> None:
        self._refuse_asked(self._node.shut_down_error)
        self._node.notifier.fail(self._served, self._node.shut_down_error)
        if self._restoring is not None:
            self._node.notifier.fail([self._restoring], self._node.shut_down_error)

    @property
    def _newest(self) -> int:
        return max(self._taken, self._node.state.log.snapshot.index)

    def _take_for_all(self, newer_than: int) -> None:
        """Take one snapshot for everybody who has asked by now, if anybody has; they hear of errors.

        Where nothing is new they get the newest one.
        """
        before = self._newest
        try:
            try:
                self._take(newer_than)
            except NothingNewToSnapshotError:
                if self._served and not self._give_newest(newer_than):
                    self._take(0)
        except RaftError as error:
            if isinstance(error, SnapshotFailedError):
                self._node.problems.note("snapshot", f"cannot take a snapshot: {error}")
            served, self._served = self._served, []
            for future in served:
                self._node.notifier.fail_one(future, error)
            if not served and not isinstance(error, NothingNewToSnapshotError | RaftShutdownError):
                self._node.log.error("no snapshot was taken: %s", error)
        self._schedule.tried(self._newest, self._newest > before)

    def _give_newest(self, newest: int) -> bool:
        """Give who has asked the snapshot of the entry ``newest``; return whether it can be read."""
        for meta in self._store.list():
            if meta.index == newest:
                with suppress(RaftError):
                    self._store.open(meta.id)[1].close()
                    self._finisher(meta)()
                    return True
        return False

    def _take(self, newer_than: int) -> None:
        """Capture what is past ``newer_than``, write it, and let the main thread drop what it covers.

        Raises:
            NothingNewToSnapshotError: nothing was applied since the newest one.
            SnapshotFailedError, StorageError: it is not stored; nothing has changed.
        """
        self._served += self._everybody()  # who asks later may have written what this one will not hold
        captured = self._capture(newer_than)
        began = self._node.runtime.now()
        self._is_persisting = True
        try:
            meta = write_snapshot(
                self._store,
                captured,
                self._node.transport,
                self._node.state.log.checksum.upto(LogPosition(captured.term, captured.index)),
            )
        finally:
            self._is_persisting = False
        self._node.problems.note("snapshot", None)
        took = self._node.runtime.now() - began
        self._node.metrics.snapshot_seconds.add(took)
        self._node.log.info(
            "snapshot taken id=%s index=%d bytes=%d took_s=%.3f", meta.id, meta.index, meta.size, took
        )
        is_kept = self._is_kept(meta)  # first: it may fail, and then they hear of that
        finish = self._finisher(meta)
        if is_kept:
            self._taken = max(self._taken, meta.index)
            self._node.inbox.put(SnapshotTaken(meta, finish))
        else:
            finish()

    def _finisher(self, meta: SnapshotMeta) -> Callable[[], None]:
        """What tells everybody whom it was taken for."""
        asked, self._served = self._served, []

        def finish() -> None:
            for future in asked:
                future.opener = self.opener(meta)
                self._node.notifier.resolve(future, meta)

        return finish

    def _capture(self, newer_than: int) -> Captured:
        node = self._node
        node.fsm.capture(newer_than, lambda result: self._inbox.put(_Answer(result)))
        captured: Captured = self._wait_for_answer()
        return captured

    def _wait_for_answer(self) -> Any:
        while True:
            event = self._inbox.take(None)
            if isinstance(event, _Answer):
                if isinstance(event.result, RaftError):
                    raise event.result
                return event.result
            if isinstance(event, _Stop):
                self._stopping = True
                raise self._node.shut_down_error()

    def _is_kept(self, meta: SnapshotMeta) -> bool:
        """Whether the store still has it: the log may only be cut if it does."""
        try:
            kept = self._store.list()
        except RaftError:
            raise
        except Exception as error:
            raise StorageError(f"the snapshot store cannot list its snapshots: {error!r}") from error
        # A newer one, from a leader, may have taken its place meanwhile.
        self._keeps = any(other.index >= meta.index for other in kept)
        return any(other.id == meta.id for other in kept)

    # -- a snapshot from outside -------------------------------------------------------------------

    def _restore(self, event: Restoring) -> None:
        """Bring the bytes to the disk, and leave the rest to the leader."""
        self._restoring = event.future
        try:
            self._outside.restore(event)
        except Exception as raised:
            error = raised
            if not isinstance(raised, RaftError):  # the store is the user's
                error = StorageError(f"the snapshot store could not take the snapshot in: {raised!r}")
            self._node.inbox.put(RestoreEnded(event.future))
            self._node.notifier.fail_one(event.future, error)
        self._restoring = None

    def _dispose(self, event: Any) -> None:
        if isinstance(event, _Asked):
            self._refuse_asked(self._node.shut_down_error)
        elif isinstance(event, _Answer) and isinstance(event.result, Captured):
            release(event.result)  # nobody writes it any more


def _taken_from(queue: deque[_T]) -> Iterator[_T]:
    """What is in there; each goes to one thread only."""
    with suppress(IndexError):
        while True:
            yield queue.popleft()


def _still_reading() -> EnqueueTimeoutError:
    return EnqueueTimeoutError(
        "a snapshot from outside is being read, and its reader has not returned: wait for it, or let it end"
    )
