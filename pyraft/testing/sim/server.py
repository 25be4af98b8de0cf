"""The state of a simulated server that persists across restarts."""

from collections.abc import Mapping
from typing import Any

from ...configuration import Configuration
from ...core.state.leadership import PeerReplication
from ...core.state.node_state import RaftState
from ...raft import Raft
from .disk import SimDisk
from .runtime import SimClock, SimSignal
from .tasks import TaskGroup


class SimServer:
    """A simulated server. The same object represents the server across restarts.

    Each start of the server's process is called an incarnation.

    Attributes:
        raft: The current incarnation's ``Raft``, or None while the server is down or starting. A simulated
            task should read this attribute only once: with ``preempt_lines``, the server can crash during any
            access, even ``raft.state``.
        fsm: The current incarnation's state machine.
        group: The current incarnation's tasks.
        boot_error: The error that prevented the latest start, or None.
        is_frozen: Whether the server is paused by ``SimCluster.freeze``.
        fsm_delay: The virtual seconds by which each call to the state machine's ``apply`` is delayed.
        restore_delay: The same for each call to ``restore``.
        fsm_error: An exception that the state machine raises instead of applying commands, or None.
    """

    # If set, the server neither obtains nor grants admissions from its next start on, as with hashicorp/raft.
    _skips_admission = False

    def __init__(self, id: str, disk: SimDisk, clock: SimClock) -> None:
        self.id = id
        self.address = f"{id}:7000"
        self.disk = disk
        self.clock = clock
        self.group = TaskGroup(f"{id}#0")
        self.group.dead = True
        self.incarnation = 0
        # Typed as Any because a test knows when its server is up and which state machine it runs.
        self.raft: Raft | Any = None
        self.fsm: Any = None
        self.boot_error: Exception | None = None
        self.is_frozen = False
        self.frozen_at = 0.0
        self.frozen_clock = 0.0  # the server's clock reading at frozen_at
        # Set after a disk wipe: the server runs discovery at each start until it has stored state.
        self.asks_first = False
        self.settings: dict[str, Any] = {}  # The ``Config`` fields to override from the next start on.
        # The peers to contact for discovery. None means the initial configuration.
        self.asks: Configuration | None = None
        self.is_joining = False  # see Raft.open(joining=True)
        self.fsm_delay = 0.0
        self.restore_delay = 0.0
        self.fsm_error: BaseException | None = None
        self._fails_restores = False  # whether the state machine raises an error at the end of each restore
        # Signals of the clients that are waiting for a response from this incarnation.
        self.callers: dict[SimSignal, None] = {}

    @property
    def is_up(self) -> bool:
        """Whether the server's process is running, even if its Raft node has shut down."""
        return not self.group.dead

    @property
    def is_serving(self) -> bool:
        """Whether the server's process is running and its Raft node has started and not shut down."""
        raft = self.raft
        return self.is_up and raft is not None and raft._started and raft.state is not RaftState.SHUTDOWN

    @property
    def sessions(self) -> Mapping[str, PeerReplication]:
        """The leader's replication state for each peer, keyed by ID. Empty if the server is not the leader."""
        leadership = self.raft._node.context.leadership if self.raft is not None and self.is_up else None
        return {} if leadership is None else leadership.peers

    def __repr__(self) -> str:
        state = self.raft.state if self.raft is not None and self.is_up else "down"
        return f"<SimServer {self.group.name} {state}>"
