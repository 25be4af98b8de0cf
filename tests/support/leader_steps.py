"""A leader on its main thread, step by step: no other thread runs, and peers are what a test says."""

from __future__ import annotations

from pyraft.configuration import Configuration
from pyraft.core.leader.leader import Leader
from pyraft.core.rules.membership import MembershipChange
from pyraft.core.state.events import (
    AddressLookedAt,
    MembershipRequested,
    PeerMatched,
    StopRequested,
    TransferRequested,
)
from pyraft.futures import ApplyFuture, IndexFuture, RaftFuture
from pyraft.log import LogType
from tests.support.nodes import S1_TO_S3, server


class Steps:
    """A leader ``s1`` whose peers hold what the test says, when it says so.

    Attributes:
        spawned: the names of the threads that it would have started, in order.
    """

    def __init__(self, configuration: Configuration = S1_TO_S3, *, is_new: bool = False) -> None:
        """Elect it.  ``is_new``: nobody has its no-op yet."""
        self.node = server("1", term=1, configuration=configuration)
        self.leader = Leader(self.node)
        self._start_replicating = self.leader._peers.start
        self.leader._peers.start = self._meet
        self.is_silent = False  # whether those that it meets from now on say nothing
        self.spawned: list[str] = []
        self.node.spawn = self._spawn
        self.node.snapshots = None
        self.node.notifier.stop()
        self.node.notifier.run()  # from now on futures are finished at once, on this thread
        self.leader._begin()
        if not is_new:
            self.commit()

    def _spawn(self, name, run):
        self.spawned.append(name)
        if name.startswith("look-"):  # at a member's new address: nobody speaks against it
            changes = self.leader._changes
            changes.looked(AddressLookedAt(changes._looking, None))

    def _meet(self, server):
        """Replicate to ``server``, which says at once that the first entry of all is the same there."""
        self._start_replicating(server)
        if not self.is_silent:
            self.leader._peers.session_of(server.id).match_index = 1

    def hold(self, id, index=None):
        """``id`` acknowledges the log, or all of it up to ``index``."""
        index = self.node.state.log.last.index if index is None else index
        session = self.leader._peers.session_of(id)
        session.contact = self.node.runtime.now()
        self.leader._on_matched(PeerMatched(session, index))

    def commit(self):
        """Every other voter acknowledges the log."""
        for voter in self.node.state.configuration.voters:
            if voter.id != "s1":
                self.hold(voter.id)

    def apply(self, *commands):
        """What a program wrote; returns the futures."""
        futures = [ApplyFuture(self.node.runtime) for _ in commands]
        for command, future in zip(commands, futures, strict=True):
            self.node.proposals.put((LogType.COMMAND, command, b"", future))
        self.leader._appending.append_waiting()
        return futures

    def change(self, kind, id, address=None, timeout=None):
        future = IndexFuture(self.node.runtime)
        deadline = None if timeout is None else self.node.runtime.now() + timeout
        change = MembershipChange(kind, id, address or id, force=True)  # no peer responds to heartbeats here
        self.leader._on_request(MembershipRequested(future, change, deadline))
        self._find_nobody()
        return future

    def _find_nobody(self):
        """Nobody answers where members are to be looked for from now on."""
        changes = self.leader._changes
        while changes._looking is not None:
            changes.looked(AddressLookedAt(changes._looking, None))

    def transfer(self, target=None, address=None):
        future = RaftFuture(self.node.runtime)
        self.leader._on_request(TransferRequested(future, target, address))
        return future

    def pass_time(self, seconds):
        """Time in which everybody that it replicates to goes on answering heartbeats."""
        self.node.runtime.at += seconds
        for session in self.leader._leadership.sessions.values():
            session.contact = self.node.runtime.now()
        self.leader._on_timer()
        self._find_nobody()

    def serve(self, event):
        """Let the leader's loop see ``event``, and end."""
        self.node.inbox.put(event)
        self.node.inbox.put(StopRequested())
        self.leader._serve()

    def error_of(self, future):
        """What a future was told; it must be over."""
        return future.exception(0)

    @property
    def members(self):
        return [member.id for member in self.node.state.configuration.servers]

    @property
    def last(self):
        """Index of the last entry of its log."""
        return self.node.state.log.last.index

    @property
    def commit_index(self):
        return self.node.state.commit_index

    @property
    def is_leaving(self):
        """Whether it is about to be a leader no more."""
        return self.leader._departure is not None
