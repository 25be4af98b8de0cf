"""Mutants of keeping, losing and transferring leadership.

These changes are left out because another layer makes them harmless:

- Accepting commands during a leadership transfer: the transfer fails, but nothing is lost.
"""

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "check-quorum-never-fails",
        "core/leader/check_quorum.py",
        "        if self._start_grace_period(now) or self._expires_at(now) > now:\n",
        "        if self._start_grace_period(now) or self._expires_at(now) > now "
        "or len(self._contacts()) > 1:\n",
        "dissertation §6.2: a leader that cannot reach a quorum steps down",
    ),
    Mutant(
        "contact-timed-from-response",
        "core/state/leadership.py",
        "        if sent_at > self.contact:\n            self.contact = sent_at",
        "        import inspect\n\n"
        "        caller = inspect.currentframe().f_back.f_locals['self']\n"
        "        self.contact = max(self.contact, caller._runtime.now())",
        "dissertation §6.4: contact counts from when the request was sent, not from when the response "
        "arrived",
    ),
    Mutant(
        "failed-transfer-blocks-commands",
        "core/leader/transfer.py",
        "        assert future is not None\n        self._clear()\n",
        "        assert future is not None\n        self._deadline = inf\n",
        "the leader must accept commands again after a failed leadership transfer",
    ),
    Mutant(
        "check-quorum-needs-extra-voter",
        "core/rules/timing.py",
        "    return ordered[majority(len(ordered)) - 1]\n",
        "    return ordered[min(majority(len(ordered)), len(ordered) - 1)]\n",
        "the leader steps down while a minority is down",
    ),
    Mutant(
        "stale-timeout-now-accepted",
        "core/roles/base.py",
        "    is_current = request.term in (0, node.state.hard_state.term)  # hashicorp/raft sends no term\n",
        "    is_current = request.term <= node.state.hard_state.term\n",
        "a delayed TimeoutNow request from a failed transfer starts an election",
    ),
    Mutant(
        "timeout-now-sent-after-failed-transfer",
        "core/leader/transfer.py",
        "            if self._future is not future:\n"
        "                # The transfer was abandoned before this thread ran, so the target must "
        "not start an election.\n"
        "                return\n",
        "",
        "a delayed thread makes the target campaign after the transfer was abandoned",
        threads=True,
    ),
    Mutant(
        "transfer-deadline-ignored",
        "core/context.py",
        "            until = deadline if transfer.future is None else min(deadline, transfer.deadline)\n",
        "            until = deadline\n",
        "the main thread sleeps past the deadline of a leadership transfer",
    ),
    Mutant(
        "step-down-reported-as-shutdown",
        "core/leader/leader.py",
        "        return NotLeaderError(self._node.id, None, None)\n",
        "        return RaftShutdownError(failure=self._failure)\n",
        "callers get a shutdown error from a server that has only stepped down",
    ),
    Mutant(
        "heartbeats-continue-during-disk-stall",
        "core/state/leadership.py",
        "        return self.alive and self.leadership.silenced_turn != self.leadership.turn\n",
        "        return self.alive\n",
        "a leader that cannot commit keeps the other servers from electing one that can",
    ),
    Mutant(
        "check-quorum-skipped-while-in-flight",
        "core/leader/leader.py",
        "        if now >= self._check_quorum.check_at:\n",
        "        if now >= self._check_quorum.check_at and not self._inflight.in_flight:\n",
        "a leader that receives no responses keeps the other servers from electing a new leader",
    ),
    Mutant(
        "leader-not-counted-as-live-leader",
        "core/context.py",
        "        if state.role is RaftState.LEADER:\n            return leader[0]\n",
        "",
        "a leader votes for a follower that was briefly partitioned, and loses leadership",
    ),
    Mutant(
        "stale-request-causes-step-down",
        "core/leader/leader.py",
        "        if term is not None and term >= self._leadership.term:\n",
        "        if term is not None:\n",
        "a delayed heartbeat from an earlier term makes a healthy leader step down",
    ),
    Mutant(
        "transfer-unresolved-after-step-down",
        "core/leader/transfer.py",
        '        else:\n            self._fail("this server lost leadership before the target caught up")\n',
        "",
        "a transfer to a lagging server never finishes if the leader steps down first",
    ),
    Mutant(
        "check-quorum-skipped-before-first-commit",
        "core/leader/leader.py",
        "            if self._check_quorum.has_lost_quorum():\n",
        "            if self._may_read() and self._check_quorum.has_lost_quorum():\n",
        "a new leader that never receives a response keeps leadership and suppresses elections",
    ),
    Mutant(
        "check-quorum-skipped-by-leaving-leader",
        "core/leader/check_quorum.py",
        "        now = self._node.runtime.now()\n"
        "        if self._start_grace_period(now) or self._expires_at(now) > now:\n",
        "        if not self._node.state.is_voter:\n"
        "            return False\n"
        "        now = self._node.runtime.now()\n"
        "        if self._start_grace_period(now) or self._expires_at(now) > now:\n",
        "a leader that stops receiving while it removes or demotes itself stays leader and commits nothing",
    ),
    Mutant(
        "transfer-flag-kept-across-elections",
        "core/roles/candidate.py",
        "                    return Transition(RoleName.CANDIDATE)\n",
        "                    return Transition(RoleName.TRANSFER_CANDIDATE if self._is_transfer "
        "else RoleName.CANDIDATE)\n",
        "a transfer target that cannot receive votes disrupts every later leader",
    ),
    Mutant(
        "rejected-vote-request-causes-step-down",
        "core/leader/leader.py",
        "        if node.state.hard_state.term > self._leadership.term:\n",
        '        if getattr(request, "term", 0) > self._leadership.term:\n',
        "the leader steps down for the term of a vote request that it has rejected",
    ),
    Mutant(
        "late-response-rewinds-contact",
        "core/state/leadership.py",
        "        if sent_at > self.contact:\n            self.contact = sent_at\n",
        "        self.contact = sent_at\n",
        "a late response to older entries makes a leader step down although its heartbeats succeed",
    ),
    Mutant(
        "commands-postpone-check-quorum",
        "core/leader/leader.py",
        "                case ProposalsWaiting():\n",
        "                case ProposalsWaiting():\n"
        "                    wake_at = node.runtime.now() + node.config.leader_lease_timeout\n",
        "a leader that receives no responses keeps leadership for as long as commands arrive",
    ),
    Mutant(
        "every-vote-flagged-as-transfer",
        "core/roles/candidate.py",
        "node.header, self._term, last.index, last.term, self._is_transfer, lineage",
        "node.header, self._term, last.index, last.term, not self._is_pre_vote, lineage",
        "without pre-vote, a server that cannot receive messages disrupts the leader in each election",
    ),
    Mutant(
        "transfer-stays-forced",
        "core/leader/transfer.py",
        "self._is_forced = request.is_forced",
        "self._is_forced |= request.is_forced",
        "after a forced transfer has failed, the next one does not wait for its target",
    ),
    Mutant(
        "later-stall-judged-by-first-voters",
        "core/leader/give_way.py",
        "if self._leadership.silenced_turn != self._main_thread.turn:",
        "if self._leadership.silenced_turn < 0:",
        "a leader keeps its clients in a stall, because a voter was down during an earlier one",
    ),
]
