"""The assembly and shutdown of this package's components."""

from ..context import NodeContext
from ..divergence.missed_entries import MissedEntries
from ..divergence.schedule import Verifications
from ..divergence.verification import Verifier
from ..monitors.progress import ProgressMonitor
from .channel import MembersChannel
from .priority import LeaderPriority
from .reconfiguration import Reconfigurations


class Coordinator:
    """One server's channel, the two features that use it, and its progress monitor."""

    def __init__(self, node: NodeContext, verifier: Verifier) -> None:
        self.channel = MembersChannel(node)
        self.reconfigurations = Reconfigurations(node, self.channel)
        self.priority = LeaderPriority(node, self.channel)
        self.verifications = Verifications(node, verifier)
        self._missed_entries = MissedEntries(node, verifier)
        self.progress = ProgressMonitor(node, self._verify_if_due)

    def _verify_if_due(self) -> None:
        self._missed_entries.check()
        self.verifications.check()

    def stop(self) -> None:
        """Signal the threads to exit. The caller has closed the transport."""
        self.reconfigurations.stop()
        self.priority.stop()
        self.progress.stop()

    def join(self) -> None:
        """Wait briefly for the threads, none of which runs user code."""
        self.reconfigurations.join()
