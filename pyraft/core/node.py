"""One server, put together: its state, its inboxes, its threads, and the main loop.

The order of the end matters as much as that of the beginning: first nothing new gets in,
then the transport is closed (which wakes every thread that is blocked in a call), then the
threads go, and every future is resolved before the last of them has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ..config import Config
from ..configuration import Configuration
from ..errors import (
    ConfigError,
    NodeFailedError,
    RaftError,
    ShutdownTimeoutError,
    TransportError,
)
from ..fsm import FSM
from ..futures import ShutdownFuture
from ..logstore.base import LogStore, StableStore, check_stores_available
from ..messages import (
    AppendEntriesRequest,
    AskRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteRequest,
    RequestVoteRequest,
)
from ..runtime.threads import Inbox, NotifyChannel, Runtime, Task
from ..runtime.waiters import Waiters
from ..snapshots.base import SnapshotStore
from ..transport.base import IncomingRpc, SnapshotSource, Transport
from .app_rpc import Questions
from .apply.fsm_runner import FsmRunner
from .context import NodeContext
from .disk_monitor import DirectoryWatch, SnapshotWatch, checks_of
from .install_snapshot import receive_snapshot
from .leader.leader import Leader
from .notifier import Notifier
from .read_index import Reader
from .roles.base import Next, Role, RoleName
from .roles.candidate import Candidate
from .roles.discovery import Arrival
from .roles.follower import Follower
from .roles.vote_guard import screen_candidate
from .rpc_handlers import answer_heartbeat, grow_up, object_to, with_sender
from .rules.election import must_screen_candidates
from .snapshot.backups import Backups
from .snapshot.snapshotter import Snapshotter
from .snapshot.startup import check_reaches, restore_newest
from .state import problems
from .state.events import (
    BootstrapRequested,
    CampaignRequested,
    ConfigReloaded,
    LeaderQuestion,
    LeaderRequest,
    ProposalsWaiting,
    SnapshotTaken,
    StopRequested,
)
from .state.node_state import NodeState, RaftState
from .state.problems import contradictions
from .state.proposals import ProposalQueue, futures_of
from .supervisor import ServerThreads

_WITH_FUTURE = BootstrapRequested | CampaignRequested | LeaderRequest
_VOTE_REQUESTS = (RequestVoteRequest, RequestPreVoteRequest)


class Node:
    """The threads of one server and what they share."""

    def __init__(
        self,
        *,
        config: Config,
        fsm: FSM,
        log_store: LogStore,
        stable_store: StableStore,
        snapshot_store: SnapshotStore,
        transport: Transport,
        runtime: Runtime,
        arrival: Configuration | None,
        on_stopped: Callable[[], None],
    ) -> None:
        """Read the stores; start nothing.

        Args:
            arrival: the servers to ask before an empty disk may be used (see roles/arrival.py).
            on_stopped: called on the main thread when all else has ended; closes what was opened.

        Raises:
            ConfigError: another server uses the transport, or one of the stores.
            StorageError: the stores cannot be read, or hold what cannot be.
        """
        self.snapshot_store = snapshot_store
        self.first_members: Configuration | None = None  # that it was started with, whether they count or not
        self.is_joining = False  # set before start(); see must_screen_candidates()
        self._runtime = runtime
        self._on_stopped = on_stopped
        self._arrival = arrival
        self._inbox: Inbox = runtime.inbox(f"{config.local_id}-main")
        channel = NotifyChannel(self._inbox, ProposalsWaiting())
        proposals = ProposalQueue(runtime, channel, config.max_proposals, config.max_proposal_bytes)
        check_stores_available(log_store, stable_store, config.local_id)
        _refuse_used_transport(transport)
        restored = restore_newest(snapshot_store, fsm, config.local_id, log_store)
        state = NodeState(config.local_id, log_store, stable_store, restored)
        check_reaches(snapshot_store, restored, state.log.last, log_store)
        state.check_ballot()
        state.log.limits = runtime.limits
        notifier = Notifier(runtime, config.local_id)
        self.context = NodeContext(
            config=config,
            runtime=runtime,
            transport=transport,
            state=state,
            inbox=self._inbox,
            proposals=proposals,
            fsm=FsmRunner(
                runtime,
                config.local_id,
                fsm,
                state.log,
                on_progress=partial(self._fsm_got_on, proposals),
                fail=notifier.fail,
                restored=restored,
            ),
            notifier=notifier,
            spawn=lambda name, run: self._threads.spawn(name, run),
        )
        if config.restore_committed_logs:
            self._restore_committed()
        self.questions = Questions(self.context)
        self.reader = Reader(self.context)
        self.context.fsm.ask_again = self.reader.ask_again
        self.snapshotter = self.context.snapshots = Snapshotter(
            self.context, snapshot_store, log_store.directory
        )
        self.backups = Backups(self.context, self.snapshotter)
        self._parts = (log_store, stable_store, transport)
        self._fsm = fsm
        checks = checks_of(log_store, stable_store)
        if hasattr(snapshot_store, "still_reaches"):
            checks.append(SnapshotWatch(self.context, snapshot_store, self.snapshotter.want).look)
        self._directory_watch = DirectoryWatch(runtime, config.local_id, checks) if checks else None
        self._mark_parts(config.local_id)
        self._threads: ServerThreads = ServerThreads(
            self.context, self.reader, self.snapshotter, self.backups, self.questions, self._directory_watch
        )
        self._main: Task | None = None
        self._grace: float | None = None
        self._drain = False
        self._stopped = False
        self._stop_waiters = Waiters(runtime)
        self.stopped_future: ShutdownFuture = ShutdownFuture(runtime, lambda: self._main)

    def _mark_parts(self, user: str | None) -> None:
        """Say whose stores and transport they are, so that nobody of this process uses them meanwhile."""
        for part in self._parts:
            with suppress(AttributeError):  # a class of the user's may have no room for it
                part.in_use_by = user

    def _restore_committed(self) -> None:
        """Apply what was known to be committed when entries were last stored."""
        context = self.context
        committed = context.state.log.stored_commit_index()
        if committed > context.state.commit_index:
            context.state.advance_commit(committed)
            context.fsm.committed_up_to(committed)

    # -- any thread ------------------------------------------------------------------------

    def start(self, raft: Any) -> None:
        """Start the threads and begin to serve ``raft``.  If that fails, the server is down, and nothing is left."""
        context = self.context
        known = context.state.configuration
        context.problems.first_members = self.first_members or Configuration()
        for text in contradictions(context.id, context.header.addr, known, self.first_members):
            context.log.warning("%s", text)
        used = problems.begin(self._fsm, self, is_restored=context.fsm.has_changed)
        if used:
            context.log.warning("%s", used)
        try:
            context.transport.attach(raft)
            self._threads.start()
            self._main = self._runtime.spawn(f"pyraft-{context.id}-main", self._run)
        except BaseException:
            self._close_down()
            raise
        try:
            context.transport.serve(self)
        except BaseException:
            self.stop(None)
            assert self._main is not None
            self._main.join(None)
            # One that had failed before it could serve has closed its transport: as if a moment later.
            if self.failure is None:
                raise

    def receive(self, rpc: IncomingRpc) -> None:
        """Take a request of another server.  On the transport's threads; never blocks."""
        if isinstance(rpc.request, _VOTE_REQUESTS) and must_screen_candidates(
            self.is_joining, self.context.state.log.last
        ):
            self._runtime.spawn("pyraft-arriving", partial(screen_candidate, self.context, rpc, self._admit))
        else:
            self._admit(rpc)

    def _admit(self, rpc: IncomingRpc) -> None:
        context, request = self.context, rpc.request
        if request.header.id == request.header.addr:
            rpc.request = request = with_sender(request, context.state.configuration)
        if isinstance(request, AppendEntriesRequest) and request.is_heartbeat:
            response = answer_heartbeat(context, request)
            if response is not None:
                rpc.respond(response)
                return
        refusal = object_to(request)
        if refusal is not None:
            rpc.respond(refusal)
            return
        if isinstance(request, AskRequest):
            self.questions.receive(rpc, request)
            return
        if not context.has_room_for_rpc(rpc.size_bytes, self._runtime.limits.waiting_rpc_bytes):
            rpc.respond(TransportError(f"{context.id} is busy: too many bytes of requests wait there"))
            return
        self._inbox.put(rpc)

    def receive_snapshot(
        self, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError:
        """Take in a snapshot of the leader's.  On a thread of the transport; blocks until it is durable."""
        request = with_sender(request, self.context.state.configuration)
        return receive_snapshot(self.context, self.snapshot_store, request, source)

    def ask(self, request: LeaderRequest | BootstrapRequested | CampaignRequested) -> None:
        """Leave ``request`` for the main thread, which finishes its future sooner or later."""
        self._inbox.put(request)

    def reload(self, config: Config) -> None:
        """Let ``config`` be the settings from now on."""
        self._inbox.put(ConfigReloaded(config))

    def stop(self, grace: float | None) -> None:
        """Ask the server to end.  ``grace``: seconds to wait for user code that does not return."""
        if grace is not None:  # a later shutdown() without one, as `with` does, must not undo it
            self._grace = grace
        self._inbox.put(StopRequested())

    def stop_unstarted(self) -> None:
        """End a server that has no threads yet."""
        self._close_down()

    def wait_stopped(self, timeout: float | None) -> bool:
        return self._stop_waiters.wait_until(lambda: self._stopped, timeout)

    @property
    def id(self) -> str:
        """Its name."""
        return self.context.id

    @property
    def failure(self) -> NodeFailedError | None:
        """Why it stopped by itself, or None."""
        return self.context.failure

    @property
    def is_down(self) -> bool:
        return self._stopped or self.context.state.role is RaftState.SHUTDOWN

    # -- the main thread ---------------------------------------------------------------------

    def _run(self) -> None:
        """The main thread's life."""
        try:
            self._serve_roles()
        except NodeFailedError as error:
            self.context.log.error("this server stops: %s", error)
            self._failed(error)
        except BaseException as error:
            self.context.log.exception("the main thread died")
            failure = NodeFailedError(
                f"the main thread of {self.context.id} died of {error!r}: this is a bug; its traceback is in the log"
            )
            failure.__cause__ = error
            self._failed(failure)
        finally:
            self._close_down()

    def _failed(self, failure: NodeFailedError) -> None:
        self.context.failure = failure
        self.context.problems.note("failure", f"it stopped by itself: {failure}")

    def _serve_roles(self) -> None:
        """From role to role until one says stop.  Each is a new object; the old one is dropped."""
        context = self.context
        grow_up(context)
        context.compact()  # the last run may have ended between a snapshot and that
        transition = Next(RoleName.FOLLOWER)
        if self._arrival is not None:
            transition = Arrival(context, self._arrival).run()
        while transition.role is not RoleName.STOP:
            transition = self._role_for(transition).run()
        self._drain = transition.drain

    def _role_for(self, transition: Next) -> Role:
        match transition.role:
            case RoleName.CANDIDATE:
                return Candidate(self.context)
            case RoleName.TRANSFER_CANDIDATE:
                return Candidate(self.context, is_transfer=True)
            case RoleName.LEADER:
                return Leader(self.context)
            case _:
                return Follower(self.context, transition.carry)

    def _fsm_got_on(self, proposals: ProposalQueue) -> None:
        """The FSM applied something, so a leader that had no room may have some now."""
        if len(proposals):
            proposals.channel.poke()
        self.snapshotter.has_applied()

    # -- the end -------------------------------------------------------------------------------

    def _close_down(self) -> None:
        """Bring everything to an end, in order.  The main thread's last act; without one, whoever ends the server."""
        problem: RaftError | None = None
        try:
            self._refuse_everybody()
            stuck = self._threads.join(self._grace)
            if stuck is not None:
                problem = ShutdownTimeoutError(stuck)
        except BaseException as error:  # whatever it is: the stores must be released, and who waits be told
            self.context.log.exception("the end was cut short")
            problem = NodeFailedError(
                f"{self.context.id} is down, but {error!r} cut its end short, so that threads of it may be left: this "
                f"is a bug; its traceback is in the log"
            )
            problem.__cause__ = error
        self._finish(problem)

    def _refuse_everybody(self) -> None:
        """Let nothing new in, fail what waits, and tell the threads to end."""
        context = self.context
        context.enter(RaftState.SHUTDOWN)
        self._runtime.release_callers()
        refused = context.shut_down_error
        context.end_transfer_watch(refused)
        waiting = context.proposals.close(refused)
        context.notifier.fail(futures_of(waiting), refused)
        if context.failure is not None and isinstance(context.in_hand, _WITH_FUTURE):
            # It may be what the main thread died of, and how far that got nobody knows.
            context.notifier.fail([context.in_hand.future], lambda: refused(outcome_unknown=True))
        self._inbox.close(lambda event: _dispose(event, context.notifier, refused))
        self.reader.stop()
        self.snapshotter.stop()
        self.backups.stop()
        if self._directory_watch is not None:
            self._directory_watch.stop()
        try:
            context.transport.close()
        except Exception:
            context.log.exception("the transport did not close cleanly")
        self.questions.stop()
        context.fsm.stop(drain=self._drain)

    def _finish(self, problem: RaftError | None) -> None:
        self._mark_parts(None)
        problems.end(self._fsm, self, self.context.fsm.has_changed)
        try:
            self._on_stopped()
        except Exception:
            self.context.log.exception("the stores did not close cleanly")
        self._stopped = True
        self._stop_waiters.notify()
        self.context.leadership_news.notify()
        self.context.leaderships.end()
        self.context.notifier.end_observers()
        self.context.fsm.wake_waiting()
        self.context.fsm.raised.close()
        self.context.log.info("stopped")
        if problem is None:
            self.stopped_future.try_set_result(None)
        else:
            self.context.log.error("%s", problem)
            self.stopped_future.try_set_exception(problem)


def _refuse_used_transport(transport: Transport) -> None:
    """Raise ConfigError if a server of this process has it: that one would not get its requests any more."""
    user = getattr(transport, "in_use_by", None)
    if user is not None:
        raise ConfigError(
            f"the transport at {transport.local_address} is in use by the server {user}: make one for each server, "
            f"with an address of its own"
        )


def _dispose(event: Any, notifier: Notifier, refused: Callable[[], RaftError]) -> None:
    """What becomes of an event that reaches a main thread that is gone."""
    if isinstance(event, _WITH_FUTURE):
        notifier.fail([event.future], refused)
    elif isinstance(event, LeaderQuestion):
        event.answer(refused())
    elif isinstance(event, SnapshotTaken):
        event.finish()  # it is durable, whoever notes it
    elif isinstance(event, IncomingRpc):
        event.respond(TransportError("raft is already shutdown"))
