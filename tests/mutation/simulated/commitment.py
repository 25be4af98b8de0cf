"""Mutants of the commit index and how followers learn it.

These changes are left out because another layer makes them harmless:

- Accepting a lower match index: the commit index never decreases.
- A follower alone committing more than a request proved: the leader never sends a higher commit index.
- Accepting a response to an earlier leadership of the same server: a match index counts only from the first
  entry of the current term.
"""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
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
        "core/leader/append.py",
        "        node.state.log.write_staged(node.state.commit_index)\n",
        '        node.spawn("flush", lambda: node.state.log._store.store_logs(logs))\n',
        "dissertation §10.2.1: the leader counts itself only after its own write",
        threads=True,
    ),
    Mutant(
        "match-taken-from-the-end-of-the-peers-log",
        "core/replication/append_entries.py",
        "                self._to_main(\n"
        "                    PeerMatched(replication, request.prev_log_entry + "
        "len(request.entries), round_trip_s)\n"
        "                )",
        "                self._to_main(PeerMatched(replication, response.last_log, round_trip_s))",
        "Figure 2: matchIndex is known to be replicated; the rest of a log may be leftovers (etcd #5571)",
    ),
    Mutant(
        "refusal-counted-as-a-match",
        "core/replication/append_entries.py",
        "            is_awaited = replication.record_response(sent_at)\n            if response.success:\n",
        "            is_awaited = replication.record_response(sent_at)\n            if response:\n",
        "Figure 2, Rules for Servers, Leaders: matchIndex moves if successful (hashicorp/raft C18)",
        also=(
            # Behind the no-op, as Figure 2 has it; ours begins at what is known to be committed.
            Edit(
                "core/replication/progress.py",
                "self.next = self._first = replication.next_index\n",
                "self.next = self._first = log.last.index + 2\n",
            ),
        ),
    ),
    Mutant(
        "match-taken-from-what-was-sent-since",
        "core/replication/append_entries.py",
        "                self._to_main(\n"
        "                    PeerMatched(replication, request.prev_log_entry + "
        "len(request.entries), round_trip_s)\n"
        "                )",
        "                self._to_main(PeerMatched(replication, replication.next_index - 1, round_trip_s))",
        "Figure 2: matchIndex is what this answer proves (nextIndex - 1 is a classic of students' Rafts)",
        threads=True,
    ),
    Mutant(
        "answers-of-an-older-stream-taken",
        "core/replication/replicator.py",
        "        stream, handler = PipelineState(), self._responses\n",
        "        stream, handler = PipelineState(), self._responses\n"
        '        stream.responses = self._window.__dict__.setdefault("answers", stream.responses)\n',
        "hashicorp/raft D13, tikv/raft-rs #571: a late answer of an old session is taken for the new one's",
        threads=True,
    ),
    Mutant(
        "answers-matched-to-requests-of-a-broken-stream",
        "core/replication/replicator.py",
        "        stream, handler = PipelineState(), self._responses\n",
        "        stream, handler = PipelineState(), self._responses\n"
        '        stream.unanswered = self._window.__dict__.setdefault("unanswered", stream.unanswered)\n',
        "hashicorp/raft D10: what was on its way on a broken pipeline is not the next one's",
        threads=True,
    ),
    Mutant(
        "follower-commits-more-than-was-proved",
        "core/rpc_handlers.py",
        "    last_verified = request.prev_log_entry + len(request.entries)\n",
        "    last_verified = state.log.last.index\n",
        "hashicorp/raft E10; Figure 2, AppendEntries, step 5: the index of the last *new* entry",
        also=(
            Edit(
                "core/replication/append_entries.py", "        commit = min(commit, prev + len(logs))\n", ""
            ),
        ),
    ),
    Mutant(
        "request-names-more-commits-than-it-proves",
        "core/replication/append_entries.py",
        "        commit = min(commit, prev + len(logs))\n",
        "",
        "etcd: a message's commit is at most what it proves; hashicorp followers believe it (E10)",
    ),
    Mutant(
        "everything-stored-counts-as-committed-after-a-restart",
        "core/state/node_state.py",
        "        self.configurations = _read_configurations(log_store, self.log, snapshot)\n",
        "        self.configurations = _read_configurations(log_store, self.log, snapshot)\n"
        "        self.commit_index = self.log.last.index\n",
        "Figure 2: commitIndex is volatile; hashicorp/raft J6",
    ),
    Mutant(
        "commit-news-only-with-entries",
        "core/replication/replicator.py",
        "            if leadership.commit_index > progress.commit_sent:\n",
        "            if leadership.commit_index > progress.next:\n",
        "§5.3: followers learn of the commit with the next message, also when nobody writes any more",
    ),
    Mutant(
        "poke-before-the-entries-are-there",
        "core/leader/append.py",
        "        size = node.state.log.stage(logs)\n",
        "        for peer in self._peers.by_id.values():\n"
        "            peer.replicator.poke()\n"
        "        size = node.state.log.stage(logs)\n",
        "docs/design/threads: a poke says that there is news already",
        also=(
            Edit(
                "core/leader/append.py",
                "            if peer.replicator.try_send_inline(logs, size, before, started_at)\n",
                "            if not peer\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "two-threads-on-one-stream",
        "core/replication/replicator.py",
        " or not self._token.try_acquire():\n            self._wakeup.poke()\n",
        ":\n            self._wakeup.poke()\n",
        "docs/design/threads: who works on a stream has the turn",
        threads=True,
    ),
    Mutant(
        "turn-not-waited-for",
        "core/replication/flow_control.py",
        "        if not self.try_acquire():\n"
        "            self._is_wanted = True\n"
        "            while not self.try_acquire():\n"
        "                events.append(self._inbox.take())\n"
        "            self._is_wanted = False\n",
        "        self.try_acquire()\n",
        "docs/design/threads: who works on a stream has the turn",
        threads=True,
    ),
    Mutant(
        "turn-given-back-in-silence",
        "core/replication/flow_control.py",
        "        if self._is_wanted:\n            self._inbox.put(_TokenReleased())\n",
        "",
        "docs/design/threads: publish first, look second, on either side",
        threads=True,
    ),
    Mutant(
        "nobody-looks-for-the-answer",
        "core/replication/replicator.py",
        "        return is_sent and self._wakes_at > now + min(commit_timeout, self._window.timeout / 4)\n",
        "        return False\n",
        "§5.3: followers learn of the commit with the next message, also when nobody writes any more",
        threads=True,
    ),
    Mutant(
        "commit-index-on-disk-ahead-of-the-commit",
        "core/leader/append.py",
        "        node.state.log.write_staged(node.state.commit_index)\n",
        "        node.state.log.write_staged(logs[-1].index)\n",
        "node_log.py: what is stored as committed is applied at the next start",
    ),
    Mutant(
        "commit-asks-for-one-voter-too-many",
        "core/rules/commitment.py",
        "    on_a_majority = sorted(matched)[(len(matched) - 1) // 2]\n",
        "    on_a_majority = sorted(matched)[max((len(matched) - 1) // 2 - 1, 0)]\n",
        "2: the same for commits",
    ),
    Mutant(
        "who-comes-back-is-told-at-the-next-command",
        "core/replication/heartbeat.py",
        "            self._failures = 0\n            self._on_reachable()\n",
        "            self._failures = 0\n",
        "6: the next command wakes the other thread as well",
    ),
    Mutant(
        "who-forgot-the-last-commit-looks-as-before",
        "core/replication/heartbeat.py",
        "response.last_log < acknowledged or 0 < response.hint_index <= known_commit",
        "response.last_log < acknowledged",
        "6: whoever has all entries has everything",
    ),
    Mutant(
        "first-question-after-a-return-names-no-commit",
        "core/replication/append_entries.py",
        "        commit = min(commit, prev + len(logs))\n        request",
        "        commit = min(commit, prev + len(logs)) if logs else 0\n        request",
        "6: 'a question without entries commits nothing'",
    ),
]
