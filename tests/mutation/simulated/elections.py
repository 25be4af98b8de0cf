"""Mutants of voting, pre-vote, terms and the persistence of the hard state.

These changes are left out because another layer makes them harmless:

- Counting a voter twice: a candidate sends each voter one request per election.
"""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "vote-saved-after-the-reply",
        "core/rpc_handlers.py",
        "        state.save_hard_state(hard_state)\n        granted",
        "        state.hard_state = hard_state\n        granted",
        "Figure 2: persistent state is updated before responding to RPCs",
        also=(
            Edit(
                "core/roles/base.py",
                "        rpc.respond(rpc_handlers.handle_request(node, rpc.request))",
                "        previous_index = node.state.hard_state\n"
                "        rpc.respond(rpc_handlers.handle_request(node, rpc.request))\n"
                "        if node.state.hard_state != previous_index:\n"
                "            from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state\n"
                "\n"
                "            node.state._stable.set(HARD_STATE_KEY, encode_hard_state(node.state.hard_state))",
            ),
        ),
    ),
    Mutant(
        "own-vote-saved-after-asking",
        "core/roles/candidate.py",
        "            state.save_hard_state(before.at_term(before.term + 1).with_vote(node.id))",
        "            state.hard_state = before.at_term(before.term + 1).with_vote(node.id)",
        "§5.2: the candidate votes for itself, and Figure 2: on disk, before it asks others",
        also=(
            Edit(
                "core/roles/candidate.py",
                "                self._request_vote(voter, request)\n",
                "                self._request_vote(voter, request)\n"
                "        from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state\n"
                "\n"
                "        state._stable.set(HARD_STATE_KEY, encode_hard_state(state.hard_state))\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "ballot-in-memory-before-disk",
        "core/state/node_state.py",
        "        try:\n            self._stable.set(HARD_STATE_KEY, encode_hard_state(hard_state))",
        "        self.hard_state = hard_state\n"
        "        try:\n"
        "            self._stable.set(HARD_STATE_KEY, encode_hard_state(hard_state))",
        "state.py: memory never runs ahead of disk; a transport thread answers heartbeats from memory",
        threads=True,
    ),
    Mutant(
        "term-and-vote-in-two-writes",
        "core/state/node_state.py",
        "            self._stable.set(HARD_STATE_KEY, encode_hard_state(hard_state))",
        "            half = HardState(hard_state.term, self.hard_state.voted_for, hard_state.catch_up)\n"
        "            self._stable.set(HARD_STATE_KEY, encode_hard_state(half))\n"
        "            self._stable.set(HARD_STATE_KEY, encode_hard_state(hard_state))",
        "hashicorp/raft B11: a crash between the writes leaves the new term with the old candidate",
    ),
    Mutant(
        "adopted-term-not-saved",
        "core/state/node_state.py",
        "            self.save_hard_state(self.hard_state.at_term(term))",
        "            self.hard_state = self.hard_state.at_term(term)",
        "Figure 2: currentTerm is persistent",
    ),
    Mutant(
        "restart-forgets-the-vote",
        "core/state/node_state.py",
        "        self.hard_state = load_hard_state(stable_store)\n",
        "        stored = load_hard_state(stable_store)\n"
        "        self.hard_state = HardState(stored.term, None, stored.catch_up)\n",
        "Figure 2: votedFor is persistent",
    ),
    Mutant(
        "ballot-write-error-swallowed",
        "core/state/node_state.py",
        "            raise StorageError(\n"
        '                f"failed to save term {hard_state.term} to the stable store: {error}"\n'
        "            ) from error",
        "            pass",
        "docs/design/storage: a failed write stops the server (fsync errors in PostgreSQL, etcd)",
        also=(
            Edit(
                "core/state/node_state.py",
                "encode_hard_state(hard_state))\n        except NodeFailedError:\n            raise",
                "encode_hard_state(hard_state))\n        except NodeFailedError:\n            pass",
            ),
        ),
    ),
    Mutant(
        "vote-without-looking-at-terms-of-entries",
        "core/rules/election.py",
        "    if last > candidate_last:\n        return hard_state",
        "    if last.index > candidate_last.index:\n        return hard_state",
        "§5.4.1: the later term of the last entry is more up to date, however short the log",
    ),
    Mutant(
        "vote-without-looking-at-the-length",
        "core/rules/election.py",
        "    if last > candidate_last:\n        return hard_state",
        "    if last.term > candidate_last.term:\n        return hard_state",
        "§5.4.1: of equal last terms the longer log is more up to date",
    ),
    Mutant(
        "second-vote-in-a-term",
        "core/rules/election.py",
        "    if hard_state.voted_for is None:\n"
        "        return hard_state.with_vote(candidate)\n"
        "    return hard_state",
        "    return hard_state.with_vote(candidate)",
        "Figure 2, RequestVote, step 2: votedFor is null or the candidate",
    ),
    Mutant(
        "vote-kept-into-the-next-term",
        "core/rules/election.py",
        "HardState(term, None, self.catch_up, self.max_lease_s)",
        "HardState(term, self.voted_for, self.catch_up, self.max_lease_s)",
        "hashicorp/raft B11: the old candidate is granted the new term without a look at its log",
    ),
    Mutant(
        "pre-vote-for-anybody",
        "core/rules/election.py",
        "    return last <= candidate_last\n",
        "    return True\n",
        "dissertation §9.6: a pre-vote is granted only if the candidate's log is up to date",
    ),
    Mutant(
        "pre-vote-changes-the-term",
        "core/rpc_handlers.py",
        "    term = request.term if granted else state.hard_state.term\n",
        "    state.adopt_term(request.term)\n    term = request.term if granted else state.hard_state.term\n",
        "dissertation §9.6: a pre-vote does not change the voter's term",
    ),
    Mutant(
        "late-pre-vote-counted-as-vote",
        "core/roles/candidate.py",
        "                case VoteReceived(election=self._election):",
        "                case VoteReceived():",
        "etcd: answers to a pre-vote must be told apart from those to the election in the same term",
    ),
    Mutant(
        "vote-of-an-older-term-counted",
        "core/roles/candidate.py",
        "                case VoteReceived(election=self._election):",
        "                case VoteReceived():",
        "Figure 2, Rules for Servers: a vote counts in the term it was given in",
        also=(
            Edit(
                "core/roles/candidate.py",
                "        if response.term == self._term:\n",
                "        if isinstance(response, RequestPreVoteResponse) == self._is_pre_vote:\n",
            ),
            Edit(
                "core/roles/candidate.py",
                "                received = ask_peer(node.transport, voter, request, "
                "node.config.election_timeout)\n",
                "                received = ask_peer(node.transport, voter, request, 10 * "
                "node.config.election_timeout)\n",
            ),
        ),
    ),
    Mutant(
        "pre-votes-kept-as-votes",
        "core/roles/candidate.py",
        "        self._votes = {node.id}",
        "        self._votes.add(node.id)",
        "§5.2: a candidate counts votes of this election only",
    ),
    Mutant(
        "half-is-a-majority",
        "core/rules/election.py",
        "    return voters // 2 + 1",
        "    return max(1, voters // 2)",
        "§5.2: a majority; two halves need not meet",
    ),
    Mutant(
        "higher-term-ignored-by-the-leader",
        "core/leader/leader.py",
        "case HigherTermSeen(replication=replication) if (\n"
        "                    replication.alive and not self._peers.is_leaving(replication)\n"
        "                ):",
        "case HigherTermSeen(replication=replication) if not self._leadership.alive:",
        "§5.1: a leader that learns of a higher term steps down",
    ),
    Mutant(
        "newborn-votes",
        "core/rules/election.py",
        "    if hard_state.catch_up is not None and not hard_state.catch_up.may_vote_for(candidate_last):\n"
        "        return hard_state",
        "    if False:\n        return hard_state",
        "docs/design/elections-and-empty-disks: a wiped disk never votes",
    ),
    Mutant(
        "newborn-votes-for-whoever-has-as-long-a-log",
        "core/rules/election.py",
        "        return self.min_candidate_log is not None and candidate_last >= self.min_candidate_log\n",
        "        return candidate_last.index >= self.index\n",
        "docs/design/elections-and-empty-disks: only for who shows that it holds all that this server is to hold",
    ),
    Mutant(
        "removed-server-comes-by-its-former-votes",
        "core/rules/bootstrap.py",
        "    if catch_up.min_candidate_log is None or is_new_cluster:\n        return hard_state\n",
        "    if leader_commit >= 0:\n        return hard_state\n",
        "docs/design/elections-and-empty-disks: an empty log comes by configurations in which it was a voter",
    ),
    Mutant(
        "newborn-grows-up-too-early",
        "core/rules/bootstrap.py",
        "        return last >= catch_up.min_candidate_log\n    if committed.term == catch_up.term:\n",
        (
            "        return last.index > 0\n"
            "    if committed.index > 0:\n"
            "        return True\n"
            "    if committed.term == catch_up.term:\n"
        ),
        "docs/design/elections-and-empty-disks: it votes once it holds what it may have acknowledged before",
    ),
    Mutant(
        "votes-while-the-leader-is-heard",
        "core/rpc_handlers.py",
        "    is_considered = should_consider_candidate(\n"
        "        members, node.current_leader(), candidate, request.leadership_transfer\n"
        "    )\n",
        "    is_considered = should_consider_candidate(members, None, candidate, "
        "request.leadership_transfer)\n",
        "4: dissertation §4.2.3: a server that was cut off, or removed, must not disturb the others",
    ),
    Mutant(
        "patience-drawn-once-however-often-one-votes",
        "core/roles/follower.py",
        "                    if node.voted_at != voted_at:\n"
        "                        # Draw a new timeout. Otherwise a candidate that cannot receive "
        "responses could time\n"
        "                        # out before this server in every round, and no election would succeed.\n"
        "                        self._randomize_timeout()",
        "                    if node.voted_at < voted_at:\n                        self._randomize_timeout()",
        "9: a candidate that hears no votes stands again each time before the others' patience ends",
    ),
    Mutant(
        "every-candidate-gets-time-to-win",
        "core/rpc_handlers.py",
        "        if granted:\n"
        "            # Restart the election timer to give the candidate time to win (§5.2).\n"
        "            node.voted_at = node.runtime.now()\n",
        "        node.voted_at = node.runtime.now()\n        if granted:\n",
        "9: a candidate that hears no answer keeps the others from standing (hashicorp/raft resets its timer so)",
    ),
    Mutant(
        "pre-vote-refused-for-a-vote-of-an-earlier-term",
        "core/rules/election.py",
        "    return last <= candidate_last\n",
        "    return last <= candidate_last and hard_state.voted_for in (None, candidate)\n",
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
        "    term = request.term if granted else state.hard_state.term\n",
        "    term = min(request.term, state.hard_state.term) if not granted else request.term\n",
        "10: who has the best log and an old term never learns why it is refused",
    ),
    Mutant(
        "term-of-a-refused-pre-vote-not-adopted",
        "core/roles/candidate.py",
        "            if response.term > self._term:  # not >=: a rejected pre-vote may echo the "
        "proposed term\n",
        "            if response.term > self._term and not self._is_pre_vote:\n",
        "2: the survivor with the best log never learns the other's term, and neither is ever elected",
    ),
    Mutant(
        "silent-voter-taken-for-an-older-version",
        "core/roles/candidate.py",
        "        if not isinstance(error, UnsupportedProtocolError):\n            return None\n",
        "        if not isinstance(error, UnsupportedProtocolError):\n"
        "            return RequestPreVoteResponse(request.header, request.term, True)\n",
        "4: a server that is cut off wins its pre-votes, raises its term and deposes the leader on return",
    ),
    Mutant(
        "first-entry-written-before-its-term",
        "core/roles/follower.py",
        "    state.adopt_term(1)\n"
        "    entry = Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration))\n"
        "    state.log.replace_suffix([entry])\n",
        "    entry = Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration))\n"
        "    state.log.replace_suffix([entry])\n"
        "    state.adopt_term(1)\n",
        "8: a crash in the middle of a live bootstrap leaves a directory that no start accepts",
    ),
    Mutant(
        "any-request-starts-the-followers-patience-anew",
        "core/roles/follower.py",
        "                    voted_at = node.voted_at\n                    handle_rpc(node, event)\n",
        "                    voted_at = node.voted_at\n"
        "                    handle_rpc(node, event)\n"
        "                    self._timer_started_at = node.runtime.now()  # our slow disk is not "
        "the leader's silence\n",
        "9: the questions of a candidate that hears nobody keep the others from standing, so nobody "
        "leads for long",
    ),
]
