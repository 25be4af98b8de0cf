"""One simulated server, through all its restarts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...configuration import Configuration
from ...core.state.leadership import Session
from ...core.state.node_state import RaftState
from ...raft import Raft
from .disk import SimDisk
from .runtime import SimClock, SimSignal
from .tasks import Group


class SimServer:
    """One server, through all its restarts.

    Attributes:
        raft: the present incarnation's handle, None while it is down or still opening.  A task takes it once:
            with ``preempt_lines`` the server can crash during any look, even at ``raft.state``.
        fsm: the present incarnation's state machine.
        group: the tasks of the present incarnation.
    """

    def __init__(self, id: str, disk: SimDisk, clock: SimClock) -> None:
        self.id = id
        self.address = f"{id}:7000"
        self.disk = disk
        self.clock = clock
        self.group = Group(f"{id}#0")
        self.group.dead = True
        self.incarnation = 0
        # Any: a story knows when its server is up, and which state machine it has.
        self.raft: Raft | Any = None
        self.fsm: Any = None
        self.boot_error: Exception | None = None
        self.is_frozen = False
        self.frozen_at = 0.0
        self.frozen_clock = 0.0  # what it showed then
        self.asks_first = False  # its disk was wiped: a start asks the others until it knows its past
        self.asks: Configuration | None = None  # whom, if not the members that the cluster began with
        self.is_joining = False  # as Raft.open(joining=True)
        self.fsm_delay = 0.0
        self.fsm_error: BaseException | None = None
        self.callers: dict[SimSignal, None] = {}  # clients that wait for an answer of this incarnation

    @property
    def is_up(self) -> bool:
        """Whether its process runs (it may have stopped serving by itself)."""
        return not self.group.dead

    @property
    def is_serving(self) -> bool:
        """Whether it runs and has not stopped by itself."""
        return self.is_up and self.raft is not None and self.raft.state is not RaftState.SHUTDOWN

    @property
    def sessions(self) -> Mapping[str, Session]:
        """What it knows, as a leader, of those that it sends to, by id; nothing if it does not lead."""
        leadership = self.raft._node.context.leadership if self.raft is not None and self.is_up else None
        return {} if leadership is None else leadership.sessions

    def __repr__(self) -> str:
        state = self.raft.state if self.raft is not None and self.is_up else "down"
        return f"<SimServer {self.group.name} {state}>"
