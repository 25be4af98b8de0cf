"""Mutants of sending entries to followers, flow control and heartbeats.

These changes are left out because another layer makes them harmless:

- Continuing after a broken stream without rewinding: the replicator probes first.
"""

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "prev-log-term-not-checked",
        "core/rpc_handlers.py",
        "    return prev == 0 or log.term_at(prev) == request.prev_log_term",
        "    return prev == 0 or log.term_at(prev) is not None",
        "Figure 2, AppendEntries, step 2: the previous entry must have the term prevLogTerm",
    ),
    Mutant(
        "missing-prev-entry-accepted",
        "core/rpc_handlers.py",
        "    return prev == 0 or log.term_at(prev) == request.prev_log_term",
        "    return prev == 0 or log.term_at(prev) in (None, request.prev_log_term)",
        "Figure 2, AppendEntries, step 2: the log must contain an entry at prevLogIndex",
    ),
    Mutant(
        "stale-term-append-accepted",
        "core/rpc_handlers.py",
        "    if request.term < state.hard_state.term or",
        "    if request.term < state.hard_state.term and request.header.id == node.id or",
        "Figure 2, AppendEntries, step 1: a request from an earlier term is rejected",
    ),
    Mutant(
        "conflicting-suffix-kept",
        "core/rules/replication.py",
        "        if entry.index > last_index or term_at(entry.index) != entry.term:",
        "        if entry.index > last_index:",
        "Figure 2, AppendEntries, step 3: a conflicting entry and all later entries are deleted",
    ),
    Mutant(
        "duplicate-request-truncates-log",
        "core/rpc_handlers.py",
        "missing = request.entries[stored_count:]\n",
        "missing = request.entries\n",
        "Figure 2, AppendEntries, step 3: only a conflict causes a truncation",
    ),
    Mutant(
        "truncation-below-commit-index",
        "core/rpc_handlers.py",
        "missing = request.entries[stored_count:]\n",
        "missing = request.entries\n",
        "a follower must never truncate committed entries",
        also=(
            Edit(
                "core/rpc_handlers.py",
                "        if missing[0].index <= state.commit_index:\n            return _reject_conflict",
                "        if missing[0].index < 1:\n            return _reject_conflict",
            ),
        ),
    ),
    Mutant(
        "entries-acknowledged-before-fsync",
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
                "        rpc.respond(rpc_handlers.handle_request(node, rpc.request))",
                "        rpc.respond(rpc_handlers.handle_request(node, rpc.request))\n"
                "        if node.state.log._unwritten:\n"
                "            node.state.log.write_staged()",
            ),
        ),
    ),
    Mutant(
        "partial-append-acknowledged",
        "core/rpc_handlers.py",
        "node, list(missing), commit)",
        "node, list(missing[:8]), commit)",
        "Figure 2, AppendEntries, step 4: all new entries are appended",
    ),
    Mutant(
        "follower-reencodes-entries",
        "core/rpc_handlers.py",
        "list(missing)",
        "[Log(e.index, e.term, e.type, e.data, e.extensions, node.runtime.wall_time_ns()) for e in missing]",
        "§5.3: logs are identical, so only the leader that appends an entry encodes it",
    ),
    Mutant(
        "entries-appended-with-latest-term",
        "core/leader/append.py",
        "        term = self._leadership.term\n        now",
        "        term = self._node.state.hard_state.term\n        now",
        "a leader appends entries of a term that it does not lead (hashicorp/raft #695)",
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
        "no-op-not-appended",
        "core/leader/leader.py",
        "        self._appender.append([self._appender.first_entry()], [None])",
        "        return None",
        "§8: a leader commits a no-op at the start of its term",
    ),
    Mutant(
        "next-index-not-decremented",
        "core/replication/progress.py",
        "        return next_index_after_hint(rejected, agreement)\n",
        "        return min(rejected, response.last_log + 1)\n",
        "§5.3: after a rejection, the leader decrements nextIndex and retries",
    ),
    Mutant(
        "former-leader-sends-mixed-log",
        "core/replication/append_entries.py",
        "        if not self._replication.alive:\n            return None\n        self.needs_snapshot =",
        "        self.needs_snapshot =",
        "a former leader reads the previous entry before its log is truncated, and the entries afterward",
        also=(
            Edit(
                "core/replication/append_entries.py",
                "        if not self._replication.may_send():\n",
                "        if self._replication.alive and not self._replication.may_send():\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "in-flight-count-not-decremented",
        "core/replication/append_entries.py",
        "        self._replication.in_flight = len(stream.outstanding)\n        now = self._runtime.now()\n",
        "        now = self._runtime.now()\n",
        "the in-flight count is updated when a request is sent, but not when its response arrives",
    ),
    Mutant(
        "up-to-date-peer-not-probed",
        "core/replication/replicator.py",
        "                    if not self._window.in_flight:\n"
        "                        self._back_to_probing()\n",
        "                    if not self._window.in_flight and self._progress.next <= "
        "self._entries.last.index:\n"
        "                        self._back_to_probing()\n",
        "a restarted peer that has every entry does not learn the commit index until the next command",
    ),
    Mutant(
        "send-window-bytes-leak",
        "core/replication/flow_control.py",
        "        self.in_flight.clear()\n        self._bytes = 0\n",
        "        self.in_flight.clear()\n",
        "each failed pipeline leaks its bytes, until the peer gets only one request at a time",
    ),
    Mutant(
        "in-flight-count-kept-after-close",
        "core/replication/replicator.py",
        "        self._replication.in_flight = 0\n",
        "",
        "the status shows requests in flight to a peer whose pipeline is closed",
    ),
    Mutant(
        "resent-entries-get-later-checksum",
        "core/replication/append_entries.py",
        "prev_checksum = value if index == prev.index else checksum.at(prev.index)",
        "prev_checksum = value if index >= prev.index else checksum.at(prev.index)",
        "a follower that needs entries resent from the log store is mistaken for a member of another cluster",
    ),
    Mutant(
        "heartbeat-backoff-never-reset",
        "core/replication/heartbeat.py",
        "                self._observe(ResumedHeartbeatObservation(replication.peer.id))\n"
        "            self._failures = 0\n",
        "                self._observe(ResumedHeartbeatObservation(replication.peer.id))\n",
        "a peer that was once unreachable gets so few heartbeats that an idle leader loses its quorum",
    ),
    Mutant(
        "heartbeats-mask-lost-entries",
        "core/replication/flow_control.py",
        "        return max(self.in_flight[0].at, self.last_response_at)\n",
        "        return max(self.in_flight[0].at, self.last_response_at, self._replication.contact)\n",
        "entries that were lost during a brief outage are never resent, because heartbeats succeed",
    ),
]
