"""A leader that tests drive step by step, with no other threads and with simulated peers."""

from pyraft.configuration import Configuration
from pyraft.core.leader.leader import Leader
from pyraft.core.reads.reader import ReadIndexThread
from pyraft.core.rules.membership import MembershipChange
from pyraft.core.state.events import (
    AddressProbed,
    MembershipRequested,
    PeerMatched,
    StopRequested,
    TransferRequested,
)
from pyraft.futures import ApplyFuture, IndexFuture, RaftFuture
from pyraft.log import LogType
from tests.support.nodes import NO_SNAPSHOTS, S1_TO_S3, server


class SteppedLeader:
    """A leader ``s1`` whose peers acknowledge entries only under the test's control.

    Attributes:
        spawned: The names of the threads that the leader would have started, in order.
    """

    def __init__(self, configuration: Configuration = S1_TO_S3, *, is_new: bool = False) -> None:
        """Create the leader. With ``is_new``, its no-op has not been replicated yet."""
        self.node = server("1", term=1, configuration=configuration)
        self.leader = Leader(self.node, ReadIndexThread(self.node))
        self._start_replicating = self.leader._peers.start
        self.leader._peers.start = self._meet
        self.is_silent = False  # whether peers added from now on stay silent
        self.spawned: list[str] = []
        self.node.spawn = self._spawn
        self.node.snapshots = NO_SNAPSHOTS
        self.node.notifier.stop()
        self.node.notifier.run()  # from now on, futures resolve immediately on this thread
        self.leader._start()
        if not is_new:
            self.commit()

    def _spawn(self, name, run):
        self.spawned.append(name)
        if name.startswith("look-"):  # the probe of a member's new address finds no conflict
            changes = self.leader._changes
            changes.on_address_checked(AddressProbed(changes._checking_address, None))

    def _meet(self, server):
        """Start replicating to ``server``, which immediately reports a match at index 1 unless ``is_silent``."""
        self._start_replicating(server)
        if not self.is_silent:
            self.leader._peers.replication(server.id).match_index = 1

    def hold(self, id, index=None):
        """Make peer ``id`` acknowledge the log up to ``index`` (default: the last entry)."""
        index = self.node.state.log.last.index if index is None else index
        session = self.leader._peers.replication(id)
        session.contact = self.node.runtime.now()
        self.leader._on_matched(PeerMatched(session, index))

    def commit(self):
        """Make every other voter acknowledge the entire log."""
        for voter in self.node.state.configuration.voters:
            if voter.id != "s1":
                self.hold(voter.id)

    def apply(self, *commands):
        """Propose ``commands`` and return their futures."""
        futures = [ApplyFuture(self.node.runtime) for _ in commands]
        for command, future in zip(commands, futures, strict=True):
            self.node.proposals.put((LogType.COMMAND, command, b"", future))
        self.append_queued()
        return futures

    def append_queued(self):
        """Let the leader write its next batch, although earlier ones may be uncommitted."""
        self.leader._appender.append_queued()
        if self.leader._batch_delay.needs_flush:
            self.leader._appender.append_queued()

    def change(self, kind, id, address=None, timeout=None):
        future = IndexFuture(self.node.runtime)
        deadline = None if timeout is None else self.node.runtime.now() + timeout
        change = MembershipChange(kind, id, address or id, force=True)  # no peer responds to heartbeats here
        self.leader._on_request(MembershipRequested(future, change, deadline))
        self._finish_address_probes()
        return future

    def _finish_address_probes(self):
        """Complete all pending probes of new member addresses with no response."""
        changes = self.leader._changes
        while changes._checking_address is not None:
            changes.on_address_checked(AddressProbed(changes._checking_address, None))

    def transfer(self, target=None, address=None):
        future = RaftFuture(self.node.runtime)
        self.leader._on_request(TransferRequested(future, target, address))
        return future

    def pass_time(self, seconds):
        """Advance the clock while all peers keep responding to heartbeats."""
        self.node.runtime.at += seconds
        for session in self.leader._leadership.peers.values():
            session.contact = self.node.runtime.now()
        self.leader._on_timer()
        self._finish_address_probes()

    def serve(self, event):
        """Run the leader's loop on ``event``, then stop the loop."""
        self.node.inbox.put(event)
        self.node.inbox.put(StopRequested())
        self.leader._serve()

    def error_of(self, future):
        """Return the exception of ``future``, which must be done."""
        return future.exception(0)

    @property
    def members(self):
        return [member.id for member in self.node.state.configuration.servers]

    @property
    def last(self):
        """The index of the last log entry."""
        return self.node.state.log.last.index

    @property
    def commit_index(self):
        return self.node.state.commit_index

    @property
    def is_leaving(self):
        """Whether the leader is about to step down."""
        return self.leader._step_down is not None


def matched(leader, id, index):
    leader._on_matched(PeerMatched(leader._peers.replication(id), index))
