"""Mutants of the commit index and how followers learn it.

These changes are left out because another layer makes them harmless:

- Accepting a lower match index: the commit index never decreases.
- A follower alone committing more than a request proved: the leader never sends a higher commit index.
- Accepting a response to an earlier leadership of the same server: a match index counts only from the first
  entry of the current term.
"""

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "earlier-term-committed-by-counting",
        "core/rules/commitment.py",
        "    if on_a_majority < first_of_term:\n        return current\n",
        "",
        "§5.4.2, Figure 8: a leader counts replicas only for entries of its own term",
    ),
    Mutant(
        "commit-quorum-too-small",
        "core/rules/commitment.py",
        "    on_a_majority = sorted(matched)[(len(matched) - 1) // 2]",
        "    on_a_majority = sorted(matched)[(len(matched) + 1) // 2]",
        "Figure 2, Rules for Servers, Leaders: a majority of matchIndex[i] >= N",
    ),
    Mutant(
        "leader-counts-itself-before-fsync",
        "core/leader/append.py",
        "        node.state.log.write_staged(node.state.commit_index)\n",
        '        node.spawn("flush", lambda: node.state.log._store.store_logs(logs))\n',
        "dissertation §10.2.1: the leader counts itself only after its own write is durable",
        threads=True,
    ),
    Mutant(
        "match-index-from-peer-last-index",
        "core/replication/append_entries.py",
        "                self._to_main(\n"
        "                    PeerMatched(replication, request.prev_log_entry + "
        "len(request.entries), round_trip_s)\n"
        "                )",
        "                self._to_main(PeerMatched(replication, response.last_log, round_trip_s))",
        "Figure 2: matchIndex covers only replicated entries; the rest of the peer's log may be stale (etcd "
        "#5571)",
    ),
    Mutant(
        "rejection-counted-as-match",
        "core/replication/append_entries.py",
        "            if response.success and (\n",
        "            if response and (\n",
        "Figure 2, Rules for Servers, Leaders: matchIndex advances only on success",
        also=(
            # Start after the no-op, as in Figure 2, so that the first request is rejected.
            Edit(
                "core/replication/progress.py",
                "self.next = self._first = replication.next_index\n",
                "self.next = self._first = log.last.index + 2\n",
            ),
        ),
    ),
    Mutant(
        "match-index-from-next-index",
        "core/replication/append_entries.py",
        "                self._to_main(\n"
        "                    PeerMatched(replication, request.prev_log_entry + "
        "len(request.entries), round_trip_s)\n"
        "                )",
        "                self._to_main(PeerMatched(replication, replication.next_index - 1, round_trip_s))",
        "Figure 2: matchIndex is what the response confirms, which may be less than nextIndex - 1",
        threads=True,
    ),
    Mutant(
        "old-pipeline-responses-accepted",
        "core/replication/replicator.py",
        "        stream, handler = PipelineState(), self._responses\n",
        "        stream, handler = PipelineState(), self._responses\n"
        '        stream.responses = self._window.__dict__.setdefault("responses", stream.responses)\n',
        "a late response on a closed pipeline is attributed to the new pipeline (tikv/raft-rs #571)",
        threads=True,
    ),
    Mutant(
        "old-pipeline-requests-kept",
        "core/replication/replicator.py",
        "        stream, handler = PipelineState(), self._responses\n",
        "        stream, handler = PipelineState(), self._responses\n"
        '        stream.outstanding = self._window.__dict__.setdefault("outstanding", stream.outstanding)\n',
        "responses on a new pipeline are matched to requests that were sent on the failed pipeline",
        threads=True,
    ),
    Mutant(
        "follower-commits-unverified-entries",
        "core/rpc_handlers.py",
        "request.leader_commit_index, last_verified)",
        "request.leader_commit_index, log.last.index)",
        "Figure 2, AppendEntries, step 5: the commit index is capped at the last new entry",
        also=(
            Edit(
                "core/replication/append_entries.py", "        commit = min(commit, prev + len(logs))\n", ""
            ),
        ),
    ),
    Mutant(
        "request-commit-index-not-capped",
        "core/replication/append_entries.py",
        "        commit = min(commit, prev + len(logs))\n",
        "",
        "hashicorp/raft followers trust leaderCommit, so the leader caps it at the request's last entry",
    ),
    Mutant(
        "restart-commits-entire-log",
        "core/state/node_state.py",
        "        self.configurations = _read_configurations(log_store, self.log, snapshot)\n",
        "        self.configurations = _read_configurations(log_store, self.log, snapshot)\n"
        "        self.commit_index = self.log.last.index\n",
        "Figure 2: a stored entry is not necessarily committed",
    ),
    Mutant(
        "commit-index-sent-only-with-entries",
        "core/replication/replicator.py",
        "            if leadership.commit_index > progress.commit_sent:\n",
        "            if leadership.commit_index > progress.next:\n",
        "§5.3: followers must learn the commit index even if no further command arrives",
    ),
    Mutant(
        "replicator-notified-before-append",
        "core/leader/append.py",
        "        size = node.state.log.stage(logs)\n",
        "        for peer in self._peers.by_id.values():\n"
        "            peer.replicator.notify()\n"
        "        size = node.state.log.stage(logs)\n",
        "docs/design/threads.md: a producer changes the state before it notifies the consumer",
        also=(
            Edit(
                "core/leader/append.py",
                "            replicator = peer.replicator\n",
                "            continue\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "inline-send-without-token",
        "core/replication/replicator.py",
        "size >= LARGE_BATCH_BYTES or not self._token.try_acquire():",
        "size >= LARGE_BATCH_BYTES:",
        "docs/design/threads.md: only the holder of the send token may use the pipeline",
        threads=True,
    ),
    Mutant(
        "replicator-does-not-wait-for-token",
        "core/replication/flow_control.py",
        "        if not self.try_acquire():\n"
        "            self._is_wanted = True\n"
        "            while not self.try_acquire():\n"
        "                events.append(self._inbox.take())\n"
        "            self._is_wanted = False\n",
        "        self.try_acquire()\n",
        "docs/design/threads.md: only the holder of the send token may use the pipeline",
        threads=True,
    ),
    Mutant(
        "token-released-without-wakeup",
        "core/replication/flow_control.py",
        "        if self._is_wanted:\n            self._inbox.put(_TokenReleased())\n",
        "",
        "docs/design/threads.md: releasing the send token wakes the replicator that waits for it",
        threads=True,
    ),
    Mutant(
        "inline-send-leaves-replicator-asleep",
        "core/leader/append.py",
        'elif when == "later":',
        "elif False:",
        "§5.3: followers must learn the commit index even if no further command arrives",
        threads=True,
    ),
    Mutant(
        "stored-commit-index-too-high",
        "core/leader/append.py",
        "        node.state.log.write_staged(node.state.commit_index)\n",
        "        node.state.log.write_staged(logs[-1].index)\n",
        "a server applies entries up to the stored commit index at startup, so that index must be committed",
    ),
    Mutant(
        "commit-quorum-too-large",
        "core/rules/commitment.py",
        "    on_a_majority = sorted(matched)[(len(matched) - 1) // 2]\n",
        "    on_a_majority = sorted(matched)[max((len(matched) - 1) // 2 - 1, 0)]\n",
        "nothing is committed while a minority is down",
    ),
    Mutant(
        "returning-peer-does-not-wake-replicator",
        "core/replication/heartbeat.py",
        "            self._failures = 0\n            self._on_reachable()\n",
        "            self._failures = 0\n",
        "a peer that becomes reachable again does not catch up until the next command",
    ),
    Mutant(
        "lost-commit-index-not-detected",
        "core/replication/heartbeat.py",
        "response.last_log < acknowledged or 0 < response.hint_index <= known_commit",
        "response.last_log < acknowledged",
        "a restarted peer that has every entry but has lost its commit index is not sent it again",
    ),
    Mutant(
        "probe-omits-commit-index",
        "core/replication/append_entries.py",
        "        commit = min(commit, prev + len(logs))\n        request",
        "        commit = min(commit, prev + len(logs)) if logs else 0\n        request",
        "a returning peer that needs no entries does not learn the commit index",
    ),
]
