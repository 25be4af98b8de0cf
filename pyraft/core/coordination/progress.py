"""Report a server that makes no progress, and move leadership away from one that is unfit to lead.

This runs on a thread of its own, ``pyraft-<id>-progress``, because the main thread and the FSM thread are the
ones that may be stuck. It counts samples instead of seconds, so a pause of the whole process is not a stall.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from itertools import dropwhile
from math import inf
from pathlib import Path

from ...futures import RaftFuture
from ..context import NodeContext
from ..leader.availability import fit_members, why_unfit
from ..state.events import TransferRequested

_INTERVAL = 1.0  # seconds
_STALL_SAMPLES = 10
_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"
_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)\n(?:    (.{1,200}))?', re.MULTILINE)
_MAX_FRAMES = 6


class ProgressMonitor:
    """One server's check that entries are committed and applied."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._stopping = node.runtime.signal()
        self._fsm_position, self._fsm_samples = node.fsm.position, 0
        self._commit_index, self._commit_samples = 0, 0
        self._fsm_problem = self._commit_problem = ""
        self._successors: dict[str, float] = {}  # as of the previous sample
        self._retry_at = -inf

    def stop(self) -> None:
        self._stopping.set()

    def problems(self) -> list[str]:
        """Describe the current stalls. Each ends at once with any progress. May be called from any thread."""
        node = self._node
        problems = [self._fsm_problem] if node.fsm.is_stalled else []
        is_unchanged = node.state.commit_index == self._commit_index
        if is_unchanged and self._commit_samples >= _STALL_SAMPLES and node.leadership is not None:
            problems.append(self._commit_problem)
        return problems

    def run(self, fsm_stack: Callable[[], str]) -> None:
        """Take samples until the server stops. ``fsm_stack`` returns the stack trace of the FSM thread."""
        reported = 0
        while not self._stopping.wait(_INTERVAL):
            self._sample_fsm(fsm_stack)
            self._sample_commit()
            self._hand_over()
            # Log last, because the FSM thread may be stuck in a log handler, with its lock.
            problems = self.problems()
            if len(problems) > reported:
                self._node.log.warning("%s", "; ".join(problems))
            reported = len(problems)

    def _sample_fsm(self, stack: Callable[[], str]) -> None:
        fsm = self._node.fsm
        position = fsm.position
        has_work = fsm.is_busy or fsm.applied_index < self._node.state.commit_index
        self._fsm_samples = (self._fsm_samples if position == self._fsm_position else 0) + has_work
        self._fsm_position = position
        if self._fsm_samples > _STALL_SAMPLES:
            self._fsm_problem = (
                f"the state machine has made no progress for {(self._fsm_samples - 1) * _INTERVAL:.0f} s "
                f"{fsm.describe_work()}: {_application_frames(stack())}. Unblock that code, or restart this server"
            )
            fsm.stalled_at = position

    def _sample_commit(self) -> None:
        node, state, leadership = self._node, self._node.state, self._node.leadership
        commit_index = state.commit_index
        is_writing = leadership is not None and leadership.write_started_at is not None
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

    def _hand_over(self) -> None:
        node = self._node
        previous, self._successors = self._successors, self._find_successors()
        # If a command is slow everywhere, some member finishes it first. It must stay ahead for two samples.
        lasting = {id: index for id, index in self._successors.items() if id in previous}
        if not lasting or why_unfit(node, node.id) is None or node.runtime.now() < self._retry_at:
            return
        # A transfer that fails rejects commands for up to two election timeouts.
        self._retry_at = node.runtime.now() + 10 * node.config.election_timeout
        # Prefer a member that reports its progress.
        target = max(lasting, key=lambda id: (lasting[id] < inf, lasting[id]))
        node.inbox.put(TransferRequested(RaftFuture(node.runtime), target, None))

    def _find_successors(self) -> dict[str, float]:
        """Return the ``checked_index`` of each voter that could do better than this leader, by ID."""
        node, leadership = self._node, self._node.leadership
        is_suspect = self._fsm_samples >= _STALL_SAMPLES
        if leadership is None or not (is_suspect or why_unfit(node, node.id)):
            return {}
        # A successor must be past the entry that blocks this server, so leadership never moves in a circle.
        # That may be any entry of the batch, and members divide the log into batches differently.
        needed, fit = node.fsm.batch_end if is_suspect else 0, fit_members(node)
        return {
            id: peer.checked_index
            for id, peer in leadership.peers.items()
            if id in fit and peer.checked_index >= needed and node.state.configuration.is_voter(id)
        }


def _application_frames(stack: str) -> str:
    """Return, in one line, the first frames of the code that pyraft has called, or else the innermost frame."""
    frames = list(dropwhile(lambda frame: not frame[0].startswith(_PACKAGE), _FRAME.findall(stack)))
    called = [frame for frame in frames if not frame[0].startswith(_PACKAGE)]
    return " -> ".join(
        f"{Path(file).name}:{line} in {function}" + (f" `{code}`" if code else "")
        for file, line, function, code in called[:_MAX_FRAMES] or frames[-1:]
    )
