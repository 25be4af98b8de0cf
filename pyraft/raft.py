"""The handle: what users hold of one server of a cluster.

Every method runs on the caller's thread: it builds a request, leaves it for the main
thread, and returns a future.  All timeouts are seconds; None = no limit, and what is no
number is a ConfigError at once.

The file is long because every call that users have is described here, where they look for it; the work itself
is done elsewhere.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from types import TracebackType
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar, overload

from ._addresses import check_new_id, shown
from .config import Config, ReloadableConfig
from .configuration import Configuration, Server, check_configuration, encode_configuration
from .core.app_rpc import MAX_QUESTION_BYTES
from .core.node import Node
from .core.read_index import StateRead
from .core.read_lease import index_by_lease, leads_by_lease
from .core.rules.election import Ballot, has_promised
from .core.rules.membership import Change, MembershipChange
from .core.snapshot.user_restore import LARGEST_INDEX, Restoring
from .core.state.events import (
    BootstrapRequested,
    CampaignRequested,
    LeaderRequest,
    MembershipRequested,
    TransferRequested,
    VerifyRequested,
)
from .core.state.leadership import Session
from .core.state.node_state import BALLOT_KEY, encode_ballot, load_ballot
from .errors import (
    CantBootstrapError,
    CommandTooLargeError,
    ConfigError,
    NodeFailedError,
    NotDeliveredError,
    NotLeaderError,
    NotStartedError,
    RaftError,
    RaftShutdownError,
    WouldDeadlockError,
)
from .fsm import FSM, refuse_coroutines
from .futures import ApplyFuture, ConfigurationFuture, IndexFuture, RaftFuture, SnapshotFuture
from .log import COMMAND, Log, LogType
from .logstore.base import LogStore, StableStore, check_stores_available
from .messages import OLDEST_ACCEPTED_PROTOCOL_VERSION
from .observers import LeadershipChanges, Observer
from .runtime.compiled import is_compiled
from .runtime.process import ForkGuard, refuse_free_threads, refuse_patched_threads
from .runtime.threads import Runtime, ThreadRuntime, checked_timeout
from .snapshots.base import SnapshotMeta, SnapshotStore
from .status import LeaderToCome, PeerState, PeerStatus, RaftState, ServerInfo, Status
from .transport.base import Transport, check_newcomers

if TYPE_CHECKING:
    from .transport.tls import Tls


_T = TypeVar("_T")
_LEADER = RaftState.LEADER  # looked at for every command, as log.COMMAND is


class Raft:
    """One server of a cluster.  Its methods may be called from any thread."""

    def __init__(
        self,
        config: Config,
        fsm: FSM,
        log_store: LogStore,
        stable_store: StableStore,
        snapshot_store: SnapshotStore,
        transport: Transport,
        *,
        runtime: Runtime | None = None,
    ) -> None:
        """Check the arguments and restore the server's state.  ``start()`` starts its threads.

        The transport is closed when the server stops; the stores are the caller's to close.

        Raises:
            ConfigError: an argument is invalid.
            StorageError: the stores cannot be read, or hold what cannot be.
        """
        _check_parts(config, fsm, log_store, stable_store, snapshot_store, transport)
        if shown(config.local_id) != config.local_id and not has_existing_state(
            log_store, stable_store, snapshot_store
        ):
            check_new_id(config.local_id)
        self._set_up(config, fsm, log_store, stable_store, snapshot_store, transport, runtime)

    def _set_up(
        self,
        config: Config,
        fsm: FSM,
        log_store: LogStore,
        stable_store: StableStore,
        snapshot_store: SnapshotStore,
        transport: Transport,
        runtime: Runtime | None,
        arrival: Configuration | None = None,
        on_stopped: Callable[[], None] = lambda: None,
    ) -> None:
        _check_parts(config, fsm, log_store, stable_store, snapshot_store, transport)
        if runtime is None:
            refuse_patched_threads()
            refuse_free_threads()  # now: importing stores and transports may have switched the lock on
        self._config = config
        self._fsm = fsm
        self._runtime = ThreadRuntime() if runtime is None else runtime
        self._fork_guard = ForkGuard()
        self._started = False
        self._transport = transport
        self._lock = self._runtime.lock()
        self._node = Node(
            config=config,
            fsm=fsm,
            log_store=log_store,
            stable_store=stable_store,
            snapshot_store=snapshot_store,
            transport=transport,
            runtime=self._runtime,
            arrival=arrival,
            on_stopped=on_stopped,
        )
        self._state = self._node.context.state
        self._proposals = self._node.context.proposals

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        *,
        id: str,
        fsm: FSM,
        address: str | None = None,
        bootstrap: Mapping[str, str] | Configuration | None = None,
        config: Config | None = None,
        advertise: str | None = None,
        transport: Transport | None = None,
        tls: Tls | None = None,
        snapshot_store: SnapshotStore | None = None,
        retain: int | None = None,
        joining: bool = False,
    ) -> Raft:
        """A server that keeps everything below the directory ``path``.  ``with`` or ``start()`` starts it.

        LMDB holds the log and the ballot, files hold the snapshots, gRPC listens on ``address``.
        What this opens, shutdown closes.

        Args:
            path: created if it does not exist; it belongs to the server ``id`` for ever.
            id: the server's name for life.
            fsm: your state machine; a new object for each server and each start.
            address: "host:port" to listen on; left out if ``transport`` is given.
            bootstrap: the first members, id -> address, this server among them.  Pass it at
                every start.  It is used only when the directory has no state: the server then
                first asks the others what they hold, because the directory may have been
                wiped, and a server that forgot its votes must not vote.  Without it, a server
                with an empty directory waits to be added to a cluster, and believes that it
                never was part of one.
            config: settings; its ``local_id`` may be left out.
            advertise: the address that others use, if it is not ``address``.
            transport: one of your own, or a TcpTransport, instead of gRPC.  It is closed when the
                server stops.
            tls: certificates for gRPC.
            snapshot_store: one of your own instead of files below ``path``; it stays yours.  It
                must keep what it is given for as long as the directory exists: the entries that a
                snapshot covers leave the log, and a start without it is refused.
            retain: how many snapshots to keep below ``path``; None = 2.
            joining: the server is waiting to be added to a cluster in which it may have been a voter
                before it lost its disk.  While its log is empty, it rejects every candidate except the
                only other voter of a two-voter cluster.

        Raises:
            ConfigError: an argument is invalid, or the directory belongs to another server id.
            StorageError: the directory is in use, damaged or cannot be written.
            TransportError: the address cannot be listened on.
        """
        refuse_patched_threads()  # before anything waits for one
        from ._open import open_parts

        parts = open_parts(
            path, id, fsm, address, bootstrap, config, advertise, transport, tls, snapshot_store, retain
        )
        raft = cls.__new__(cls)
        try:
            raft._set_up(
                parts.config,
                fsm,
                parts.store,
                parts.store,
                parts.snapshot_store,
                parts.transport,
                None,
                parts.arrival,
                parts.close,
            )
        except BaseException:
            parts.close()
            if transport is None:
                parts.transport.close()
            raise
        raft._node.first_members = parts.first_members
        raft._node.is_joining = joining
        return raft

    # -- life --------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the threads.  Returns at once; ``wait_for_leader`` tells when there is one.

        If it raises, whatever the reason, the server is shut down, and its transport closed.

        Raises:
            RaftShutdownError: it was shut down before.
        """
        self._fork_guard.check(f"server {self._config.local_id}")
        with self._lock:
            if self._node.is_down:
                raise self._shut_down()
            if self._started:
                return
            self._started = True
        self._node.start(self)

    def __enter__(self) -> Raft:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._fork_guard.is_child:
            return  # the server goes on in the parent, and this process ends as it wanted to
        stopped = self.shutdown()
        try:
            stopped.result()
        except WouldDeadlockError:
            if error is None:  # else that is what the caller has to see; the server goes down by itself
                raise WouldDeadlockError(
                    "the server is going down, and this thread, where an asyncio loop runs, cannot wait for it: "
                    "in a coroutine use `async with` instead of `with`"
                ) from None

    async def __aenter__(self) -> Raft:
        """As ``with``, in a coroutine: the loop goes on while the server shuts down."""
        self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._fork_guard.is_child:
            return
        import asyncio  # where it is used there is one already

        # A forked child that ends its copy of the loop takes the parent's alarm for threads away, and only
        # timers wake it then.
        ticking = asyncio.ensure_future(_tick(asyncio.sleep))
        try:
            await self.shutdown()
        finally:
            ticking.cancel()

    def shutdown(self, timeout: float | None = None) -> RaftFuture[None]:
        """Stop the server; the future resolves once no thread of it is left.

        Every other pending future resolves first.  May be called often, and before ``start``.  Do not wait
        for the future in a signal handler: the thread that it interrupted may hold what the server needs.

        Args:
            timeout: seconds to wait for user code (an FSM, a callback) that does not return;
                None = ``Config.shutdown_grace``.  After that the future fails with
                ShutdownTimeoutError, which names the thread and where it is.

        Raises:
            WouldDeadlockError: called on one of the threads that it would wait for.
        """
        self._fork_guard.check(f"server {self._config.local_id}")
        grace = checked_timeout(timeout)
        if self._runtime.on_own_thread():
            reason = self._runtime.must_not_wait() or "it answers questions of other members"
            raise WouldDeadlockError(
                f"shutdown() here would wait for the very thread that calls it, because {reason}: call it from "
                f"another thread"
            )
        with self._lock:
            never_started = not self._started
            self._started = True
        if never_started:
            self._node.stop_unstarted()
        else:
            self._node.stop(grace)
        return self._node.stopped_future

    def wait_stopped(self, timeout: float | None = None) -> bool:
        """Block until the server is down, at most ``timeout`` seconds; return whether it is."""
        self._fork_guard.check(f"server {self._config.local_id}")
        if self._node.stopped_future.done():
            return True
        return self._node.wait_stopped(timeout)

    @property
    def failure(self) -> NodeFailedError | None:
        """Why the server stopped by itself, or None."""
        return self._node.failure

    # -- commands ------------------------------------------------------------------------------

    def apply(self, cmd: bytes, timeout: float | None = None) -> ApplyFuture:
        """Replicate ``cmd`` and apply it to every FSM; the future has what ours returned.

        Never blocks on consensus.  The future's error says what to do next: a
        NotAppliedError may be retried, an OutcomeUnknownError only if the FSM can recognise
        duplicates.  Not for signal handlers: one that interrupts another apply() would wait for ever
        for a lock that its own thread holds.  Let it set an event that a thread waits for.

        Args:
            cmd: the command, opaque to pyraft; may be empty.
            timeout: how long to wait for room among the waiting commands (then
                EnqueueTimeoutError in the future).  It does not bound the command itself:
                ``result(timeout)`` does.  On a pyraft thread, or where an asyncio loop runs,
                it never waits.

        Raises:
            TypeError: ``cmd`` is not bytes.
            CommandTooLargeError: longer than ``Config.max_command_bytes``.
            NotStartedError: before ``start()``.

        Source: Raft paper §5.3, §8.
        """
        future = ApplyFuture(self._runtime)
        self._propose(COMMAND, cmd, b"", timeout, future)
        return future

    def apply_log(self, log: Log, timeout: float | None = None) -> ApplyFuture:
        """As ``apply``, with the ``data`` and ``extensions`` of ``log``; the rest of it is ignored."""
        future = ApplyFuture(self._runtime)
        self._propose(COMMAND, log.data, log.extensions, timeout, future)
        return future

    def barrier(self, timeout: float | None = None) -> IndexFuture[int]:
        """A future that resolves once every earlier command is applied to our FSM.

        Its result is the barrier's log index.  ``timeout`` as for ``apply``.
        """
        future: IndexFuture[Any] = BarrierFuture(self._runtime)
        self._propose(LogType.BARRIER, b"", b"", timeout, future)
        return future

    def _propose(
        self, type: LogType, data: bytes, extensions: bytes, timeout: float | None, future: IndexFuture[Any]
    ) -> None:
        """Hand a command to the leader loop; whatever speaks against it becomes the future's error."""
        if data.__class__ is not bytes or extensions.__class__ is not bytes:
            data, extensions = _as_bytes(data), _as_bytes(extensions)
        if len(data) + len(extensions) > self._config.max_command_bytes:
            raise CommandTooLargeError(
                f"the command has {len(data) + len(extensions)} bytes and max_command_bytes is "
                f"{self._config.max_command_bytes}: no message could carry it to the other servers. Split it, or store "
                f"the bulk elsewhere and replicate a reference"
            )
        if self._fork_guard.is_child or not self._started:
            self._check_usable()
        if timeout is not None:  # else every command would pay for the call, as above
            timeout = checked_timeout(timeout)
        state = self._state
        if state.role is not _LEADER:
            # No need to trouble the main thread: refusing is right at whatever moment the
            # role was read.
            future.try_set_exception(self._refusal())
            return
        try:
            self._proposals.put((type, data, extensions, future), timeout)
        except RaftError as error:
            future.try_set_exception(error)

    def _refusal(self) -> RaftError:
        if self._state.role is RaftState.SHUTDOWN:
            return self._shut_down()
        leader_id, address = self._state.leader or (None, None)
        return NotLeaderError(self._config.local_id, leader_id, address)

    def bootstrap_cluster(self, configuration: Configuration) -> RaftFuture[None]:
        """Begin a new cluster on this running server, which must have no state.

        Do it on one server only, or with the same configuration on each.  Unlike
        ``open(bootstrap=...)`` it asks nobody, so never use it on a server whose disk may
        have been wiped.  The future fails with CantBootstrapError, NotVoterError or
        ConfigError.
        """
        self._check_usable()
        future: RaftFuture[None] = RaftFuture(self._runtime)
        if self._state.role is RaftState.SHUTDOWN:
            future.try_set_exception(self._shut_down())
        else:
            self._node.ask(BootstrapRequested(configuration, future))
        return future

    # -- members and leadership ------------------------------------------------------------------

    def add_voter(
        self, id: str, address: str, prev_index: int = 0, timeout: float | None = None
    ) -> IndexFuture[None]:
        """Let the server ``id`` at ``address`` vote; it may be new, or a member without a vote.

        The leader first brings it up to date (``Config.catch_up_rounds``), so that the cluster
        does not have to wait for it.  For a voter this changes its address.

        Args:
            prev_index: 0, or the index of the configuration that you decided upon
                (``get_configuration().index``): if another one is in force, nothing happens.
            timeout: how long it may wait for its turn and for the server to catch up (then
                EnqueueTimeoutError, and nothing has changed).  None: as long as it takes, but a
                server that cannot be reached is given up after ten election timeouts.

        Returns a future that resolves once the change is committed.  It fails with ConfigError
        if the change is illegal, NotLeaderError, LeadershipTransferInProgressError, or
        LeadershipLostError (it may still happen).

        Source: dissertation §4.1, §4.2.1.
        """
        return self._change(MembershipChange(Change.ADD_VOTER, id, address, prev_index), timeout)

    def add_nonvoter(
        self, id: str, address: str, prev_index: int = 0, timeout: float | None = None
    ) -> IndexFuture[None]:
        """Let a server receive the log without a vote.  A voter keeps its vote: only its address changes.

        Arguments and errors as for ``add_voter``; it is not waited for.
        """
        return self._change(MembershipChange(Change.ADD_NONVOTER, id, address, prev_index), timeout)

    def demote_voter(
        self, id: str, prev_index: int = 0, timeout: float | None = None, *, force: bool = False
    ) -> IndexFuture[None]:
        """Take a server's vote away; it goes on receiving the log.  As for ``remove_server``."""
        return self._change(MembershipChange(Change.DEMOTE_VOTER, id, "", prev_index, force), timeout)

    def remove_server(
        self, id: str, prev_index: int = 0, timeout: float | None = None, *, force: bool = False
    ) -> IndexFuture[None]:
        """Remove a server, which may be the leader itself.  As for ``add_voter``.

        A removed leader steps down once the change is committed, and shuts down
        (``Config.shutdown_on_remove``).

        Before it removes a voter, the leader sends a round of heartbeats and waits until a quorum of the
        remaining voters has responded.  That takes at most one election timeout, regardless of ``timeout``.

        Args:
            force: skip that check.  If the remaining voters have no quorum, the cluster is then
                unavailable until enough of them are back.

        Raises:
            QuorumLossError: through the future, if too few voters responded.  Nothing was changed.
        """
        return self._change(MembershipChange(Change.REMOVE_SERVER, id, "", prev_index, force), timeout)

    def _change(self, change: MembershipChange, timeout: float | None) -> IndexFuture[None]:
        _check_change(change)
        self._check_usable()
        future: IndexFuture[None] = IndexFuture(self._runtime)
        deadline = self._runtime.deadline(timeout)
        self._ask_leader(MembershipRequested(future, change, deadline))
        return future

    def get_configuration(self) -> ConfigurationFuture:
        """The latest members in this server's log, and the index of their entry.  Never blocks."""
        self._check_usable()
        configurations = self._state.configurations
        future = ConfigurationFuture(self._runtime)
        future._index = configurations.latest_index
        future.try_set_result(configurations.latest)
        return future

    def leadership_transfer(self, id: str | None = None, address: str | None = None) -> RaftFuture[None]:
        """Hand leadership to the voter ``id``, to the one at ``address``, or to the most up to date one.

        The future resolves once that server leads, as far as this one has heard.  It has one
        election timeout to catch up, and another one to be elected; after that, or if another
        server won, the future fails with TransferFailedError, and this one may lead again.
        Meanwhile commands fail with LeadershipTransferInProgressError.  It also fails with
        NotLeaderError, NotVoterError and ConfigError.

        Source: dissertation §3.10.
        """
        self._check_usable()
        future: RaftFuture[None] = RaftFuture(self._runtime)
        self._ask_leader(TransferRequested(future, id, address))
        return future

    def campaign(self) -> RaftFuture[None]:
        """Stand for election now; the future resolves when that begins.

        With pre-votes the others refuse while they hear from a leader.  On the leader nothing
        happens.  Fails with NotVoterError on a server that may not stand.
        """
        self._check_usable()
        future: RaftFuture[None] = RaftFuture(self._runtime)
        if self._state.role is RaftState.SHUTDOWN:
            future.try_set_exception(self._shut_down())
        else:
            self._node.ask(CampaignRequested(future))
        return future

    # -- reads -----------------------------------------------------------------------------------

    def verify_leader(self) -> RaftFuture[None]:
        """A future that resolves once a majority of the voters has confirmed, after this call, that
        this server leads.  It fails with NotLeaderError otherwise.

        With ``Config.lease_reads`` it may be done at once: a majority has promised to elect nobody else yet.

        It says nothing about how far the FSM is: to read, use ``read_index``.
        """
        self._check_usable()
        future: RaftFuture[None] = RaftFuture(self._runtime)
        if self._config.lease_reads and leads_by_lease(self._node.context):
            future.try_set_result(None)
        else:
            self._ask_leader(VerifyRequested(future))
        return future

    def read_index(self, timeout: float | None = None) -> RaftFuture[int]:
        """A future that resolves once our FSM holds every write acknowledged before this call.

        Works on any member: one that does not lead asks the leader.  All reads that wait share
        one round of heartbeats; with ``Config.lease_reads`` the leader mostly needs none.  The result
        is the log index.  It goes on trying through elections until ``timeout`` seconds have passed
        (then ReadTimeoutError; None = no limit).
        Fails with UnsupportedProtocolError where a Go server leads.

        Source: dissertation §6.4.
        """
        self._check_usable()
        future: RaftFuture[int] = RaftFuture(self._runtime)
        index = index_by_lease(self._node.context) if self._config.lease_reads else None
        if index is None:
            return self._read(future, timeout)
        checked_timeout(timeout)
        future.try_set_result(index)
        return future

    @overload
    def read(self, function: Callable[[Any], _T], timeout: float | None = None) -> RaftFuture[_T]: ...
    @overload
    def read(self, function: Callable[[], _T], timeout: float | None = None) -> RaftFuture[_T]: ...
    def read(self, function: Callable[..., _T], timeout: float | None = None) -> RaftFuture[_T]:
        """Call ``function`` with our FSM between two commands; the future has what it returned or raised.

        What it sees holds every write acknowledged before this call, as for ``read_index``, and no command that is
        half applied: for several values that belong together.  Works on any member.

        Args:
            function: runs on the thread that applies commands, which wait for it: copy what you need, and work with
                it afterwards.  It changes nothing, and what it returns is no part of the state that commands go on
                changing.  One that needs no argument is called without.
            timeout: as for ``read_index``.  One that has not begun by then is never called.

        Raises:
            ConfigError: ``function`` is none that could run there.
        """
        self._check_usable()
        return self._read(StateRead(self._runtime, self._node.context.fsm, self._fsm, function), timeout)

    def _read(self, future: RaftFuture[_T], timeout: float | None) -> RaftFuture[_T]:
        deadline = self._runtime.deadline(timeout)
        if self._state.role is RaftState.SHUTDOWN:
            future.try_set_exception(self._shut_down())
        else:
            self._node.reader.ask(future, deadline)
        return future

    def _ask_leader(self, request: LeaderRequest) -> None:
        if self._state.role is RaftState.LEADER:
            self._node.ask(request)
        else:
            request.future.try_set_exception(self._refusal())

    # -- programs among themselves -----------------------------------------------------------------

    def ask(
        self, id: str, request: bytes, timeout: float = 10.0, address: str | None = None
    ) -> RaftFuture[bytes]:
        """Put ``request`` to the program around the member ``id``; the future has what it answers.

        It goes over the connections that members have anyway, arrives once or not at all, and changes nothing
        in the log.  An empty one is answered, with b"", by any server that runs.

        Args:
            request: opaque to pyraft; 16 MiB at most, as the answer.
            timeout: seconds until the future fails if no answer has come.
            address: where the server is, if this one does not know it as a member; the ``id`` "" then
                means whoever is there.

        Fails with NotDeliveredError if that program did not get it, so that asking again is safe: there is no
        such member or no connection, or too many questions are under way.  With UnsupportedProtocolError if the
        other server does not know such questions (a Go server, an older pyraft), or the transport does not carry
        them.  With any other TransportError nobody knows whether it was heard.

        Raises:
            TypeError: ``request`` is not bytes.
            CommandTooLargeError: it is too long.
        """
        request = _as_bytes(request)
        if len(request) > MAX_QUESTION_BYTES:
            raise CommandTooLargeError(
                f"the question has {len(request)} bytes, and may have {MAX_QUESTION_BYTES}: ask in smaller pieces"
            )
        deadline = self._runtime.deadline(timeout)
        if deadline is None:
            raise ConfigError("timeout=None: a question needs an end; pass a number of seconds")
        self._check_usable()
        future: RaftFuture[bytes] = RaftFuture(self._runtime)
        peer = self._find(id) if address is None else Server(id, address)
        if self._state.role is RaftState.SHUTDOWN:
            future.try_set_exception(self._shut_down())
        elif peer is None:
            future.try_set_exception(NotDeliveredError(f"{self._config.local_id} knows no member {id!r}"))
        else:
            self._node.questions.ask(peer, request, deadline, future)
        return future

    def _find(self, id: str) -> Server | None:
        leader = self._state.leader  # may be newer than the members in our log
        if leader is not None and leader[0] == id:
            return Server(*leader)
        return self._state.configurations.latest.find(id)

    def answer_with(self, handler: Callable[[bytes], bytes | Future[bytes]] | None) -> None:
        """Let ``handler`` answer what other members ``ask`` this one; None = nobody does.  Before ``start`` or later.

        Each question has a thread of its own, where ``handler`` may wait, also for this server.  It returns bytes,
        or a future that has them later, as one made of ``apply()``.  What it raises is logged, and the member that
        asks gets it as the text of a TransportError.  At most 32 questions are answered at a time.
        """
        if handler is not None and not callable(handler):
            raise ConfigError(
                f"{handler!r} cannot answer: pass a function that takes bytes and returns bytes"
            )
        self._node.questions.handler = handler

    # -- snapshots -------------------------------------------------------------------------------

    def snapshot(self) -> SnapshotFuture:
        """Take a snapshot now; the future has its ``meta`` and ``open()`` once it is durable.

        Where nothing was applied since the newest one, that is what the future has.  Fails with
        NothingNewToSnapshotError (nothing was ever applied), SnapshotFailedError (the FSM), or
        StorageError (the disk); the server goes on in each case.

        Source: Raft paper §7.
        """
        self._check_usable()
        future = SnapshotFuture(self._runtime)
        if self._state.role is RaftState.SHUTDOWN:
            future.try_set_exception(self._shut_down())
        else:
            self._node.snapshotter.ask(future)
        return future

    def backup(self, file: str | os.PathLike[str] | BinaryIO) -> SnapshotFuture:
        """Write the state to one file that ``restore`` takes, and that says whether it is whole.

        Works on every member, and where nothing is new; a follower's may lack the latest commands.  A
        path is replaced only by a whole backup that is durable, and stays as it is otherwise.  An open
        binary file gets the bytes on a thread of their own, and stays open.

        The future has what the backup covers.  Fails as ``snapshot``, with SnapshotFailedError (the
        file cannot be written, the disk is full), or ConfigError (that name is no file's); the server goes on.
        """
        self._check_usable()
        if isinstance(file, str | os.PathLike):
            file = os.path.abspath(os.fsdecode(file))
        elif not hasattr(file, "write"):
            raise ConfigError(
                f"backup() needs a path or a file that was opened to write bytes, and not {file!r}"
            )
        future = SnapshotFuture(self._runtime)
        if self._state.role is RaftState.SHUTDOWN:
            future.try_set_exception(self._shut_down())
        else:
            self._node.backups.begin(file, future)
        return future

    def restore(
        self,
        meta: SnapshotMeta | str | os.PathLike[str] | BinaryIO,
        reader: BinaryIO | None = None,
        timeout: float | None = None,
    ) -> RaftFuture[None]:
        """Replace the state of the whole cluster by a backup.  For disasters, on the leader.

        The members stay as they are.  Commands that are in flight fail with
        AbortedByRestoreError; later ones wait.  Every follower gets the snapshot.  The future
        resolves once a majority has it.  Should this leader fail before that, the cluster may
        go on without the snapshot.  This server then stops, and says how it comes back.

        Args:
            meta: what ``backup`` wrote, a path or an open binary file, which is checked before anything
                else happens; or the description of a snapshot that ``reader`` reads: its ``size`` is
                checked, its index is not used again.
            reader: gives that snapshot's bytes, on the snap thread; the caller closes it afterwards.
            timeout: how long reading may take (then EnqueueTimeoutError, and nothing has changed).

        Our FSM reads it first: if it raises, it gets its old state again, and nothing has changed.

        Fails with NotLeaderError, ConfigError (a configuration is not committed yet),
        SnapshotFailedError (the reader, or our FSM), StoreFullError, StorageError (of which it is unknown whether
        the snapshot is on the disk, so the server stops), LeadershipLostError (nobody knows).
        """
        self._check_usable()
        future: IndexFuture[None] = IndexFuture(self._runtime)
        restoring = _restoring(meta, reader, future, self._runtime.deadline(timeout))
        if self._state.role is not RaftState.LEADER:
            future.try_set_exception(self._refusal())
        else:
            self._node.snapshotter.restore(restoring)
        return future

    # -- waiting ---------------------------------------------------------------------------------

    def wait_for_leader(self, timeout: float | None = None) -> ServerInfo:
        """Block until this server knows a leader (itself or another); return who leads.

        In a coroutine: ``leader = await raft.wait_for_leader(timeout)``, and the loop goes on meanwhile.

        Raises:
            TimeoutError: none is known in time.
            RaftShutdownError: the server stopped.
        """
        self._check_usable()
        timeout = checked_timeout(timeout)
        found: list[tuple[str, str]] = []

        def known() -> bool:
            leader = self._state.leader
            if leader is not None:
                found.append(leader)
            return leader is not None or self._state.role is RaftState.SHUTDOWN

        def outcome(is_known: bool) -> ServerInfo:
            if not is_known:
                raise TimeoutError(
                    f"{self._config.local_id} knows no leader after {timeout:g} s (term {self.term}, "
                    f"{self._state.role}): {self._node.context.problems.why_no_leader()}"
                )
            if not found:
                raise self._shut_down()
            return ServerInfo(*found[-1])

        news = self._node.context.leadership_news

        async def wait() -> ServerInfo:
            return outcome(await news.until(known, timeout))

        if self._runtime.runs_loop() and not known():
            return LeaderToCome(wait)
        return outcome(news.wait_until(known, timeout))

    def wait_applied(self, index: int, timeout: float | None = None) -> None:
        """Block until our FSM has applied the entry at ``index``.

        Raises:
            TimeoutError: not in time.
            RaftShutdownError: the server stopped.
        """
        self._check_usable()
        timeout = checked_timeout(timeout)
        fsm = self._node.context.fsm
        if not fsm.wait_applied(index, timeout):
            raise TimeoutError(
                f"{self._config.local_id} has applied {fsm.applied_index} and not {index} after {timeout:g} s"
            )
        if fsm.applied_index < index:
            raise self._shut_down()

    # -- what is known ---------------------------------------------------------------------------

    @property
    def state(self) -> RaftState:
        """The role: FOLLOWER, CANDIDATE, LEADER or SHUTDOWN."""
        return self._state.role

    @property
    def leader_id(self) -> str | None:
        """The leader's id as far as known."""
        leader = self._state.leader
        return None if leader is None else leader[0]

    @property
    def leader_address(self) -> str | None:
        """The leader's address as far as known."""
        leader = self._state.leader
        return None if leader is None else leader[1]

    @property
    def term(self) -> int:
        """The latest term seen."""
        return self._state.ballot.term

    @property
    def last_index(self) -> int:
        """Index of the last entry in our log."""
        return self._state.log.last.index

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""
        return self._state.commit_index

    @property
    def applied_index(self) -> int:
        """Index of the last entry that our FSM has really applied."""
        return self._node.context.fsm.applied_index

    @property
    def last_contact(self) -> float | None:
        """Seconds since a leader was heard from; 0 on a leader; None if never.

        The clock stands still while the machine sleeps.
        """
        if self._state.role is RaftState.LEADER:
            return 0.0
        heard = self._state.last_contact
        return None if heard is None else max(self._runtime.now() - heard, 0.0)

    def status(self) -> Status:
        """Everything above at once, and on a leader how far each peer is.  Any thread; never blocks."""
        context, state = self._node.context, self._state
        leader_id, leader_address = state.leader or (None, None)
        leads = state.role is RaftState.LEADER
        # Once, and after the commit index: members that are not committed may be replaced meanwhile.
        commit_index, configurations = state.commit_index, state.configurations
        return Status(
            id=self._config.local_id,
            address=self._transport.local_address,
            state=state.role,
            term=state.ballot.term,
            leader_id=leader_id,
            leader_address=leader_address,
            last_contact=self.last_contact,
            first_index=state.log.first_index,
            last_index=state.log.last.index,
            last_term=state.log.last.term,
            commit_index=commit_index,
            applied_index=context.fsm.applied_index,
            snapshot_index=state.log.snapshot.index,
            snapshot_term=state.log.snapshot.term,
            configuration=configurations.latest,
            configuration_index=configurations.latest_index,
            proposals_waiting=len(context.proposals),
            proposals_waiting_bytes=context.proposals.waiting_bytes,
            uncommitted_entries=max(state.log.last.index - state.commit_index, 0) if leads else 0,
            unapplied_entries=max(state.commit_index - context.fsm.applied_index, 0),
            peers=self._peers(),
            failure=self._node.failure,
            problems=context.problems.tell(),
            core="compiled" if is_compiled() else "source",
        )

    def _peers(self) -> dict[str, PeerStatus]:
        leadership, members = self._node.context.leadership, self._state.configuration
        if leadership is None:
            return {}
        now = self._runtime.now()
        return {id: _peer_status(session, members, now) for id, session in leadership.sessions.items()}

    def register_observer(self, observer: Observer) -> None:
        """Let ``observer`` see what happens from now on: roles, leaders, peers, votes, heartbeats."""
        self._fork_guard.check(f"server {self._config.local_id}")
        if not isinstance(observer, Observer):
            raise ConfigError(f"{observer!r} is not an Observer: make one with pyraft.Observer()")
        self._node.context.notifier.register(observer)
        if self._node.is_down:
            self._node.context.notifier.deregister(observer)

    def deregister_observer(self, observer: Observer) -> None:
        """Let ``observer`` see no more; nothing if it is not registered."""
        self._node.context.notifier.deregister(observer)

    def leadership_changes(self) -> LeadershipChanges:
        """A subscription to whether this server begins or stops to lead.  Iterate it, or ``get(timeout)``.

        It tells what changes from now on.  What is so already, ``state`` says: look at it after subscribing.
        """
        return LeadershipChanges(self._node.context.leaderships)

    @property
    def config(self) -> Config:
        """The settings in force."""
        return self._config

    def reload_config(self, settings: ReloadableConfig) -> None:
        """Replace all the settings that can change while the server runs; all or none.

        Raises:
            ConfigError: they are invalid, or contradict the rest; nothing has changed.
        """
        self._check_usable()
        if not isinstance(settings, ReloadableConfig):
            raise ConfigError(
                f"{settings!r} is not a ReloadableConfig: use for example replace(raft.reloadable_config(), ...)"
            )
        if self._state.role is RaftState.SHUTDOWN:
            raise self._shut_down()
        with self._lock:
            self._config = settings.apply_to(self._config)
            self._node.reload(self._config)

    def reloadable_config(self) -> ReloadableConfig:
        """The settings in force that ``reload_config`` can change."""
        return ReloadableConfig.of(self._config)

    def stats(self) -> dict[str, str]:
        """The figures that operators look at, as text; the keys are hashicorp/raft's."""
        state, fsm = self._state, self._node.context.fsm
        contact = self.last_contact
        configurations = state.configurations
        others = [s for s in configurations.latest.voters if s.id != self._config.local_id]
        return {
            "state": str(state.role),
            "term": str(state.ballot.term),
            "last_log_index": str(state.log.last.index),
            "last_log_term": str(state.log.last.term),
            "commit_index": str(state.commit_index),
            "applied_index": str(fsm.applied_index),
            "fsm_pending": str(max(state.commit_index - fsm.applied_index, 0)),
            "last_snapshot_index": str(state.log.snapshot.index),
            "last_snapshot_term": str(state.log.snapshot.term),
            "protocol_version": "3",
            "protocol_version_min": str(OLDEST_ACCEPTED_PROTOCOL_VERSION),
            "protocol_version_max": "3",
            "snapshot_version_min": "0",
            "snapshot_version_max": "1",
            "latest_configuration": _configuration_text(configurations.latest),
            "latest_configuration_index": str(configurations.latest_index),
            "num_peers": str(len(others) if state.is_voter else 0),
            "last_contact": "never" if contact is None else ("0" if contact == 0 else f"{contact:.6f}s"),
        }

    def metrics(self) -> dict[str, int | float]:
        """All counters, gauges and histograms; ``pyraft.metrics.METRICS`` says what each means.

        ``pyraft.metrics.quantile`` reads a histogram: for example the p99 of ``commit_seconds``.
        """
        context = self._node.context
        numbers = context.metrics.as_dict()
        leadership = context.leadership
        began = context.metrics.log_write_began_at if leadership is None else leadership.write_began_at
        if began is not None:
            so_far = self._runtime.now() - began
            numbers["log_write_latest_seconds"] = max(numbers["log_write_latest_seconds"], so_far)
        numbers["unread_apply_errors_total"] = context.fsm.raised.unread
        numbers["proposals_waiting"] = len(context.proposals)
        numbers["proposals_waiting_bytes"] = context.proposals.waiting_bytes
        numbers["unapplied_entries"] = max(self._state.commit_index - context.fsm.applied_index, 0)
        return numbers

    def history_at(self, index: int) -> int:
        """A number for what the log had been up to ``index``, the same on all members; 0 = unknown.

        Another cluster has another one, and so has this one where it lost the end of its log and went on.  Whoever
        keeps an index, to go on from there later, sees by it whether that still means the same.  Now and then a member
        says something else although nothing has changed: begin anew then, too.
        """
        return self._state.log.checksum.history_at(index)

    def follow_entries(self, follower: Callable[[str, int, int, float], None] | None) -> None:
        """Have ``follower(step, first, last, seconds)`` called whenever entries were written to this server's log
        (``step`` is "write") or given to its state machine ("apply").  None = nobody.

        It is called on threads that everything waits for: let it note what it hears, and return.  For tracing.
        """
        self._node.context.metrics.on_entries = follower

    def __repr__(self) -> str:
        return f"<Raft {self._config.local_id} at {self._transport.local_address} [{self._state.role}]>"

    def _check_usable(self) -> None:
        if self._fork_guard.is_child:  # or its text would be made for every command
            self._fork_guard.check(f"server {self._config.local_id}")
        if not self._started:
            raise NotStartedError(
                f"server {self._config.local_id} has not been started: call start(), or use it in a with block"
            )

    def _shut_down(self) -> RaftShutdownError:
        return self._node.context.shut_down_error()


class BarrierFuture(IndexFuture[Any]):
    """Resolves to the barrier's own index."""

    def try_set_result(self, value: Any) -> bool:
        return super().try_set_result(self._index)


def bootstrap_cluster(
    config: Config,
    log_store: LogStore,
    stable_store: StableStore,
    snapshot_store: SnapshotStore,
    transport: Transport,
    configuration: Configuration,
) -> None:
    """Write the beginning of a new cluster into the stores of a server that is not running.

    Do it on one server only, or with the same configuration on each.

    Raises:
        CantBootstrapError: the stores hold state already.
        ConfigError: the configuration is invalid.
    """
    check_configuration(configuration)
    check_newcomers(transport.check_address, configuration)
    check_stores_available(log_store, stable_store, config.local_id)
    if has_existing_state(log_store, stable_store, snapshot_store):
        raise CantBootstrapError(f"{config.local_id} has state already: bootstrap only works on new clusters")
    stable_store.set(BALLOT_KEY, encode_ballot(Ballot(1)))
    log_store.store_log(Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration)))


def has_existing_state(log_store: LogStore, stable_store: StableStore, snapshot_store: SnapshotStore) -> bool:
    """Tell whether the stores belong to a server that has been part of a cluster.

    A bootstrap that was cut off between its two writes leaves term 1 and an empty log: that
    is no state, and the bootstrap may be repeated.
    """
    return (
        has_promised(load_ballot(stable_store))
        or log_store.last_index() > 0
        or len(snapshot_store.list()) > 0
    )


async def _tick(sleep: Callable[[float], Awaitable[None]]) -> None:
    while True:
        await sleep(0.25)


def _as_bytes(value: object) -> bytes:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(
        f"a command is bytes and not {type(value).__name__}: encode it first, for example text.encode()"
    )


def _peer_status(session: Session, members: Configuration, now: float) -> PeerStatus:
    peer = session.peer
    member = members.find(peer.id)
    return PeerStatus(
        id=peer.id,
        address=peer.address,
        suffrage=None if member is None else member.suffrage,
        state=PeerState.FOREIGN if session.is_foreign else PeerState(session.state),
        match=session.match_index,
        next=session.next_index,
        last_contact=max(now - session.contact, 0.0),
        in_flight=session.in_flight,
    )


def _restoring(meta: Any, reader: Any, future: RaftFuture[None], deadline: float | None) -> Restoring:
    if reader is None and isinstance(meta, str | os.PathLike):
        return Restoring(None, os.path.abspath(os.fsdecode(meta)), future, deadline)
    if reader is None and hasattr(meta, "read"):
        return Restoring(None, meta, future, deadline)
    if not isinstance(meta, SnapshotMeta) or not hasattr(reader, "read"):
        raise ConfigError(
            "restore() needs a path or a file that backup() wrote; or a SnapshotMeta and a binary reader: for example "
            "what SnapshotStore.open() gives"
        )
    if type(meta.index) is not int or not 0 <= meta.index <= LARGEST_INDEX:
        raise ConfigError(
            f"the snapshot's index {meta.index!r} is no log index: the log goes on behind it and must have room there"
        )
    return Restoring(meta, reader, future, deadline)


def _check_change(change: MembershipChange) -> None:
    for name, value in (("id", change.id), ("address", change.address)):
        if not isinstance(value, str):
            raise ConfigError(f"{change.kind.value}: {name}={value!r} is not text: pass a str")
    if not isinstance(change.force, bool):
        raise ConfigError(f"{change.kind.value}: force must be True or False, got {change.force!r}")
    if type(change.prev_index) is not int or change.prev_index < 0:
        raise ConfigError(
            f"{change.kind.value}: prev_index={change.prev_index!r} is not a log index: pass 0 or more"
        )


def _configuration_text(configuration: Configuration) -> str:
    return "[" + " ".join(f"{{{s.suffrage.name} {s.id} {s.address}}}" for s in configuration.servers) + "]"


def _check_parts(
    config: Config,
    fsm: FSM,
    log_store: LogStore,
    stable_store: StableStore,
    snapshot_store: SnapshotStore,
    transport: Transport,
) -> None:
    expected: list[tuple[str, object, type]] = [
        ("config", config, Config),
        ("fsm", fsm, FSM),
        ("log_store", log_store, LogStore),
        ("stable_store", stable_store, StableStore),
        ("snapshot_store", snapshot_store, SnapshotStore),
        ("transport", transport, Transport),
    ]
    for name, value, kind in expected:
        if not isinstance(value, kind):
            raise ConfigError(
                f"{name}={value!r} is not a {kind.__name__}: pass an instance of a subclass of pyraft's {kind.__name__}"
            )
    refuse_coroutines(fsm)
    if not config.local_id:
        raise ConfigError("local_id is empty: give every server a name it keeps for life")
