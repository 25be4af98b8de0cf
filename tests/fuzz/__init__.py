"""The project's own fuzzing, which runs no application's code and is not in the wheel.

Importing this package gives every simulated cluster in the process the checks that test pyraft itself.
``workloads`` adds the workloads and faults, and ``python -m tests.fuzz`` runs seeds of them.
"""

from pyraft.testing.checkers.coverage import SITUATIONS
from pyraft.testing.checkers.invariants import InvariantChecker
from pyraft.testing.cluster import SimCluster
from pyraft.testing.sim.determinism import SIMULATOR_PREFIXES

from .checkers.messages import MessageChecker
from .checkers.timing import TimingChecker
from .liveness.final import ThoroughChecks
from .network import ScriptedNetwork

SIMULATOR_PREFIXES.append(f"{__name__}.")
SITUATIONS["leader lost for good"] = (
    "a leader failed permanently after the faults ended, and the others had to continue"
)
SimCluster._checks_class = ThoroughChecks
SimCluster._network_class = ScriptedNetwork
InvariantChecker.timing_class = TimingChecker
InvariantChecker.messages_class = MessageChecker
