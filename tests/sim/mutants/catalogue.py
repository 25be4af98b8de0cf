"""Bugs that the simulator must find: each a small change of the library's own code.

The list was written before the judges were tuned to it.  Each bug is drawn from a rule of the Raft
paper, from a defect that another implementation had, or from a danger that the code's own comments
name.  An edit is a piece of text that must occur exactly once, so a change of the library that
moves the ground under a bug makes ``tests/sim/test_mutants.py`` fail.

What is not here, because another layer makes it harmless: a lower match index taken over (the
commit index never goes back), a replicator that goes on after a broken stream without going back
(it probes first), a voter counted twice (each is asked once in an election), a follower alone that
commits beyond what a request proved (our leaders name no higher commit index), an answer to an
earlier leadership of the same server (a match index matters only from this term's first entry on), a
follower that loses the poke of a command (``apply`` refuses it before it gets into the queue), a
replicator that clears its mark after sending (the answer wakes it), a leader that takes commands while it
hands over (the transfer fails, nothing is lost), a snapshot's position that is published after the entries
that it covers went (the FSM thread reads far ahead, so nobody looks in between), a refusal that wakes nobody
(somebody looks a moment later).
"""

from __future__ import annotations

from .by_kind import BY_KIND
from .leases import LEASES
from .mutant import Edit, Mutant
from .unseen import UNSEEN
from .unseen_too import UNSEEN_TOO

_NO_POKE_OF_THE_FSM = Edit(
    "core/node.py",
    "        if len(proposals):\n            proposals.channel.poke()\n",
    "        pass\n",
)
"""The FSM's own pokes make up for others that are lost, as long as anything is applied."""

_ELECTIONS = [
    Mutant(
        "vote-saved-after-the-reply",
        "core/rpc_handlers.py",
        "        state.save_ballot(ballot)\n        granted",
        "        state.ballot = ballot\n        granted",
        "Figure 2: persistent state is updated before responding to RPCs",
        also=(
            Edit(
                "core/roles/base.py",
                "        rpc.respond(rpc_handlers.answer_request(node, rpc.request))",
                "        before = node.state.ballot\n"
                "        rpc.respond(rpc_handlers.answer_request(node, rpc.request))\n"
                "        if node.state.ballot != before:\n"
                "            from ..state import BALLOT_KEY, encode_ballot\n\n"
                "            node.state._stable.set(BALLOT_KEY, encode_ballot(node.state.ballot))",
            ),
        ),
    ),
    Mutant(
        "own-vote-saved-after-asking",
        "core/roles/candidate.py",
        "            state.save_ballot(before.at_term(before.term + 1).voting_for(node.id))",
        "            state.ballot = before.at_term(before.term + 1).voting_for(node.id)",
        "§5.2: the candidate votes for itself, and Figure 2: on disk, before it asks others",
        also=(
            Edit(
                "core/roles/candidate.py",
                "                self._ask_voter(voter, request)\n",
                "                self._ask_voter(voter, request)\n"
                "        from ..state import BALLOT_KEY, encode_ballot\n\n"
                "        state._stable.set(BALLOT_KEY, encode_ballot(state.ballot))\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "ballot-in-memory-before-disk",
        "core/shared/state.py",
        "        try:\n            self._stable.set(BALLOT_KEY, encode_ballot(ballot))",
        "        self.ballot = ballot\n"
        "        try:\n            self._stable.set(BALLOT_KEY, encode_ballot(ballot))",
        "state.py: memory never runs ahead of disk; a transport thread answers heartbeats from memory",
        threads=True,
    ),
    Mutant(
        "term-and-vote-in-two-writes",
        "core/shared/state.py",
        "            self._stable.set(BALLOT_KEY, encode_ballot(ballot))",
        "            half = Ballot(ballot.term, self.ballot.voted_for, ballot.newborn)\n"
        "            self._stable.set(BALLOT_KEY, encode_ballot(half))\n"
        "            self._stable.set(BALLOT_KEY, encode_ballot(ballot))",
        "hashicorp/raft B11: a crash between the writes leaves the new term with the old candidate",
    ),
    Mutant(
        "adopted-term-not-saved",
        "core/shared/state.py",
        "            self.save_ballot(self.ballot.at_term(term))",
        "            self.ballot = self.ballot.at_term(term)",
        "Figure 2: currentTerm is persistent",
    ),
    Mutant(
        "restart-forgets-the-vote",
        "core/shared/state.py",
        "        self.ballot = load_ballot(stable_store)\n",
        "        stored = load_ballot(stable_store)\n"
        "        self.ballot = Ballot(stored.term, None, stored.newborn)\n",
        "Figure 2: votedFor is persistent",
    ),
    Mutant(
        "ballot-write-error-swallowed",
        "core/shared/state.py",
        '            raise StorageError(f"the stable store could not save term {ballot.term}: {error}") from error',
        "            pass",
        "docs/design/storage: a failed write stops the server (fsync errors in PostgreSQL, etcd)",
        also=(
            Edit(
                "core/shared/state.py",
                "encode_ballot(ballot))\n        except NodeFailedError:\n            raise",
                "encode_ballot(ballot))\n        except NodeFailedError:\n            pass",
            ),
        ),
    ),
    Mutant(
        "vote-without-looking-at-terms-of-entries",
        "core/rules/election.py",
        "    if last > candidate_last:\n        return ballot",
        "    if last.index > candidate_last.index:\n        return ballot",
        "§5.4.1: the later term of the last entry is more up to date, however short the log",
    ),
    Mutant(
        "vote-without-looking-at-the-length",
        "core/rules/election.py",
        "    if last > candidate_last:\n        return ballot",
        "    if last.term > candidate_last.term:\n        return ballot",
        "§5.4.1: of equal last terms the longer log is more up to date",
    ),
    Mutant(
        "second-vote-in-a-term",
        "core/rules/election.py",
        "    if ballot.voted_for is None:\n        return ballot.voting_for(candidate)\n    return ballot",
        "    return ballot.voting_for(candidate)",
        "Figure 2, RequestVote, step 2: votedFor is null or the candidate",
    ),
    Mutant(
        "vote-kept-into-the-next-term",
        "core/rules/election.py",
        "Ballot(term, None, self.newborn, self.bound_for)",
        "Ballot(term, self.voted_for, self.newborn, self.bound_for)",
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
        "    term = request.term if granted else state.ballot.term\n",
        "    state.adopt_term(request.term)\n    term = request.term if granted else state.ballot.term\n",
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
                "                got = ask_peer(node.transport, voter, request, node.config.election_timeout)\n",
                "                got = ask_peer(node.transport, voter, request, 10 * node.config.election_timeout)\n",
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
        "core/roles/leader.py",
        "case HigherTermSeen(session=session) if session.alive and not self._peers.is_leaving(session):",
        "case HigherTermSeen(session=session) if not self._leadership.alive:",
        "§5.1: a leader that learns of a higher term steps down",
    ),
    Mutant(
        "newborn-votes",
        "core/rules/election.py",
        "    if ballot.newborn is not None and not ballot.newborn.may_vote_for(candidate_last):\n        return ballot",
        "    if False:\n        return ballot",
        "docs/design/elections-and-empty-disks: a wiped disk never votes",
    ),
    Mutant(
        "newborn-votes-for-whoever-has-as-long-a-log",
        "core/rules/election.py",
        "        return self.votes_for is not None and candidate_last >= self.votes_for\n",
        "        return candidate_last.index >= self.target\n",
        "docs/design/elections-and-empty-disks: only for who shows that it holds all that this server is to hold",
    ),
    Mutant(
        "removed-server-comes-by-its-former-votes",
        "core/rules/membership.py",
        "    if newborn.votes_for is None or begins:\n        return ballot\n",
        "    if leader_commit >= 0:\n        return ballot\n",
        "docs/design/elections-and-empty-disks: an empty log comes by configurations in which it was a voter",
    ),
    Mutant(
        "newborn-grows-up-too-early",
        "core/rules/membership.py",
        "        return last >= newborn.votes_for\n    if committed.term == newborn.term:\n",
        (
            "        return last.index > 0\n    if committed.index > 0:\n        return True\n"
            "    if committed.term == newborn.term:\n"
        ),
        "docs/design/elections-and-empty-disks: it votes once it holds what it may have acknowledged before",
    ),
    Mutant(
        "lease-never-ends",
        "core/roles/lease.py",
        "        if self._ends_at(now) > now:\n",
        "        if self._ends_at(now) > now or len(self._contacts()) > 1:\n",
        "dissertation §6.2: a leader that reaches no majority steps down",
    ),
    Mutant(
        "lease-counted-from-the-answer",
        "core/shared/leadership.py",
        "        if sent_at > self.contact:\n            self.contact = sent_at",
        "        import inspect\n\n"
        "        caller = inspect.currentframe().f_back.f_locals['self']\n"
        "        self.contact = max(self.contact, caller._runtime.now())",
        "dissertation §6.4: the lease begins when the question was sent, not when the answer came",
    ),
]

_LOGS = [
    Mutant(
        "term-of-the-entry-before-not-checked",
        "core/rpc_handlers.py",
        "    return prev == 0 or log.term_at(prev) == request.prev_log_term",
        "    return prev == 0 or log.term_at(prev) is not None",
        "Figure 2, AppendEntries, step 2",
    ),
    Mutant(
        "entry-before-not-checked",
        "core/rpc_handlers.py",
        "    return prev == 0 or log.term_at(prev) == request.prev_log_term",
        "    return prev == 0 or log.term_at(prev) in (None, request.prev_log_term)",
        "Figure 2, AppendEntries, step 2",
    ),
    Mutant(
        "append-of-an-older-term-accepted",
        "core/rpc_handlers.py",
        "    if request.term < state.ballot.term:  # step 1",
        "    if request.term < state.ballot.term and request.header.id == node.id:  # step 1",
        "Figure 2, AppendEntries, step 1",
    ),
    Mutant(
        "conflicting-suffix-kept",
        "core/rules/replication.py",
        "        if entry.index > last_index or term_at(entry.index) != entry.term:",
        "        if entry.index > last_index:",
        "Figure 2, AppendEntries, step 3",
    ),
    Mutant(
        "old-request-truncates",
        "core/rpc_handlers.py",
        "    missing = list(request.entries[known:])\n",
        "    missing = list(request.entries)\n",
        "Figure 2, AppendEntries, step 3: only an entry that conflicts is deleted (etcd, LogCabin tests)",
    ),
    Mutant(
        "truncation-below-the-commit-index",
        "core/rpc_handlers.py",
        "    missing = list(request.entries[known:])\n",
        "    missing = list(request.entries)\n",
        "hashicorp/raft E8: nothing keeps truncation above the commit index",
        also=(
            Edit(
                "core/rpc_handlers.py",
                "        if missing[0].index <= state.commit_index:\n            return _refuse",
                "        if missing[0].index < 1:\n            return _refuse",
            ),
        ),
    ),
    Mutant(
        "replaced-suffix-stays-in-memory",
        "core/shared/node_log.py",
        "            before = ()  # the entries between are only in the store",
        "            pass",
        "hashicorp/raft E7: after a truncation memory still holds what the store has dropped",
        also=(
            Edit(
                "core/shared/node_log.py",
                "        self._publish(_cut(self._recent, first) if first <= self.last.index else self._recent, logs)",
                "        self._publish(self._recent, logs)",
            ),
        ),
    ),
    Mutant(
        "acknowledged-before-the-flush",
        "core/rpc_handlers.py",
        "    state.log.replace_suffix(missing, commit)\n",
        "    if first > state.log.last.index:\n"
        "        state.log.stage(missing)\n"
        "    else:\n"
        "        state.log.replace_suffix(missing, commit)\n",
        "Figure 2: persistent state is updated before responding to RPCs",
        also=(
            Edit(
                "core/roles/base.py",
                "        rpc.respond(rpc_handlers.answer_request(node, rpc.request))",
                "        rpc.respond(rpc_handlers.answer_request(node, rpc.request))\n"
                "        if node.state.log._unwritten:\n"
                "            node.state.log.write_staged()",
            ),
        ),
    ),
    Mutant(
        "part-of-a-batch-acknowledged-as-a-whole",
        "core/rpc_handlers.py",
        "        refusal = _store_missing(node, request, missing, commit)\n",
        "        refusal = _store_missing(node, request, missing[:8], commit)\n",
        "Figure 2, AppendEntries, step 4: append any new entries, all of them",
    ),
    Mutant(
        "disk-error-swallowed",
        "core/shared/node_log.py",
        "        try:\n            call(*arguments)\n        except NodeFailedError:\n            raise\n",
        "        try:\n            call(*arguments)\n        except NodeFailedError:\n            return\n",
        "docs/design/storage: a failed write stops the server (fsync errors in PostgreSQL, etcd)",
    ),
    Mutant(
        "entries-encoded-anew",
        "core/rpc_handlers.py",
        "    missing = list(request.entries[known:])\n",
        "    missing = [\n"
        "        Log(e.index, e.term, e.type, e.data, e.extensions, node.runtime.wall_time_ns())\n"
        "        for e in request.entries[known:]\n"
        "    ]\n",
        "log.py: an entry is encoded once, by the leader that appends it; §5.3: identical logs",
    ),
    Mutant(
        "entries-labelled-with-the-live-term",
        "core/roles/appending.py",
        "        term = self._leadership.term\n        now",
        "        term = self._node.state.ballot.term\n        now",
        "hashicorp/raft A5, #695: entries of a term that this server does not lead",
        also=(
            Edit(
                "core/rpc_handlers.py",
                "    state = node.state\n    header = request.header\n",
                "    state = node.state\n    header = request.header\n    state.adopt_term(request.term)\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "no-entry-at-the-beginning-of-a-term",
        "core/roles/leader.py",
        "        return self._appending.append([self._appending.first_entry()], [None])",
        "        return None",
        "§8: a leader commits a no-op at the start of its term",
    ),
    Mutant(
        "rejected-request-never-steps-back",
        "core/threads/peer_progress.py",
        "        return next_index_after_hint(refused, agreement)\n",
        "        return min(refused, response.last_log + 1)\n",
        "§5.3: the leader decrements nextIndex and retries",
    ),
    Mutant(
        "deposed-leader-shows-a-mix-of-two-logs",
        "core/threads/peer_requests.py",
        "        if not self._session.alive:\n            return None\n        self.needs_snapshot =",
        "        self.needs_snapshot =",
        "hashicorp/raft D16: prev read before and entries after the suffix was replaced",
        also=(
            Edit(
                "core/threads/peer_requests.py",
                "        if not self._session.may_send(self._runtime.now(), leadership.config.election_timeout):\n",
                "        may_send = self._session.may_send(self._runtime.now(), leadership.config.election_timeout)\n"
                "        if self._session.alive and not may_send:\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "tail-evicted-before-its-commit",
        "core/shared/node_log.py",
        "        return self._publish(self._recent, logs)\n",
        "        size = self._publish(self._recent, logs)\n        self._recent = ()\n        return size\n",
        "docs/design/replication: an entry leaves memory only after the commit",
        threads=True,
    ),
]

_COMMITMENT = [
    Mutant(
        "older-terms-committed-by-counting",
        "core/rules/commitment.py",
        "    if on_a_majority < first_of_term:\n        return current\n",
        "",
        "§5.4.2, Figure 8",
    ),
    Mutant(
        "one-copy-too-few",
        "core/rules/commitment.py",
        "    on_a_majority = sorted(matched)[(len(matched) - 1) // 2]",
        "    on_a_majority = sorted(matched)[(len(matched) + 1) // 2]",
        "Figure 2, Rules for Servers, Leaders: a majority of matchIndex[i] >= N",
    ),
    Mutant(
        "own-copy-counted-before-the-flush",
        "core/roles/appending.py",
        "        node.state.log.write_staged(node.state.commit_index)\n",
        '        node.spawn("flush", lambda: node.state.log._store.store_logs(logs))\n',
        "dissertation §10.2.1: the leader counts itself only after its own write",
        threads=True,
    ),
    Mutant(
        "match-taken-from-the-end-of-the-peers-log",
        "core/threads/peer_answers.py",
        "                self._to_main(PeerMatched(session, request.prev_log_entry + len(request.entries), took))",
        "                self._to_main(PeerMatched(session, response.last_log, took))",
        "Figure 2: matchIndex is known to be replicated; the rest of a log may be leftovers (etcd #5571)",
    ),
    Mutant(
        "refusal-counted-as-a-match",
        "core/threads/peer_answers.py",
        "            asked = session.heard(sent_at)\n            if response.success:\n",
        "            asked = session.heard(sent_at)\n            if response:\n",
        "Figure 2, Rules for Servers, Leaders: matchIndex moves if successful (hashicorp/raft C18)",
        also=(
            # Behind the no-op, as Figure 2 has it; ours begins at what is known to be committed.
            Edit(
                "core/threads/peer_progress.py",
                "self.next = self._first = session.next_index\n",
                "self.next = self._first = log.last.index + 2\n",
            ),
        ),
    ),
    Mutant(
        "match-taken-from-what-was-sent-since",
        "core/threads/peer_answers.py",
        "                self._to_main(PeerMatched(session, request.prev_log_entry + len(request.entries), took))",
        "                self._to_main(PeerMatched(session, session.next_index - 1, took))",
        "Figure 2: matchIndex is what this answer proves (nextIndex - 1 is a classic of students' Rafts)",
        threads=True,
    ),
    Mutant(
        "answers-of-an-older-stream-taken",
        "core/threads/replicator.py",
        "        stream, answers = Stream(), self._answers\n",
        "        stream, answers = Stream(), self._answers\n"
        '        stream.answers = self._window.__dict__.setdefault("answers", stream.answers)\n',
        "hashicorp/raft D13, tikv/raft-rs #571: a late answer of an old session is taken for the new one's",
        threads=True,
    ),
    Mutant(
        "answers-matched-to-requests-of-a-broken-stream",
        "core/threads/replicator.py",
        "        stream, answers = Stream(), self._answers\n",
        "        stream, answers = Stream(), self._answers\n"
        '        stream.unanswered = self._window.__dict__.setdefault("unanswered", stream.unanswered)\n',
        "hashicorp/raft D10: what was on its way on a broken pipeline is not the next one's",
        threads=True,
    ),
    Mutant(
        "follower-commits-more-than-was-proved",
        "core/rpc_handlers.py",
        "    last_proven = request.prev_log_entry + len(request.entries)\n",
        "    last_proven = state.log.last.index\n",
        "hashicorp/raft E10; Figure 2, AppendEntries, step 5: the index of the last *new* entry",
        also=(Edit("core/threads/peer_requests.py", "        commit = min(commit, prev + len(logs))\n", ""),),
    ),
    Mutant(
        "request-names-more-commits-than-it-proves",
        "core/threads/peer_requests.py",
        "        commit = min(commit, prev + len(logs))\n",
        "",
        "etcd: a message's commit is at most what it proves; hashicorp followers believe it (E10)",
    ),
    Mutant(
        "everything-stored-counts-as-committed-after-a-restart",
        "core/shared/state.py",
        "        self.configurations = _read_configurations(log_store, self.log, snapshot)\n",
        "        self.configurations = _read_configurations(log_store, self.log, snapshot)\n"
        "        self.commit_index = self.log.last.index\n",
        "Figure 2: commitIndex is volatile; hashicorp/raft J6",
    ),
    Mutant(
        "commit-news-only-with-entries",
        "core/threads/replicator.py",
        "            if leadership.commit_index > progress.commit_sent:\n",
        "            if leadership.commit_index > progress.next:\n",
        "§5.3: followers learn of the commit with the next message, also when nobody writes any more",
    ),
    Mutant(
        "poke-before-the-entries-are-there",
        "core/roles/appending.py",
        "        size = node.state.log.stage(logs)\n",
        "        for peer in self._peers.by_id.values():\n"
        "            peer.replicator.poke()\n"
        "        size = node.state.log.stage(logs)\n",
        "docs/design/threads: a poke says that there is news already",
        also=(
            Edit(
                "core/roles/appending.py",
                "            if peer.replicator.offer(logs, size, before, began)\n",
                "            if not peer\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "two-threads-on-one-stream",
        "core/threads/replicator.py",
        " or not self._turn.take():\n            self._news.poke()\n",
        ":\n            self._news.poke()\n",
        "docs/design/threads: who works on a stream has the turn",
        threads=True,
    ),
    Mutant(
        "turn-not-waited-for",
        "core/threads/peer_turn.py",
        "        if not self.take():\n            self._is_wanted = True\n"
        "            while not self.take():\n                events.append(self._inbox.take())\n"
        "            self._is_wanted = False\n",
        "        self.take()\n",
        "docs/design/threads: who works on a stream has the turn",
        threads=True,
    ),
    Mutant(
        "turn-given-back-in-silence",
        "core/threads/peer_turn.py",
        "        if self._is_wanted:  # looked at last: whoever wants it looks for it after saying so\n"
        "            self._inbox.put(_TurnIsBack())\n",
        "",
        "docs/design/threads: publish first, look second, on either side",
        threads=True,
    ),
    Mutant(
        "nobody-looks-for-the-answer",
        "core/threads/replicator.py",
        "        return is_sent and self._wakes_at > now + min(commit_timeout, self._window.patience / 4)\n",
        "        return False\n",
        "§5.3: followers learn of the commit with the next message, also when nobody writes any more",
        threads=True,
    ),
]

_FUTURES = [
    Mutant(
        "in-flight-list-kept-across-a-step-down",
        "core/roles/committing.py",
        "        self.in_flight: deque[Batch] = deque()",
        '        self.in_flight: deque[Batch] = node.__dict__.setdefault("in_flight", deque())',
        "ARCHITECTURE, idea 3: what a leader knew goes when it goes",
        also=(Edit("core/roles/committing.py", "        self.in_flight.clear()\n", ""),),
    ),
    Mutant(
        "in-flight-futures-never-fail",
        "core/roles/leader.py",
        "        futures = self._commits.give_up() + futures_of(self._appending.taken)\n",
        "        futures = futures_of(self._appending.taken)\n",
        "docs/design/threads: whoever stops fails what it still holds (hashicorp/raft F3)",
    ),
    Mutant(
        "lost-command-succeeds",
        "core/roles/leader.py",
        "        node.notifier.fail(futures, lost)\n",
        "        for future in futures:\n            node.notifier.resolve(future)\n",
        "§8: success means that the command is committed",
    ),
    Mutant(
        "open-outcome-told-as-not-applied",
        "core/roles/leader.py",
        "        def lost() -> LeadershipLostError:\n",
        "        def lost() -> LeadershipLostError:\n"
        "            from ..errors import NotLeaderError\n\n"
        "            return NotLeaderError(node.id)\n",
        "hashicorp/raft F1: leadership lost means that the outcome is open",
    ),
    Mutant(
        "unapplied-at-a-shutdown-told-as-not-applied",
        "core/threads/fsm_runner.py",
        "lambda: RaftShutdownError(outcome_unknown=True, failure=failure),",
        "lambda: RaftShutdownError(failure=failure),",
        "docs/design/threads: what is in the log may still be applied",
    ),
    Mutant(
        "partly-committed-batch-mixes-up-its-futures",
        "core/roles/committing.py",
        "                rest = Batch(batch.logs[count:], batch.futures[count:], batch.began)",
        "                rest = Batch(batch.logs[count:], batch.futures[: len(batch.logs) - count], batch.began)",
        "docs/design/threads: futures are matched by index and term",
    ),
    Mutant(
        "uncommitted-rest-of-a-batch-applied",
        "core/roles/committing.py",
        "            if batch.last > commit:\n",
        "            if batch.last > commit + 10**9:\n",
        "Figure 2: only entries up to commitIndex are applied",
    ),
    Mutant(
        "two-finishers-of-one-future",
        "futures.py",
        "        try:\n            del self._unclaimed\n        except AttributeError:\n            return False\n",
        "",
        "docs/design/threads: futures resolve exactly once, whoever dies",
        also=(
            Edit(
                "core/roles/committing.py",
                "            futures.extend(batch.futures)\n",
                "            futures.extend(batch.futures)\n"
                "            self._handed = [*getattr(self, '_handed', [])[-50:], *batch.futures]\n",
            ),
            Edit(
                "core/roles/leader.py",
                "        futures = self._commits.give_up() + futures_of(self._appending.taken)\n",
                "        futures = self._commits.give_up() + futures_of(self._appending.taken)\n"
                "        handed = getattr(self._commits, '_handed', [])\n"
                "        futures += [f for f in handed if f is not None and not f.done()]\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "batch-at-hand-forgotten-at-the-end",
        "core/threads/fsm_runner.py",
        "            self._inbox.close(self._dispose)\n            self._dispose(self._batch)\n",
        "            self._inbox.close(self._dispose)\n",
        "hashicorp/raft F3: entries that were taken when the FSM thread ends are never resolved",
        threads=True,
    ),
    Mutant(
        "fsm-queue-not-drained-at-the-end",
        "core/threads/fsm_runner.py",
        "            self.stopping = True\n            self._inbox.close(self._dispose)\n",
        "            self.stopping = True\n",
        "docs/design/threads: every hand-over is put, then look whether the receiver has closed (hashicorp/raft F3)",
        threads=True,
    ),
    Mutant(
        "waiting-commands-forgotten-at-the-end",
        "core/node.py",
        "        context.notifier.fail(futures_of(waiting), refused)\n",
        "",
        "hashicorp/raft F3: every queue is drained when a server stops",
    ),
    Mutant(
        "barrier-answered-at-its-commit",
        "core/roles/committing.py",
        "            node.fsm.committed(logs, futures)\n",
        "            for log, future in zip(logs, futures, strict=True):\n"
        "                if log.type is LogType.BARRIER and future is not None:\n"
        "                    node.notifier.resolve(future)\n"
        "            node.fsm.committed(logs, futures)\n",
        "Raft.barrier: resolves once every earlier command is applied (hashicorp/raft: AppliedIndex is not)",
    ),
]

_APPLYING = [
    Mutant(
        "leaders-state-machine-gets-another-instant",
        "core/roles/appending.py",
        "            logs.append(Log(index, term, kind, data, extensions, now, encoded))\n",
        "            logs.append(Log(index, term, kind, data, extensions, now + len(logs), encoded))\n",
        "§5.4.3: the same entry for every state machine, with all that it has",
    ),
    Mutant(
        "applied-before-the-snapshot-is-restored",
        "core/threads/fsm_runner.py",
        "                self._fsm.restore(source)\n",
        "                self._stands_at(meta)\n                self._fsm.restore(source)\n",
        "dissertation §6.4, step 4: who reads at the applied index finds that state",
    ),
    Mutant(
        "entry-applied-twice",
        "core/threads/fsm_runner.py",
        "            self._apply(logs, None)\n",
        "            self._apply(logs, None)\n            self._apply(logs[-1:], None)\n",
        "§5.3: each entry is applied once",
        also=(
            Edit(
                "core/threads/fsm_runner.py",
                "        if logs[0].index <= self.applied_index:  # committed_up_to() was faster\n",
                "        if logs[0].index < self.applied_index:\n",
            ),
            Edit(
                "core/threads/fsm_runner.py",
                "        if logs and logs[0].index != self.applied_index + 1:\n",
                "        if logs and logs[0].index > self.applied_index + 1:\n",
            ),
        ),
    ),
    Mutant(
        "entries-of-earlier-terms-not-applied",
        "core/threads/fsm_runner.py",
        "            self.apply_up_to(first - 1)\n",
        "            self.applied_index = first - 1\n",
        "§5.4.3: state machines apply the entries in order, without a gap",
        also=(
            Edit(
                "core/roles/committing.py",
                "            node.fsm.committed_up_to(min(commit, self.first_of_term - 1))\n",
                "            pass\n",
            ),
        ),
    ),
    Mutant(
        "restart-applies-from-the-end-of-the-log",
        "core/threads/fsm_runner.py",
        "        self.applied_index = 0\n",
        "        self.applied_index = log.last.index\n",
        "Figure 2: lastApplied is volatile, and so is a state machine without a snapshot",
    ),
    Mutant(
        "applied-index-published-before-applying",
        "core/threads/fsm_runner.py",
        "            error = result = None\n            if log.type is COMMAND:\n",
        "            error = result = None\n            self.applied_index = log.index\n"
        "            if log.type is COMMAND:\n",
        "hashicorp/raft: AppliedIndex is what was handed to the FSM, not what it has applied",
        threads=True,
    ),
    Mutant(
        "fatal-fsm-error-taken-as-an-answer",
        "core/threads/fsm_runner.py",
        "        if fatal:\n            self._fail(error, log, future)",
        "        if fatal and log is None:\n            self._fail(error, log, future)",
        "docs/design/state-machines: what depends on the server stops it",
    ),
    Mutant(
        "look-up-marked-as-taken-after-reading",
        "core/threads/fsm_runner.py",
        "                    event.taken = True\n                    self.apply_up_to(event.target)\n",
        "                    self.apply_up_to(event.target)\n                    event.taken = True\n",
        "fsm_runner.py: main writes the target and then looks at taken; the FSM thread the other way round",
        threads=True,
    ),
]

_PASSING_ON = [
    Mutant(
        "mark-cleared-after-the-queue-was-read",
        "core/roles/appending.py",
        "        node.proposals.channel.clear()  # before looking: a later poke is then not lost\n",
        "",
        "docs/design/threads: the consumer clears the mark before it reads",
        also=(
            Edit(
                "core/roles/appending.py",
                "        if not proposals:\n",
                "        node.proposals.channel.clear()\n        if not proposals:\n",
            ),
            Edit(
                "core/roles/appending.py",
                "            return None  # the FSM pokes when it gets on\n",
                "            node.proposals.channel.clear()\n"
                "            return None  # the FSM pokes when it gets on\n",
            ),
            Edit(
                "core/roles/appending.py",
                "        if len(node.proposals):\n"
                "            node.proposals.channel.poke()  # RPCs that came meanwhile go first\n",
                "        if len(proposals) == config.max_append_entries and len(node.proposals):\n"
                "            node.proposals.channel.poke()  # what came meanwhile has a poke of its own\n",
            ),
            _NO_POKE_OF_THE_FSM,
        ),
        threads=True,
    ),
    Mutant(
        "mark-set-after-the-poke-was-put",
        "core/runtime/threads.py",
        "        self.is_marked = True\n        try:\n            self._inbox.put(self._event)\n",
        "        try:\n            self._inbox.put(self._event)\n            self.is_marked = True\n",
        "runtime.py: a mark that is set after its poke was taken stays for ever",
        threads=True,
    ),
    Mutant(
        "callers-who-come-told-by-a-poke",
        "core/roles/callers_wait.py",
        "        if not node.runtime.after_callers(node.proposals.channel.insist):\n",
        "        if not node.runtime.after_callers(node.proposals.channel.poke):\n",
        "docs/design/threads: the queue's mark is set while the leader waits for callers",
        also=(
            Edit(
                "core/roles/callers_wait.py",
                "        self.ends_at = node.runtime.now() + LONGEST_WAIT_FOR_CALLERS\n",
                "        self.ends_at = 1e9\n",
            ),
        ),
    ),
    Mutant(
        "rest-of-the-queue-not-poked-for",
        "core/roles/appending.py",
        "        if len(node.proposals):\n"
        "            node.proposals.channel.poke()  # RPCs that came meanwhile go first\n"
        "            self.callers.left_some = True\n",
        "",
        "hashicorp/raft D9: one batch for each wake-up, the rest waits for the next one",
        also=(_NO_POKE_OF_THE_FSM,),
        threads=True,
    ),
    Mutant(
        "nobody-told-that-there-is-room",
        "core/shared/proposals.py",
        "            waiting, self._waiting = self._waiting, []\n"
        "        for signal in waiting:\n"
        "            signal.set()\n"
        "        return items\n\n    def longest_wait",
        "            waiting, self._waiting = self._waiting, []\n        return items\n\n    def longest_wait",
        "proposals.py: taking wakes whoever waits for room",
        threads=True,
    ),
    Mutant(
        "future-awaited-without-the-second-look",
        "futures.py",
        '        self._queue("_wakers").append(wake)  # apart from users\' callbacks, which may block\n'
        "        if self._is_done:\n"
        "            return\n",
        '        self._queue("_wakers").append(wake)  # apart from users\' callbacks, which may block\n',
        "futures.py: publish first, look second",
        threads=True,
    ),
    Mutant(
        "waiters-without-the-second-look",
        "core/runtime/waiting.py",
        "            if holds():  # it came true between the look and the append\n                return True\n",
        "",
        "waiting.py: it may come true between the look and the append",
        threads=True,
    ),
    Mutant(
        "heartbeat-thread-changes-the-term",
        "core/rpc_handlers.py",
        "    state = node.state\n    header = request.header\n",
        "    state = node.state\n    header = request.header\n    state.adopt_term(request.term)\n",
        "hashicorp/raft A5, #517: heartbeats change the term beside the main thread",
        threads=True,
    ),
    Mutant(
        "heartbeat-thread-ignores-the-term",
        "core/rpc_handlers.py",
        "        request.term != state.ballot.term\n        or state.role",
        "        request.term < state.ballot.term\n        or state.role",
        "hashicorp/raft A5: the fast path answers only in its own term",
        threads=True,
    ),
]

_SNAPSHOTS = [
    Mutant(
        "snapshot-labelled-with-the-entry-before",
        "core/threads/fsm_runner.py",
        "                state, self.applied_index, self._applied_term, self._configuration,",
        "                state, self.applied_index - 1, self._applied_term, self._configuration,",
        "§7: last included index and term are those of the entry that the state ends with",
    ),
    Mutant(
        "snapshot-labelled-with-the-end-of-the-log",
        "core/threads/fsm_runner.py",
        "                state, self.applied_index, self._applied_term, self._configuration,",
        "                state, self._fsm_log.last.index, self._fsm_log.last.term, self._configuration,",
        "§7: a snapshot is of applied entries; hashicorp/raft takes index and term from two places",
    ),
    Mutant(
        "snapshot-with-the-term-of-an-earlier-entry",
        "core/threads/fsm_runner.py",
        "            self._applied_term = log.term\n"
        "            self.applied_index = log.index\n            if not log.index & 63:",
        "            self._applied_term = self._applied_term or log.term\n"
        "            self.applied_index = log.index\n            if not log.index & 63:",
        "§7: last included term",
    ),
    Mutant(
        "snapshot-counts-before-it-is-durable",
        "core/threads/snapshotter.py",
        "        began = self._node.runtime.now()\n        self._is_persisting = True\n",
        "        self._node.inbox.put(SnapshotTaken(captured, lambda: None))  # type: ignore[arg-type]\n"
        "        began = self._node.runtime.now()\n        self._is_persisting = True\n",
        "§7: only once the snapshot is written may the log before it go",
    ),
    Mutant(
        "one-entry-too-many-compacted",
        "core/shared/node_log.py",
        "        upto = min(upto, self.snapshot.index)\n",
        "        upto = min(upto, self.snapshot.index + 1)\n",
        "§7: what the snapshot covers, and no more",
    ),
    Mutant(
        "stale-snapshot-installed",
        "core/installing.py",
        "    if request.last_log_index > state.commit_index:\n",
        "    if request.last_log_index > 0:\n",
        "Figure 13, step 6: what we hold already must not be replaced by an older state",
    ),
    Mutant(
        "suffix-that-agrees-with-a-snapshot-dropped",
        "core/shared/state.py",
        "        if log.term_at(meta.index) == meta.term:\n",
        "        if log.term_at(meta.index) is None and meta.index < 0:\n",
        "Figure 13, step 6: retain log entries following it (hashicorp/raft drops what it has acknowledged)",
    ),
    Mutant(
        "suffix-that-contradicts-a-snapshot-kept",
        "core/shared/state.py",
        "        if log.term_at(meta.index) == meta.term:\n",
        "        if log.term_at(meta.index) is not None:\n",
        "Figure 13, step 7: discard the entire log unless the last included entry is there",
    ),
    Mutant(
        "installed-snapshot-not-restored",
        "core/threads/fsm_runner.py",
        "                self._fsm.restore(source)\n            self._stands_at(meta)\n",
        "                source.read()\n            self._stands_at(meta)\n",
        "Figure 13, step 8: reset the state machine using the snapshot's contents",
    ),
    Mutant(
        "state-restored-and-entries-applied-again",
        "core/threads/fsm_runner.py",
        "        if restored is not None:\n            self._stands_at(restored)\n",
        "        if restored is not None:\n            self._stands_at(restored)\n"
        "            if log.first_index:\n"
        "                self.applied_index = min(restored.index, log.first_index - 1)\n",
        "§7: what the snapshot covers is applied already, though the log may still hold it",
    ),
    Mutant(
        "peer-counted-beyond-its-snapshot",
        "core/threads/replicator.py",
        "        self._to_main(PeerMatched(session, meta.index))\n",
        "        self._to_main(PeerMatched(session, self._entries.last.index))\n",
        "Figure 13: a snapshot proves what it covers",
    ),
    Mutant(
        "snapshot-without-its-configuration",
        "core/shared/state.py",
        "            log.reset(position, meta.lineage)\n"
        "            self.configurations = Configurations.of_snapshot(meta.configuration, meta.configuration_index)\n",
        "            log.reset(position, meta.lineage)\n",
        "Figure 13, step 8: load the snapshot's cluster configuration",
    ),
    Mutant(
        "commit-index-on-disk-ahead-of-the-commit",
        "core/roles/appending.py",
        "        node.state.log.write_staged(node.state.commit_index)\n",
        "        node.state.log.write_staged(logs[-1].index)\n",
        "node_log.py: what is stored as committed is applied at the next start",
    ),
    Mutant(
        "foreign-log-believed-by-index-and-term",
        "core/shared/foreign_logs.py",
        "        return None if mark is None else _at(mark)\n",
        "        return None\n",
        "§5.3: Log Matching holds within one cluster, and every young one has entries 1 and 2 of terms 1 and 2",
    ),
    Mutant(
        "checksum-forgets-the-data",
        "core/rules/lineage.py",
        "    parts = [log.data if log.type is COMMAND and not log.extensions else _special(log) for log in logs]\n",
        '    parts = [b"" for log in logs]\n',
        "lineage.py: an entry counts with what it means",
    ),
    Mutant(
        "checksum-forgotten-at-a-restart",
        "core/shared/node_log.py",
        "        checksum.begin(self.snapshot, lineage)\n",
        '        checksum.begin(self.snapshot, b"")\n',
        "running_checksum.py: what a snapshot covers is known by its description alone",
    ),
    Mutant(
        "checksum-not-taken-back-with-the-entries",
        "core/shared/node_log.py",
        "            self.checksum.cut(first - 1)\n",
        "            self.checksum._points[-1] = self.checksum._points[-1]._replace(entry=first - 1)\n",
        "Figure 7: what a deposed leader left is replaced, and says nothing of the log after it",
    ),
]

_MEMBERS = [
    Mutant(
        "change-upon-a-configuration-that-is-gone",
        "core/rules/reconfiguration.py",
        "    if change.prev_index and change.prev_index != index:\n",
        "    if change.prev_index > index:\n",
        "hashicorp/raft: prevIndex, compare and set",
    ),
    Mutant(
        "change-answered-before-it-is-committed",
        "core/roles/membership_changes.py",
        "        self._leader.append_configuration(after, request.future)\n",
        "        self._leader.append_configuration(after, request.future)\n"
        "        request.future.try_set_result(None)\n",
        "dissertation §4.1: a change is complete once its entry is committed",
    ),
    Mutant(
        "configuration-not-rolled-back",
        "core/rpc_handlers.py",
        "        state.configurations = state.configurations.with_truncation(first)\n",
        "",
        "dissertation §4.1: a server that drops a configuration entry goes back to the one before",
    ),
    Mutant(
        "configuration-rolled-back-too-far",
        "core/rules/membership.py",
        "        return Configurations(configuration, index, self.latest, self.latest_index)\n",
        "        return Configurations(configuration, index, self.committed, self.committed_index)\n",
        "dissertation §4.1: the one before the latest, not the one before that",
    ),
    Mutant(
        "two-changes-in-flight",
        "core/roles/leader.py",
        "        return self._may_read() and configurations.latest_index == configurations.committed_index\n",
        "        return self._may_read() and configurations.latest_index > 0\n",
        "dissertation §4.1: one change at a time",
    ),
    Mutant(
        "change-before-an-entry-of-the-own-term",
        "core/roles/leader.py",
        "        return self._may_read() and configurations.latest_index == configurations.committed_index\n",
        "        return configurations.latest_index == configurations.committed_index\n",
        "the erratum to dissertation §4.1 (raft-dev, 2015): commit an own-term entry first",
    ),
    Mutant(
        "followers-keep-the-configuration-they-began-with",
        "core/rpc_handlers.py",
        "        state.take_configurations(special)\n",
        "        pass\n",
        "dissertation §4.1: a configuration is used as soon as it is in the log",
    ),
    Mutant(
        "restart-forgets-changes-of-members",
        "core/shared/state.py",
        "    if not log.first_index:\n        return found\n",
        "    if not log.first_index or snapshot is not None:\n        return found\n",
        "dissertation §4.1: the latest configuration in the log, not the snapshot's",
    ),
    Mutant(
        "nonvoters-count-for-the-commit",
        "core/roles/committing.py",
        "        for voter in state.configuration.voters:\n",
        "        for voter in state.configuration.servers:\n",
        "dissertation §4.2.1: nonvoting members are not counted for majorities",
    ),
    Mutant(
        "nonvoters-keep-a-leader-in-office",
        "core/roles/peers.py",
        "        for voter in self._node.state.configuration.voters:\n",
        "        for voter in self._node.state.configuration.servers:\n",
        "dissertation §4.2.1, §6.2: a majority of the voters (hashicorp/raft counted nonvoters)",
    ),
    Mutant(
        "leader-that-is-no-voter-counts-itself",
        "core/roles/committing.py",
        "        matched = []\n",
        "        matched = [] if state.is_voter else [self.written] * 2\n",
        "dissertation §4.2.2: a leader that removes itself does not count itself in majorities",
    ),
    Mutant(
        "removed-leader-stays",
        "core/roles/leader.py",
        "        if node.state.is_voter:\n            return\n        removed",
        "        if node.state.configuration.servers:\n            return\n        removed",
        "dissertation §4.2.2: it steps down once the configuration without it is committed",
    ),
    Mutant(
        "match-index-kept-for-a-server-that-comes-again",
        "core/roles/peers.py",
        "            peer = self.by_id.pop(id)\n            self._publish_sessions()",
        "            peer = self.by_id[id]\n            self._publish_sessions()",
        "sessions.py: facts of another membership spell are dropped (hashicorp/raft, repl goroutines)",
    ),
    Mutant(
        "majority-of-the-committed-configuration",
        "core/roles/committing.py",
        "        for voter in state.configuration.voters:\n",
        "        for voter in state.configurations.committed.voters:\n",
        "dissertation §4.1: a configuration is used as soon as it is in the log, for its own entry, too",
    ),
]

_READS_AND_TRANSFERS = [
    Mutant(
        "read-without-a-round",
        "core/roles/read_rounds.py",
        "        confirmed = majority_contact(self._contacts())\n",
        "        confirmed = inf\n",
        "dissertation §6.4, step 3: a leader may have been deposed without knowing",
    ),
    Mutant(
        "read-confirmed-by-an-earlier-answer",
        "core/roles/read_rounds.py",
        "        confirmed = majority_contact(self._contacts())\n",
        "        confirmed = majority_contact(self._contacts()) + self._node.config.leader_lease_timeout\n",
        "dissertation §6.4, step 3: the round begins after the question",
    ),
    Mutant(
        "read-before-an-entry-of-the-own-term",
        "core/roles/read_rounds.py",
        "        if may_read:\n",
        "        if may_read is not None:\n",
        "dissertation §6.4, step 1: a new leader's commit index may be behind",
    ),
    Mutant(
        "new-leader-reads-and-changes-at-once",
        "core/roles/leader.py",
        "        return self._node.state.commit_index >= self._commits.first_of_term and",
        "        return self._node.state.commit_index >= 0 and",
        "dissertation §6.4, step 1, and the erratum to §4.1: not before an entry of its own term is committed",
    ),
    Mutant(
        "read-that-does-not-wait-for-the-state-machine",
        "core/threads/fsm_runner.py",
        "            if read.target > self.applied_index:\n                later.append(read)\n",
        "            if read.target > self.applied_index + 1_000_000:\n                later.append(read)\n",
        "dissertation §6.4, step 4: wait until the state machine has got that far",
    ),
    Mutant(
        "read-answered-with-a-backup-right-behind-it",
        "core/threads/fsm_runner.py",
        "        if self.is_on_trial or self._fsm_log.snapshot.index > self.applied_index:\n",
        "        if self._fsm_log.snapshot.index > self.applied_index:\n",
        "docs/reads.md: who looks after the answer finds no backup that the server had begun to restore",
    ),
    Mutant(
        "read-answered-with-a-snapshot-right-behind-it",
        "core/threads/fsm_runner.py",
        "        if self.is_on_trial or self._fsm_log.snapshot.index > self.applied_index:\n",
        "        if self.is_on_trial:\n",
        "docs/reads.md: a leader's snapshot may be a backup that is never committed",
    ),
    Mutant(
        "read-at-the-own-commit-index",
        "core/threads/reads.py",
        '            return ReadTimeoutError("no leader is known")\n',
        '            return ReadTimeoutError("no leader is known")\n'
        "        if node.state.role is not RaftState.LEADER:\n            return node.state.commit_index\n",
        "dissertation §6.4: a follower asks the leader",
    ),
    Mutant(
        "commands-refused-for-good-after-a-transfer",
        "core/roles/transfer.py",
        "        self._node.notifier.fail([future], lambda: TransferFailedError(text))\n        self._clear()\n",
        "        self._node.notifier.fail([future], lambda: TransferFailedError(text))\n        self._deadline = inf\n",
        "hashicorp/raft: leadershipTransferInProgress was left set after a failed transfer",
    ),
]

MUTANTS: tuple[Mutant, ...] = (
    *_ELECTIONS,
    *_LOGS,
    *_COMMITMENT,
    *_FUTURES,
    *_APPLYING,
    *_PASSING_ON,
    *_SNAPSHOTS,
    *_MEMBERS,
    *_READS_AND_TRANSFERS,
    *BY_KIND,
    *UNSEEN,
    *UNSEEN_TOO,
    *LEASES,
)
