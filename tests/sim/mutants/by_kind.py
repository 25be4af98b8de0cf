"""Planted bugs of the kinds that a simulator misses unless it is made for them.

Written down before the judges, limits and situations that catch them, from how such code is broken in practice:
a refactoring that loses a condition, a value that is read once too early, a counter that leaks, an edge that is
off by one.  The kinds:

1. what happens behind limits that a short run never reaches;
2. a cluster that has to go on while servers stay lost;
3. many readers at once, and questions to a leader that wakes up;
4. elections that nobody needs;
5. questions without an answer, or with a wrong reason;
6. a server that comes back to a cluster in which nothing happens;
7. counters that are not 0 when nothing is under way;
8. crashes between two durable steps;
9. servers that speak and hear nobody;
10. votes that are refused until nobody leads, where the verdict has to say who refused whom, and why.  These came
    after their judge.

What is not here, because another line makes it harmless: a leader that notes only the latest question as the one whose
answers to wait for (``ReadRounds.look`` notes the oldest again right away).
"""

from __future__ import annotations

from .mutant import Mutant

_LIMITS = [
    Mutant(
        "compaction-stops-after-one-step",
        "core/context.py",
        "            self._compacting = True\n            self.inbox.put(CompactFurther())\n",
        "            pass\n",
        "1: whoever drops the second message of a chain sees nothing as long as one step is enough",
    ),
    Mutant(
        "compaction-never-begins-again",
        "core/context.py",
        "                self._compacting = False\n                self.compact()\n",
        "                self.compact()\n",
        "1: a flag that is taken back in one branch only",
    ),
    Mutant(
        "only-one-piece-of-the-log-applied",
        "core/threads/fsm_runner.py",
        "        while self.applied_index < last and not self.stopping:\n            try:",
        "        if self.applied_index < last and not self.stopping:\n            try:",
        "1: one read was always enough in the tests",
    ),
    Mutant(
        "store-asked-for-entries-that-only-memory-has",
        "core/shared/node_log.py",
        "        if recent:\n            last = min(last, recent[0].first - 1)\n",
        "",
        "1: the cut at the border between store and memory looks needless while memory holds everything",
    ),
    Mutant(
        "refused-requests-still-counted-as-waiting",
        "core/context.py",
        "            waiting = self._waiting_rpc_bytes + size_bytes\n"
        "            if waiting > limit and self._waiting_rpc_bytes:\n",
        "            before, waiting = self._waiting_rpc_bytes, self._waiting_rpc_bytes + size_bytes\n"
        "            self._waiting_rpc_bytes = waiting\n"
        "            if waiting > limit and before:\n",
        "1 and 7: the counter is raised before the check that may refuse",
    ),
    Mutant(
        "old-log-kept-behind-an-installed-snapshot",
        "core/installing.py",
        "    grow_up(node)\n    node.compact()\n",
        "    grow_up(node)\n",
        "1: only one of two ways to a new snapshot drops what it covers",
    ),
    Mutant(
        "trailing-entries-counted-from-the-snapshot-that-was",
        "core/context.py",
        "            log.snapshot = LogPosition(meta.term, meta.index)  # before the entries go\n"
        "            self.compact()\n",
        "            self.compact()\n            log.snapshot = LogPosition(meta.term, meta.index)\n",
        "1: two lines change places, and each compaction goes by the snapshot before",
    ),
]

_LOST_SERVERS = [
    Mutant(
        "lease-asks-for-one-voter-too-many",
        "core/rules/timing.py",
        "    return ordered[majority(len(ordered)) - 1]\n",
        "    return ordered[min(majority(len(ordered)), len(ordered) - 1)]\n",
        "2: an edge that is off by one, and shows only while a minority is away for good",
    ),
    Mutant(
        "commit-asks-for-one-voter-too-many",
        "core/rules/commitment.py",
        "    on_a_majority = sorted(matched)[(len(matched) - 1) // 2]\n",
        "    on_a_majority = sorted(matched)[max((len(matched) - 1) // 2 - 1, 0)]\n",
        "2: the same for commits",
    ),
    Mutant(
        "nobody-stands-with-an-uncommitted-configuration",
        "core/roles/follower.py",
        "        if not state.may_be_needed:\n",
        "        open_change = state.configurations.latest_index != state.configurations.committed_index\n"
        "        if not state.may_be_needed or open_change:\n",
        "2: 'wait until it is clear who votes': nobody makes it clear once the leader is lost for good",
    ),
]

_CROWDS = [
    Mutant(
        "late-reads-join-the-question-under-way",
        "core/threads/reads.py",
        "                self._waiting.append(event)\n                self._soonest",
        "                (self._asking or self._waiting).append(event)\n                self._soonest",
        "3: one question for all that wait, also for those who came after it was asked",
    ),
    Mutant(
        "one-proof-for-all-questions",
        "core/roles/read_rounds.py",
        "        done = [asked for asked in self._asked if asked.at < confirmed]\n"
        "        self._asked = [asked for asked in self._asked if asked.at >= confirmed]\n",
        "        done = self._asked if self._asked[0].at < confirmed else []\n"
        "        self._asked = [] if done else self._asked\n",
        "3: the first question is proved, and the others are taken along",
    ),
    Mutant(
        "every-question-puts-the-answer-off",
        "core/roles/read_rounds.py",
        "        self._asked += [_Asked(now, commit, answer) for answer in answers]\n",
        "        self._asked = [asked._replace(at=now) for asked in self._asked]\n"
        "        self._asked += [_Asked(now, commit, answer) for answer in answers]\n",
        "3: with a slow link and many readers nobody ever gets an answer",
    ),
]

_NEEDLESS_ELECTIONS = [
    Mutant(
        "removed-server-deposes-the-leader",
        "core/roles/leader.py",
        "if session.alive and not self._peers.is_leaving(session):",
        "if session.alive:",
        "4: who is told of its removal may have stood for election meanwhile",
    ),
    Mutant(
        "votes-while-the-leader-is-heard",
        "core/rpc_handlers.py",
        "    is_heard = may_be_heard(members, node.current_leader(), candidate, request.leadership_transfer)\n",
        "    is_heard = may_be_heard(members, None, candidate, request.leadership_transfer)\n",
        "4: dissertation §4.2.3: a server that was cut off, or removed, must not disturb the others",
    ),
    Mutant(
        "old-order-to-stand-obeyed",
        "core/roles/base.py",
        "    is_current = request.term in (0, node.state.ballot.term)  # 0: a Go server, which does not say\n",
        "    is_current = request.term <= node.state.ballot.term\n",
        "4: a message of a transfer that failed long ago",
    ),
    Mutant(
        "order-to-stand-sent-after-the-transfer-failed",
        "core/roles/transfer.py",
        "            if self._future is not future:\n"
        "                return  # this thread was held up, and the transfer given up: the leader is to stay\n",
        "",
        "4: a thread that is held up does what nobody wants any more",
        threads=True,
    ),
]

_ANSWERS = [
    Mutant(
        "questions-forgotten-when-a-leader-steps-down",
        "core/roles/read_rounds.py",
        "        answers = [*self._early, *(asked.answer for asked in self._asked)]\n",
        "        answers = [*self._early]\n",
        "5: one of two lists is forgotten at the end",
    ),
    Mutant(
        "change-forgotten-while-its-address-is-looked-at",
        "core/roles/membership_changes.py",
        "        if self._looking is not None:\n            requests.append(self._looking)\n",
        "",
        "5: a request that is in no list for a moment",
    ),
    Mutant(
        "transfer-watched-without-an-end",
        "core/context.py",
        "            until = deadline if watch is None else min(deadline, watch.deadline)\n",
        "            until = deadline\n",
        "5: the deadline of somebody else's wait is lost in a loop",
    ),
    Mutant(
        "snapshot-that-is-done-at-the-end-never-told",
        "core/node.py",
        "    elif isinstance(event, SnapshotTaken):\n        event.finish()  # it is durable, whoever notes it\n",
        "",
        "5: an event that is still in the queue at the end counts as nobody's",
    ),
    Mutant(
        "who-stepped-down-says-that-it-has-stopped",
        "core/roles/leader.py",
        "        return NotLeaderError(self._node.id, None, None)\n",
        "        return RaftShutdownError(failure=self._failure)\n",
        "5: two ends of a leadership get one error",
    ),
]

_RETURNS = [
    Mutant(
        "who-comes-back-is-told-at-the-next-command",
        "core/threads/heartbeat.py",
        "            self._failures = 0\n            self._on_reachable()\n",
        "            self._failures = 0\n",
        "6: the next command wakes the other thread as well",
    ),
    Mutant(
        "who-forgot-the-last-commit-looks-as-before",
        "core/threads/heartbeat.py",
        "response.last_log < holds or 0 < response.hint_index <= knows",
        "response.last_log < holds",
        "6: whoever has all entries has everything",
    ),
    Mutant(
        "first-question-after-a-return-names-no-commit",
        "core/threads/peer_requests.py",
        "        commit = min(commit, prev + len(logs))\n        request",
        "        commit = min(commit, prev + len(logs)) if logs else 0\n        request",
        "6: 'a question without entries commits nothing'",
    ),
]

_COUNTERS = [
    Mutant(
        "unapplied-bytes-never-given-back",
        "core/roles/appending.py",
        "            self._unapplied_bytes -= self._unapplied.popleft()[1]\n",
        "            self._unapplied.popleft()\n",
        "7: a counter leaks; the leader stops taking commands after 64 MB",
    ),
    Mutant(
        "bytes-of-taken-commands-never-given-back",
        "core/shared/proposals.py",
        "        self._bytes -= size\n        return taken\n",
        "        return taken\n",
        "7: a counter leaks where a part of the queue is taken, not where all of it is",
    ),
    Mutant(
        "answered-requests-stay-in-flight",
        "core/threads/peer_answers.py",
        "        self._session.in_flight = len(stream.unanswered)\n        now = self._runtime.now()\n",
        "        now = self._runtime.now()\n",
        "7: a number is set where requests go out and not where answers come in",
    ),
]

_CRASHES = [
    Mutant(
        "start-believes-a-log-that-ends-before-its-snapshot",
        "core/shared/node_log.py",
        "        is_short = self.last.index < snapshot.index\n",
        "        is_short = False\n",
        "8: a crash after a received snapshot was durable and before the old log went",
    ),
    Mutant(
        "start-keeps-a-log-that-contradicts-its-snapshot",
        "core/shared/node_log.py",
        "self.stored(snapshot.index).term != snapshot.term\n        ):\n",
        "self.stored(snapshot.index).term == 0\n        ):\n",
        "8: the same, where the old log is longer than the snapshot and went another way",
    ),
    Mutant(
        "compaction-not-finished-after-a-start",
        "core/node.py",
        "        context.compact()  # the last run may have ended between a snapshot and that\n",
        "",
        "8: a crash after a snapshot was durable and before the log was cut",
    ),
]

_DEAF = [
    Mutant(
        "leader-speaks-while-its-disk-stalls",
        "core/shared/leadership.py",
        "        return self.alive and (began is None or now - began < patience)\n",
        "        return self.alive\n",
        "9: a leader that cannot commit anything, and keeps the others from electing one who can",
    ),
    Mutant(
        "lease-not-looked-at-while-commands-wait",
        "core/roles/leader.py",
        "        if now >= self._lease.check_at:\n",
        "        if now >= self._lease.check_at and not self._commits.in_flight:\n",
        "9: a leader that hears nobody keeps the others from electing a better one",
    ),
    Mutant(
        "patience-drawn-once-however-often-one-votes",
        "core/roles/follower.py",
        "                    if node.voted_at != voted_at:\n                        self._draw_patience()",
        "                    if node.voted_at < voted_at:\n                        self._draw_patience()",
        "9: a candidate that hears no votes stands again each time before the others' patience ends",
    ),
    Mutant(
        "every-candidate-gets-time-to-win",
        "core/rpc_handlers.py",
        "        if granted:\n            node.voted_at = node.runtime.now()  # give it time to win (§5.2)\n",
        "        node.voted_at = node.runtime.now()\n        if granted:\n",
        "9: a candidate that hears no answer keeps the others from standing (hashicorp/raft resets its timer so)",
    ),
]

_REFUSALS = [
    Mutant(
        "pre-vote-refused-for-a-vote-of-an-earlier-term",
        "core/rules/election.py",
        "    return last <= candidate_last\n",
        "    return last <= candidate_last and ballot.voted_for in (None, candidate)\n",
        "10: a condition is copied from the vote, without the step to the candidate's term that comes before it there",
    ),
    Mutant(
        "pre-vote-asks-for-a-later-and-a-longer-log",
        "core/rules/election.py",
        "    return last <= candidate_last\n",
        "    return last.term <= candidate_last.term and last.index <= candidate_last.index\n",
        "10: a comparison is spelled out wrongly, and a long old log and a short new one refuse each other",
    ),
    Mutant(
        "refused-pre-vote-hides-the-later-term",
        "core/rpc_handlers.py",
        "    term = request.term if granted else state.ballot.term\n",
        "    term = min(request.term, state.ballot.term) if not granted else request.term\n",
        "10: who has the best log and an old term never learns why it is refused",
    ),
]

BY_KIND: tuple[Mutant, ...] = (
    *_LIMITS,
    *_LOST_SERVERS,
    *_CROWDS,
    *_NEEDLESS_ELECTIONS,
    *_ANSWERS,
    *_RETURNS,
    *_COUNTERS,
    *_CRASHES,
    *_DEAF,
    *_REFUSALS,
)
