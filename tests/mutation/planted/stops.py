"""Bugs in a clean stop that meets a restore, an installation or a founding."""

from .suite import Suite

STOPS = Suite(
    "a stop in the middle of an operation stores nothing from a state that matches no position in the log",
    ("tests/sim/safety/test_stops.py",),
    (
        (
            "stop-records-an-abandoned-restore",
            "core/apply/fsm_runner.py",
            "run_staged_restore(event)\n                    is_intact = not self.status.stopping\n",
            "run_staged_restore(event)\n",
        ),
        (
            "stop-records-a-partial-state",
            "core/apply/fsm_runner.py",
            " and is_intact and self.failure is None and not self.status.is_interrupted:",
            " and self.failure is None:",
        ),
        (
            "stop-keeps-an-undecided-restore",
            "core/apply/fsm_snapshots.py",
            "case RestoreDecision.STOPPED:\n                    self._status.stop()\n",
            "case RestoreDecision.STOPPED:\n                    self._install(restore.meta)\n",
        ),
        (
            "interrupted-snapshot-is-installed",
            "core/apply/fsm_snapshots.py",
            "            if self._is_stopping():\n                return False\n",
            "            if self._is_stopping():\n                return True\n",
        ),
        (
            "interrupted-snapshot-is-a-failure",
            "core/apply/fsm_snapshots.py",
            "            if self._is_stopping():\n                return False\n",
            "",
        ),
        (
            "interrupted-rollback-is-a-failure",
            "core/apply/staged_restore.py",
            "            if is_stopping():\n                return\n",
            "",
        ),
    ),
)

SUITES = (STOPS,)
