"""The snapshot thread of a server whose state machine is on disk.

Where a snapshot would be due, it takes a checkpoint, which copies nothing. It writes a full snapshot only for a
peer or on request, and removes each one after use. See docs/design/on-disk-state.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

from ...errors import (
    FSMFailedError,
    NothingNewToSnapshotError,
    RaftError,
    RaftShutdownError,
    StorageError,
    StoreFullError,
)
from ...fsm import FSMSnapshot
from ...futures import SnapshotFuture
from ...snapshots.base import SnapshotMeta, SnapshotSink, SnapshotStore
from ..apply.disk_fsm import DiskFsm
from ..apply.persist import write_snapshot
from ..rules.election import LogPosition
from ..services import NodeServices
from ..state.events import NodeFailed, SnapshotTaken
from ..state.leadership import Leadership, PeerReplication
from .retention import LogRetention
from .schedule import SnapshotSchedule
from .snapshotter import Snapshotter, _drain, _Grown, _Reconfigured, _Requested, _Result, _Stop
from .startup import snapshot_position

if TYPE_CHECKING:
    from ..replication.snapshot_sender import SnapshotProvider

_CLAIM_SECONDS = 60.0
"""The time for which a requested snapshot is kept at least, so that the caller can open it."""
_RESERVE_BYTES = 64 * 1024 * 1024
"""The disk space that a snapshot leaves for the log and the state. On small disks it is a twentieth."""
_SPACE_CHECK_BYTES = 1024 * 1024
_PEER_TOPIC = "snapshot for a peer"


@dataclass(slots=True)
class _Claim:
    """A caller's interest in a snapshot. A single-use claim ends when the snapshot is opened."""

    meta: SnapshotMeta
    until: float
    is_single_use: bool


class Checkpointer(Snapshotter):
    """The snapshot thread and its inbox, for an on-disk state machine."""

    def __init__(
        self,
        node: NodeServices,
        store: SnapshotStore,
        log_directory: object,
        disk: DiskFsm,
        leadership: Callable[[], Leadership | None],
    ) -> None:
        super().__init__(node, store, log_directory)
        self._schedule = _CheckpointSchedule(node, store, log_directory)
        self._disk = disk
        self._leadership = leadership
        self._retention = LogRetention(node)
        self._peer_requests: deque[_PeerRequest] = deque()  # accessed from any thread
        self._single_use: set[SnapshotFuture] = set()  # accessed from any thread
        self._fresh: set[str] = set()  # the snapshots that have not been opened yet; accessed from any thread
        self._written: set[str] = set()  # the snapshots that were made from this server's state
        self._claims: list[_Claim] = []
        self._removed: set[str] = set()  # a store without remove() keeps listing these
        self._peer_failure: tuple[RaftError, float] | None = None  # the latest error, and when to try again
        self._unreadable = ""  # the latest snapshot that a replicator failed to open
        self._is_syncing = False
        self._is_held_back = False  # whether a peer has limited the latest compaction; set by the main thread
        self._compact_at = 0.0  # when to resume a compaction that was held back
        disk.on_installed = self._publish

    # -- called from other threads --

    def request_for_backup(self, future: SnapshotFuture) -> None:
        self._single_use.add(future)
        future.add_done_callback(lambda _: self._single_use.discard(future))
        self.request(future)

    def for_peer(self, replication: PeerReplication) -> SnapshotProvider:
        return _PeerProvider(partial(self._open_for_peer, replication))

    @property
    def is_in_user_code(self) -> bool:
        return self._is_syncing or super().is_in_user_code

    @property
    def current_call(self) -> str:
        return "OnDiskFSM.sync" if self._is_syncing else super().current_call

    def opener(self, meta: SnapshotMeta) -> Callable[[], BinaryIO]:
        if meta.index > self._node.fsm.applied_index:  # it has just been received
            self._fresh.add(meta.id)
        return super().opener(meta)

    def _open_state(self, meta: SnapshotMeta) -> BinaryIO:
        # The stream verifies the data, and no reader relies on it before its end. A second pass in advance is
        # needed only on a retry, to find out whether the file was the cause.
        open_unverified = getattr(self._store, "open_unverified", None)
        if meta.id in self._fresh and open_unverified is not None:
            self._fresh.discard(meta.id)
            try:
                source: BinaryIO = open_unverified(meta.id)[1]
                return source
            except RaftError:
                pass  # another copy may have displaced it
        return super()._open_state(meta)

    def _open_for_peer(self, replication: PeerReplication) -> tuple[SnapshotMeta, BinaryIO]:
        """Wait for a snapshot for the peer. Runs on its replicator thread."""
        request = _PeerRequest(replication, self._node)
        self._peer_requests.append(request)
        self._inbox.put(_Requested())
        while not request.done.wait(self._node.config.heartbeat_timeout / 10):
            if not replication.alive or self._stop_requested:
                raise StorageError("replication ended while a snapshot was being written")
        if isinstance(request.result, RaftError):
            raise StorageError(f"no snapshot can be sent to it: {request.result}")
        meta = request.result
        assert meta is not None
        try:
            return meta, self._open_state(meta)
        except Exception as error:
            self._unreadable = meta.id  # the next request gets a new snapshot
            raise StorageError(f"failed to read snapshot {meta.id}: {error}") from error

    # -- main thread --

    def record_taken(self, meta: SnapshotMeta) -> None:
        """Save the checkpoint ``meta``, up to which the state is durable, and allow compaction up to it."""
        node, log = self._node, self._node.state.log
        node.state.save_checkpoint(meta)
        needed = self._retention.oldest_needed()
        if needed == log.snapshot.index and not 0 < log.first_index <= needed:
            # The peer continues from an entry whose term only the snapshot position holds.
            self._is_held_back = True
        elif meta.index > log.snapshot.index:
            log.snapshot = LogPosition(meta.term, meta.index)

    def limit_compaction(self, upto: int) -> int:
        """Return the last index up to ``upto`` that may be deleted without a peer needing another snapshot."""
        needed = self._retention.oldest_needed()
        if needed is None or needed > upto or needed >= self._node.state.log.snapshot.index:
            return upto
        self._is_held_back = True
        return needed - 1

    # -- snapshot thread --

    def run(self) -> None:
        try:
            check_at = self._schedule.start(self._newest)
            while not self._stopping:
                event = self._inbox.take(min(check_at, self._clean_up()))
                if isinstance(event, _Stop):
                    return
                is_due = self._node.runtime.now() >= check_at
                if is_due or isinstance(event, _Grown):
                    self._check_schedule()
                self._serve_requests()
                if isinstance(event, _Reconfigured):
                    self._schedule.reset_threshold(self._newest)
                if is_due or isinstance(event, _Reconfigured):
                    check_at = self._schedule.next_check()
        finally:
            self._inbox.close(self._dispose)
            self._fail_all()

    def _serve_requests(self) -> None:
        while (self._restores or self._requests or self._peer_requests) and not self._stopping:
            super()._serve_requests()
            self._serve_peers()

    def _check_schedule(self) -> None:
        self._schedule.check_disks()
        if not self._schedule.is_due(self._newest):
            self._schedule.reset_threshold(self._newest)
            return
        before = self._newest
        try:
            self._checkpoint(self._position(before))
        except (NothingNewToSnapshotError, RaftShutdownError, FSMFailedError):
            pass
        self._schedule.record_attempt(self._newest, self._newest > before)
        self.on_applied()  # the log may have grown in the meantime

    def _position(self, newer_than: int) -> SnapshotMeta:
        """Return the position of the last commit, once the FSM thread has handled what is queued."""
        self._node.fsm.capture(newer_than, lambda result: self._inbox.put(_Result(result)), with_state=False)
        at = self._wait_for_result()
        lineage = self._node.state.log.checksum.encode_prefix(LogPosition(at.term, at.index))
        return SnapshotMeta(
            "", at.index, at.term, at.configuration, at.configuration_index, 0, lineage=lineage
        )

    def _checkpoint(self, meta: SnapshotMeta, finish: Callable[[], None] = lambda: None) -> None:
        """Make the state durable, then let the main thread record ``meta`` and compact the log.

        Raises:
            FSMFailedError: If the state machine failed. The server is stopping.
        """
        node = self._node
        started_at = node.runtime.now()
        self._is_syncing = True
        try:
            with self._disk.exclusive:
                self._disk.sync()
        except FSMFailedError as error:
            node.inbox.put(NodeFailed(error))
            raise
        finally:
            self._is_syncing = False
        node.log.info("checkpoint taken index=%d took_s=%.3f", meta.index, node.runtime.now() - started_at)
        self._taken = max(self._taken, meta.index)
        self._publish(meta, finish)

    def _publish(self, meta: SnapshotMeta, finish: Callable[[], None] = lambda: None) -> None:
        """Tell the main thread that the state is durable up to ``meta``. May be called from any thread."""

        def recorded() -> None:
            finish()
            self._inbox.put(_Requested())  # a snapshot may have become unnecessary

        self._node.inbox.put(SnapshotTaken(meta, recorded))

    # full snapshots

    def _take_for_all(self, newer_than: int) -> None:
        """Resolve all queued requests with one snapshot of the current state."""
        self._served += self._drain_requests()
        before = self._newest
        try:
            at = self._position(0)
            meta = (
                self._find(lambda meta: meta.index == at.index and self._is_readable(meta)) or self._write()
            )
            self._checkpoint(meta, self._claim(meta))
        except RaftError as error:
            for future in self._served:
                self._node.notifier.fail_one(future, error)
        self._served = []
        self._schedule.record_attempt(self._newest, self._newest > before)

    def _claim(self, meta: SnapshotMeta) -> Callable[[], None]:
        """Keep ``meta`` for the waiting futures, and return a function that resolves them."""
        until = self._node.runtime.now() + _CLAIM_SECONDS
        claims = {future: _Claim(meta, until, future in self._single_use) for future in self._served}
        if not all(claim.is_single_use for claim in claims.values()):
            for claim in self._claims:  # only the latest requested snapshot is kept for long
                claim.is_single_use = True
        self._claims += claims.values()

        def open_state(claim: _Claim) -> BinaryIO:
            try:
                return self._open_state(meta)
            finally:
                if claim.is_single_use:  # an open stream outlives the snapshot
                    claim.until = -inf
                    self._inbox.put(_Requested())

        def finish() -> None:
            for future, claim in claims.items():
                future.opener = partial(open_state, claim)
                self._node.notifier.resolve(future, meta)

        return finish

    def _serve_peers(self) -> None:
        """Give all waiting peers one snapshot, which is written only if the log does not continue from any."""
        requests = list(_drain(self._peer_requests))
        if not requests or self._stopping:
            return
        node = self._node
        result: SnapshotMeta | RaftError
        if not any(self._retention.is_responding(request.replication) for request in requests):
            result = StorageError("it is not responding")
        elif self._peer_failure is not None and node.runtime.now() < self._peer_failure[1]:
            result = self._peer_failure[0]
        else:
            result = self._snapshot_for_peers()
        for request in requests:
            if isinstance(result, SnapshotMeta):
                self._retention.add(request.replication, result)
            request.result = result
            request.done.set()

    def _snapshot_for_peers(self) -> SnapshotMeta | RaftError:
        node = self._node
        started_at = node.runtime.now()
        try:
            at = self._position(0)
            meta = self._find(lambda meta: meta.index <= at.index and self._retention.can_continue(meta))
            meta = meta or self._write()
        except RaftError as error:
            now = node.runtime.now()
            # An attempt may write gigabytes, so leave the disk to the log for most of the time.
            self._peer_failure = error, now + max(node.config.election_timeout, 4 * (now - started_at))
            if not isinstance(error, RaftShutdownError):
                cause = "there is no room for" if isinstance(error, StoreFullError) else "failed to write"
                node.problems.set_problem(
                    _PEER_TOPIC, f"{cause} the snapshot that a peer is waiting for: {error}"
                )
            return error
        self._peer_failure = None
        node.problems.set_problem(_PEER_TOPIC, None)
        return meta

    def _write(self) -> SnapshotMeta:
        """Write a full snapshot of the current state.

        Raises:
            RaftError: If the state machine or the store failed. No snapshot is stored.
        """
        node = self._node
        captured = self._capture(0)
        lineage = node.state.log.checksum.encode_prefix(LogPosition(captured.term, captured.index))
        captured = replace(captured, state=_GuardedSnapshot(captured.state, self._check_may_write))
        started_at = node.runtime.now()
        self._is_persisting = True
        try:
            meta = write_snapshot(self._store, captured, node.transport, lineage)
        finally:
            self._is_persisting = False
        elapsed = node.runtime.now() - started_at
        node.metrics.snapshot_seconds.add(elapsed)
        node.log.info(
            "snapshot taken id=%s index=%d bytes=%d took_s=%.3f", meta.id, meta.index, meta.size, elapsed
        )
        self._fresh.add(meta.id)
        self._written.add(meta.id)
        return meta

    def _check_may_write(self, size: int) -> None:
        """Abort a snapshot at shutdown, or before it fills the disk, which would stop the server."""
        if self._stop_requested:
            raise self._node.shut_down_error()
        directory = self._store.directory
        room = self._node.runtime.disk_room(directory) if isinstance(directory, str) else None
        if room is not None and room[0] - size < min(_RESERVE_BYTES, room[1] // 20):
            raise StoreFullError(
                f"the disk that holds {directory} is too full for a copy of the state. The partial snapshot "
                "was discarded. Free up disk space"
            )

    def _list(self) -> list[SnapshotMeta]:
        try:
            return list(self._store.list())
        except RaftError:
            raise
        except Exception as error:
            raise StorageError(f"the snapshot store failed to list its snapshots: {error!r}") from error

    def _find(self, is_suitable: Callable[[SnapshotMeta], bool]) -> SnapshotMeta | None:
        log = self._node.state.log
        for meta in self._list():
            if meta.id != self._unreadable and log.term_at(meta.index) == meta.term and is_suitable(meta):
                return meta
        return None

    def _is_readable(self, meta: SnapshotMeta) -> bool:
        try:
            self._store.open(meta.id)[1].close()
        except Exception:  # a user-provided store may raise anything
            return False
        return True

    # cleaning up

    def _clean_up(self) -> float:
        """Remove the snapshots and entries that nobody needs any longer, and return when to check again."""
        node = self._node
        now = node.runtime.now()
        if now >= self._compact_at and self._is_held_back:
            self._compact_at = now + node.config.heartbeat_timeout
            self._is_held_back = False
            if node.state.checkpoint is not None:
                self._publish(node.state.checkpoint)
        self._retention.expire()
        if self._peer_failure is not None and now > self._peer_failure[1] + 4 * node.config.election_timeout:
            self._peer_failure = None  # no peer has asked again
            node.problems.set_problem(_PEER_TOPIC, None)
        try:
            is_waiting = self._remove_unneeded(now)
        except RaftError as error:
            node.log.warning("failed to remove unneeded snapshots: %s", error)
            is_waiting = False
        is_waiting = is_waiting or self._is_held_back or self._peer_failure is not None
        return now + node.config.heartbeat_timeout if is_waiting else inf

    def _remove_unneeded(self, now: float) -> bool:
        """Return whether a snapshot remains that may become unnecessary as time passes."""
        node = self._node
        self._claims = [
            claim
            for claim in self._claims
            if now < claim.until or (not claim.is_single_use and self._retention.can_continue(claim.meta))
        ]
        listed = self._list()
        ids = {meta.id for meta in listed}
        self._removed &= ids
        self._written &= ids
        checkpoint, leadership = node.state.checkpoint, self._leadership()
        peers = [] if leadership is None else list(leadership.peers.values())
        is_waiting = False
        for meta in listed:
            is_covered = checkpoint is not None and snapshot_position(meta) <= snapshot_position(checkpoint)
            # Until a checkpoint covers a snapshot from elsewhere, it may be the only durable copy of its state.
            if meta.id in self._removed or not (is_covered or meta.id in self._written):
                continue
            claims = [claim for claim in self._claims if claim.meta.id == meta.id]
            is_wanted_by_peer = any(
                peer.acked_index < meta.index and self._retention.is_responding(peer) for peer in peers
            ) and self._retention.can_continue(meta)
            if claims or is_wanted_by_peer:
                is_waiting = is_waiting or is_wanted_by_peer or any(now < claim.until for claim in claims)
            else:
                self._removed.add(meta.id)
                self._remove(meta)
                is_waiting = True  # the store may now list an older one
        return is_waiting

    def _remove(self, meta: SnapshotMeta) -> None:
        self._fresh.discard(meta.id)
        try:
            self._store.remove(meta.id)
        except Exception as error:  # a user-provided store may raise anything
            self._node.log.warning(
                "failed to remove snapshot %s, which is no longer needed: %s", meta.id, error
            )


class _CheckpointSchedule(SnapshotSchedule):
    """The schedule of checkpoints, whose cost does not depend on the size of the state."""

    def _max_bytes(self) -> int:
        return self._node.config.snapshot_bytes


class _PeerRequest:
    """A replicator's request for a snapshot. ``result`` is set before ``done``."""

    def __init__(self, replication: PeerReplication, node: NodeServices) -> None:
        self.replication = replication
        self.result: SnapshotMeta | RaftError | None = None
        self.done = node.runtime.signal()


class _PeerProvider(NamedTuple):
    open: Callable[[], tuple[SnapshotMeta, BinaryIO]]

    def open_newest(self) -> tuple[SnapshotMeta, BinaryIO]:
        return self.open()


class _GuardedSnapshot(FSMSnapshot, SnapshotSink):
    """A captured state that calls ``check`` with the size of a write at intervals while it is persisted."""

    def __init__(self, state: FSMSnapshot | bytes, check: Callable[[int], None]) -> None:
        self._state = state
        self._check = check
        self._unchecked = _SPACE_CHECK_BYTES

    def persist(self, sink: SnapshotSink) -> None:
        self._sink = sink
        if isinstance(self._state, bytes):
            self.write(self._state)
        else:
            self._state.persist(self)

    def release(self) -> None:
        if isinstance(self._state, FSMSnapshot):
            self._state.release()

    @property
    def id(self) -> str:
        return self._sink.id

    def write(self, data: bytes) -> int:
        self._unchecked += len(data)
        if self._unchecked >= _SPACE_CHECK_BYTES:
            self._unchecked = 0
            self._check(len(data))
        return self._sink.write(data)

    def flush(self) -> None:
        self._sink.flush()

    def close(self) -> None:
        self._sink.close()

    def cancel(self) -> None:
        self._sink.cancel()
