"""ReadIndex: confirm leadership with a quorum of responses to requests sent *after* the read arrived.

Main thread only. Reads that arrive while a heartbeat round is in flight share the next round. While the
leader holds a read lease (see ``read_lease.py``), no round is needed.

Source: dissertation §6.4.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from ...errors import RaftError
from ..context import NodeContext
from ..read_lease import has_lease
from ..rules.timing import majority_contact
from ..state.leadership import Leadership

Answer = Callable[["int | RaftError"], None]


class _Asked(NamedTuple):
    at: float
    commit: int
    answer: Answer


class ReadRounds:
    """The reads and ``verify_leader`` calls that are waiting for a quorum to confirm leadership."""

    def __init__(
        self,
        node: NodeContext,
        leadership: Leadership,
        contacts: Callable[[], list[float]],
        beat_now: Callable[[], None],
    ) -> None:
        """Initialize the rounds.

        Args:
            contacts: Returns, for each voter, the send time of the latest request that it responded to.
            beat_now: Makes every heartbeat thread send a heartbeat immediately.
        """
        self._node = node
        self._leadership = leadership
        self._contacts = contacts
        self._beat_now = beat_now
        self._early: list[Answer] = []  # reads received before an entry of this term was committed
        self._asked: list[_Asked] = []

    def verify(self, answer: Answer) -> None:
        """Invoke the callback once a quorum has confirmed leadership. Its index is not a read index."""
        self._ask([answer])

    def read(self, answer: Answer, may_read: bool) -> None:
        """Invoke the callback with the read index once a quorum has confirmed leadership.

        Args:
            may_read: Whether an entry of this term is committed. Until then the read is deferred, because the
                commit index may be lower than an index that an earlier leader acknowledged (§6.4, step 1).
        """
        if may_read:
            self._ask([answer])
        else:
            self._early.append(answer)

    def own_term_committed(self) -> None:
        """Allow reads and start the deferred ones, now that the commit index covers every acknowledged write."""
        self._leadership.is_readable = True
        early, self._early = self._early, []
        if early:
            self._ask(early)

    def look(self) -> None:
        """Complete the reads that a quorum has confirmed."""
        if not self._asked:
            return
        confirmed = majority_contact(self._contacts())
        # The comparison is strict: a request with the same timestamp as the read may have been sent before
        # the read arrived.
        done = [asked for asked in self._asked if asked.at < confirmed]
        self._asked = [asked for asked in self._asked if asked.at >= confirmed]
        self._leadership.asked_at = self._asked[0].at if self._asked else inf
        for asked in done:
            asked.answer(asked.commit)

    def end(self, make_error: Callable[[], RaftError]) -> None:
        """Fail all pending reads because leadership has ended."""
        answers = [*self._early, *(asked.answer for asked in self._asked)]
        self._early, self._asked = [], []
        for answer in answers:
            answer(make_error())

    def _ask(self, answers: list[Answer]) -> None:
        if has_lease(self._node, self._leadership):
            for answer in answers:
                answer(self._node.state.commit_index)
            return
        now, commit = self._node.runtime.now(), self._node.state.commit_index
        self._asked += [_Asked(now, commit, answer) for answer in answers]
        # Set this before the heartbeats are sent, because their threads read it when a response arrives.
        self._leadership.asked_at = self._asked[0].at
        self._beat_now()
        self.look()  # a single voter is its own quorum
