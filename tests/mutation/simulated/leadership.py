"""Mutants of keeping, losing and transferring leadership.

These changes are left out because another layer makes them harmless:

- Accepting commands during a leadership transfer: the transfer fails, but nothing is lost.
"""

from __future__ import annotations

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "lease-never-ends",
        "core/leader/check_quorum.py",
        "        if self._expires_at(now) > now:\n",
        "        if self._expires_at(now) > now or len(self._contacts()) > 1:\n",
        "dissertation §6.2: a leader that reaches no majority steps down",
    ),
    Mutant(
        "lease-counted-from-the-answer",
        "core/state/leadership.py",
        "        if sent_at > self.contact:\n            self.contact = sent_at",
        "        import inspect\n\n"
        "        caller = inspect.currentframe().f_back.f_locals['self']\n"
        "        self.contact = max(self.contact, caller._runtime.now())",
        "dissertation §6.4: the lease begins when the question was sent, not when the answer came",
    ),
    Mutant(
        "commands-refused-for-good-after-a-transfer",
        "core/leader/transfer.py",
        "        self._node.notifier.fail([future], lambda: TransferFailedError(text))\n        self._clear()\n",
        "        self._node.notifier.fail([future], lambda: TransferFailedError(text))\n        self._deadline = inf\n",
        "hashicorp/raft: leadershipTransferInProgress was left set after a failed transfer",
    ),
    Mutant(
        "lease-asks-for-one-voter-too-many",
        "core/rules/timing.py",
        "    return ordered[majority(len(ordered)) - 1]\n",
        "    return ordered[min(majority(len(ordered)), len(ordered) - 1)]\n",
        "2: an edge that is off by one, and shows only while a minority is away for good",
    ),
    Mutant(
        "old-order-to-stand-obeyed",
        "core/roles/base.py",
        "    is_current = request.term in (0, node.state.hard_state.term)  # hashicorp/raft sends no term\n",
        "    is_current = request.term <= node.state.hard_state.term\n",
        "4: a message of a transfer that failed long ago",
    ),
    Mutant(
        "order-to-stand-sent-after-the-transfer-failed",
        "core/leader/transfer.py",
        "            if self._future is not future:\n"
        "                # The transfer was abandoned before this thread ran, so the target must "
        "not start an election.\n"
        "                return\n",
        "",
        "4: a thread that is held up does what nobody wants any more",
        threads=True,
    ),
    Mutant(
        "transfer-watched-without-an-end",
        "core/context.py",
        "            until = deadline if transfer is None else min(deadline, transfer.deadline)\n",
        "            until = deadline\n",
        "5: the deadline of somebody else's wait is lost in a loop",
    ),
    Mutant(
        "who-stepped-down-says-that-it-has-stopped",
        "core/leader/leader.py",
        "        return NotLeaderError(self._node.id, None, None)\n",
        "        return RaftShutdownError(failure=self._failure)\n",
        "5: two ends of a leadership get one error",
    ),
    Mutant(
        "leader-speaks-while-its-disk-stalls",
        "core/state/leadership.py",
        "        return self.alive and (started_at is None or now - started_at < timeout)\n",
        "        return self.alive\n",
        "9: a leader that cannot commit anything, and keeps the others from electing one who can",
    ),
    Mutant(
        "lease-not-looked-at-while-commands-wait",
        "core/leader/leader.py",
        "        if now >= self._check_quorum.check_at:\n",
        "        if now >= self._check_quorum.check_at and not self._inflight.in_flight:\n",
        "9: a leader that hears nobody keeps the others from electing a better one",
    ),
    Mutant(
        "leader-does-not-count-itself-as-heard",
        "core/context.py",
        "        if state.role is RaftState.LEADER:\n            return leader[0]\n",
        "",
        "4: a leader grants its vote to a follower that was cut off for a moment, and loses its office",
    ),
    Mutant(
        "late-request-of-a-former-leader-deposes",
        "core/leader/leader.py",
        "        if term is not None and term >= self._leadership.term:\n",
        "        if term is not None:\n",
        "4: one late heartbeat of an earlier term makes a healthy leader step down",
    ),
    Mutant(
        "transfer-forgotten-before-the-target-was-told",
        "core/leader/transfer.py",
        '        else:\n            self._fail("this server lost leadership before the target caught up")\n',
        "",
        "5: a transfer to a lagging server never ends if its leader is deposed first",
    ),
    Mutant(
        "new-leader-keeps-office-until-its-first-commit",
        "core/leader/leader.py",
        "            if self._check_quorum.has_lost_quorum():\n",
        "            if self._may_read() and self._check_quorum.has_lost_quorum():\n",
        "9: a leader that hears nobody from its election on never steps down, and keeps the others quiet",
    ),
    Mutant(
        "leader-on-its-way-out-needs-no-majority",
        "core/leader/check_quorum.py",
        "        now = self._node.runtime.now()\n        if self._expires_at(now) > now:\n",
        "        if not self._node.state.is_voter:\n"
        "            return False  # it goes anyway, once its removal is committed\n"
        "        now = self._node.runtime.now()\n"
        "        if self._expires_at(now) > now:\n",
        "9: a leader that goes deaf while it removes or demotes itself stays, and nothing is committed",
    ),
    Mutant(
        "transfer-candidate-stays-one",
        "core/roles/candidate.py",
        "                    return Transition(RoleName.CANDIDATE)\n",
        "                    return Transition(RoleName.TRANSFER_CANDIDATE if self._is_transfer "
        "else RoleName.CANDIDATE)\n",
        "9: the target of a transfer that hears no votes deposes every later leader",
    ),
    Mutant(
        "leader-steps-down-for-a-term-that-was-only-asked-about",
        "core/leader/leader.py",
        "        if node.state.hard_state.term > self._leadership.term:\n",
        '        if getattr(request, "term", 0) > self._leadership.term:\n',
        "9: a deaf server's requests for votes end the office of a leader that has refused them",
    ),
    Mutant(
        "late-answer-takes-the-contact-back",
        "core/state/leadership.py",
        "        if sent_at > self.contact:\n            self.contact = sent_at\n",
        "        self.contact = sent_at\n",
        "4: a leader whose heartbeats are all answered steps down because an answer to older entries "
        "came late",
    ),
    Mutant(
        "every-command-puts-the-leaders-timer-off",
        "core/leader/leader.py",
        "                    wake_at = min(wake_at, self._batch_delay.ends_at)\n",
        "                    latest = node.runtime.now() + node.config.leader_lease_timeout\n"
        "                    wake_at = min(latest, self._batch_delay.ends_at)\n",
        "9: a leader that hears nobody keeps office while commands keep coming, and nobody else is elected",
    ),
    Mutant(
        "every-real-vote-asked-for-as-a-transfer",
        "core/roles/candidate.py",
        "node.header, self._term, last.index, last.term, self._is_transfer, lineage",
        "node.header, self._term, last.index, last.term, not self._is_pre_vote, lineage",
        "9: without pre-votes a server that hears nobody deposes every leader at each of its elections",
    ),
]
