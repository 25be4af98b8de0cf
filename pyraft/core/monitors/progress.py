"""Report a server that makes no progress: a stalled state machine, snapshot or commit index.

This runs on a thread of its own, ``pyraft-<id>-progress``, because the main thread and the FSM thread are the ones that
may be stuck. Once a second, it takes a *sample* of a position that changes whenever that work advances. It counts the
samples without a change, not seconds, so a pause of the process is not a stall. The thread also warns if the time that
commands see is ahead of the clock, and prompts the server's other periodic work.
"""

import os
import re
from collections.abc import Callable
from itertools import dropwhile
from pathlib import Path

from ..context import NodeContext
from ..rules.timing import MAX_TIME_AHEAD
from .pauses import PauseMonitor

_INTERVAL = 1.0  # seconds
_STALL_SAMPLES = 10  # for the state machine and the commit index
_PERSIST_STALL_SAMPLES = 60  # for ``FSMSnapshot.persist``
_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"
_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)\n(?:    (.{1,200}))?', re.MULTILINE)
_MAX_FRAMES = 6  # of a stalled thread's stack, in a report
_IMPORT_ADVICE = (
    "That code waits for an import on another thread. If the imported module starts this server or waits for it, "
    "every start hangs: move those calls into a function that runs after the import"
)


class ProgressMonitor:
    """One server's check that entries are committed and applied."""

    def __init__(self, node: NodeContext, on_sample: Callable[[], None]) -> None:
        """Initialize the monitor. Its thread calls ``on_sample``, which must not block, once a second."""
        self._node = node
        self._on_sample = on_sample
        self._stopping = node.runtime.signal()
        self._fsm_position, self._fsm_samples = node.fsm.status.position, 0
        self._commit_index, self._commit_samples = 0, 0
        self._persist_position: int | None = None
        self._persist_samples = 0
        self._fsm_problem = self._commit_problem = ""
        self._reported = 0  # The number of problems at the previous sample.

    def stop(self) -> None:
        self._stopping.set()

    def problems(self) -> list[str]:
        """Describe the current stalls, omitting any whose work has advanced since. May be called from any thread."""
        node = self._node
        problems = [self._fsm_problem] if node.fsm.status.is_stalled else []
        is_unchanged = node.state.commit_index == self._commit_index
        if is_unchanged and self._commit_samples >= _STALL_SAMPLES and node.leadership is not None:
            problems.append(self._commit_problem)
        return problems

    def run(self, fsm_stack: Callable[[], str], snapshot_stack: Callable[[], str]) -> None:
        """Take samples until the server stops. The arguments return the stack traces of those threads."""
        node = self._node
        pauses = PauseMonitor(node, self._stopping)
        while not pauses.wait(_INTERVAL):
            node.is_periodic_work_due = True
            node.run_diagnostic("check the state machine's progress", self._sample_fsm, fsm_stack)
            node.run_diagnostic("check the snapshot's progress", self._sample_persist, snapshot_stack)
            node.run_diagnostic("check the commit index", self._sample_commit)
            node.run_diagnostic("check the time of commands", self._sample_command_time)
            self._on_sample()  # This starts verifications, so an error in it must stop the server.
            node.run_diagnostic("log a stall", self._log_new_problems)

    def _log_new_problems(self) -> None:
        problems = self.problems()
        if len(problems) > self._reported:
            self._node.log.warning("%s", "; ".join(problems))
        self._reported = len(problems)

    def _sample_fsm(self, stack: Callable[[], str]) -> None:
        fsm = self._node.fsm
        position = fsm.status.position
        has_work = fsm.status.is_busy or fsm.applied.index < self._node.state.commit_index
        self._fsm_samples = (self._fsm_samples if position == self._fsm_position else 0) + has_work
        self._fsm_position = position
        if self._fsm_samples > _STALL_SAMPLES:
            operation = "restore" if fsm.status.is_restoring else fsm.status.operation
            frames = self._read(stack)
            advice = _IMPORT_ADVICE if _waits_for_import(frames) else _advice(operation)
            self._fsm_problem = (
                f"the state machine has made no progress for {(self._fsm_samples - 1) * _INTERVAL:.0f} s "
                f"{fsm.status.describe_work()}: {_application_frames(frames)}. {advice}"
            )
            fsm.status.mark_stalled(position)

    def _sample_persist(self, stack: Callable[[], str]) -> None:
        position = self._node.snapshots.persist_position
        is_unchanged = position is not None and position == self._persist_position
        self._persist_samples = self._persist_samples + 1 if is_unchanged else 0
        self._persist_position = position
        if self._persist_samples == _PERSIST_STALL_SAMPLES:
            self._node.log.warning(
                "FSMSnapshot.persist has written nothing for %.0f s: %s. The log grows until it returns. %s",
                self._persist_samples * _INTERVAL,
                _application_frames(self._read(stack)),
                _advice("restore" if self._node.fsm.snapshots.has_staged_restore else None),
            )

    def _read(self, stack: Callable[[], str]) -> str:
        # A leader gives way because of a stall, so the stall must be recorded even without its location.
        return self._node.run_diagnostic("read a thread's stack", stack) or ""

    def _sample_commit(self) -> None:
        node, state = self._node, self._node.state
        commit_index = state.commit_index
        is_writing = node.leadership is not None and node.metrics.log_write_began_at is not None
        has_work = state.log.last.index > commit_index or (is_writing and len(node.proposals) > 0)
        if commit_index != self._commit_index or not has_work:
            self._commit_samples, self._commit_index = 0, commit_index
        elif state.leader is not None:  # Followers count too, so that a new leader does not start over.
            advice = "this server's disk" if is_writing else "the followers' disks and the network (MTU)"
            self._commit_problem = (
                f"entry {commit_index + 1} has not been committed for "
                f"{(self._commit_samples + 1) * _INTERVAL:.0f} s. Check {advice}"
            )
            self._commit_samples += 1

    def _sample_command_time(self) -> None:
        node = self._node
        latest = node.fsm.capabilities.command_time()
        ahead = latest and (latest - node.runtime.wall_time_ns()) / 1e9  # seconds
        node.problems.set_problem(
            "command time",
            f"command_context().now is {ahead:.0f} s ahead of this server's clock, and stands still until the "
            "leader's clock reaches it. Correct the members' clocks; if they are correct, see "
            "docs/how-to/replicate-a-class.md#if-a-clock-was-wrong"
            if ahead > MAX_TIME_AHEAD
            else None,
        )


def _waits_for_import(stack: str) -> bool:
    """Return whether the innermost frame waits for the lock of a module that another thread is importing."""
    return any(
        "importlib._bootstrap" in file.replace(os.sep, ".") and function == "acquire"
        for file, _, function, _ in _FRAME.findall(stack)[-1:]
    )


def _advice(operation: str | None) -> str:
    if operation is None:
        return "Unblock that code, or restart this server"
    # A restart repeats the work, and a leader that stops during a restore may need a rebuild.
    return f"A {operation} is in progress, which takes long for a large state. Let it finish, unless that code is stuck"


def _application_frames(stack: str) -> str:
    """Return, in one line, the first frames of the code that pyraft has called, or else the innermost frame."""
    frames = list(dropwhile(lambda frame: not frame[0].startswith(_PACKAGE), _FRAME.findall(stack)))
    called = [frame for frame in frames if not frame[0].startswith(_PACKAGE)]
    return " -> ".join(
        f"{Path(file).name}:{line} in {function}" + (f" `{code}`" if code else "")
        for file, line, function, code in called[:_MAX_FRAMES] or frames[-1:]
    )
