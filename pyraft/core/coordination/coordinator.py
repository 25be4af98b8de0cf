"""The assembly and shutdown of this package's components."""

from __future__ import annotations

from ..context import NodeContext
from .channel import MembersChannel
from .priority import LeaderPriority
from .reconfiguration import Reconfigurations


class Coordinator:
    """One server's channel and the two features that use it. No thread runs until one of them is used."""

    def __init__(self, node: NodeContext) -> None:
        self.channel = MembersChannel(node)
        self.reconfigurations = Reconfigurations(node, self.channel)
        self.priority = LeaderPriority(node, self.channel)

    def stop(self) -> None:
        """Signal the threads to exit. The caller has closed the transport."""
        self.reconfigurations.stop()
        self.priority.stop()

    def join(self) -> None:
        """Wait briefly for the threads, none of which runs user code."""
        self.reconfigurations.join()
