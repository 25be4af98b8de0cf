"""Mutants of sending entries to followers, flow control and heartbeats.

These changes are left out because another layer makes them harmless:

- Continuing after a broken stream without rewinding: the replicator probes first.
"""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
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
        "    if request.term < state.hard_state.term:",
        "    if request.term < state.hard_state.term and request.header.id == node.id:",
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
        "    missing = list(request.entries[stored_count:])\n",
        "    missing = list(request.entries)\n",
        "Figure 2, AppendEntries, step 3: only an entry that conflicts is deleted (etcd, LogCabin tests)",
    ),
    Mutant(
        "truncation-below-the-commit-index",
        "core/rpc_handlers.py",
        "    missing = list(request.entries[stored_count:])\n",
        "    missing = list(request.entries)\n",
        "hashicorp/raft E8: nothing keeps truncation above the commit index",
        also=(
            Edit(
                "core/rpc_handlers.py",
                "        if missing[0].index <= state.commit_index:\n            return _reject_conflict",
                "        if missing[0].index < 1:\n            return _reject_conflict",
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
                "        rpc.respond(rpc_handlers.handle_request(node, rpc.request))",
                "        rpc.respond(rpc_handlers.handle_request(node, rpc.request))\n"
                "        if node.state.log._unwritten:\n"
                "            node.state.log.write_staged()",
            ),
        ),
    ),
    Mutant(
        "part-of-a-batch-acknowledged-as-a-whole",
        "core/rpc_handlers.py",
        "        error = _store_missing(node, request, missing, commit)\n",
        "        error = _store_missing(node, request, missing[:8], commit)\n",
        "Figure 2, AppendEntries, step 4: append any new entries, all of them",
    ),
    Mutant(
        "entries-encoded-anew",
        "core/rpc_handlers.py",
        "    missing = list(request.entries[stored_count:])\n",
        "    missing = [\n"
        "        Log(e.index, e.term, e.type, e.data, e.extensions, node.runtime.wall_time_ns())\n"
        "        for e in request.entries[stored_count:]\n"
        "    ]\n",
        "log.py: an entry is encoded once, by the leader that appends it; §5.3: identical logs",
    ),
    Mutant(
        "entries-labelled-with-the-live-term",
        "core/leader/append.py",
        "        term = self._leadership.term\n        now",
        "        term = self._node.state.hard_state.term\n        now",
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
        "core/leader/leader.py",
        "        return self._appender.append([self._appender.first_entry()], [None])",
        "        return None",
        "§8: a leader commits a no-op at the start of its term",
    ),
    Mutant(
        "rejected-request-never-steps-back",
        "core/replication/progress.py",
        "        return next_index_after_hint(rejected, agreement)\n",
        "        return min(rejected, response.last_log + 1)\n",
        "§5.3: the leader decrements nextIndex and retries",
    ),
    Mutant(
        "deposed-leader-shows-a-mix-of-two-logs",
        "core/replication/append_entries.py",
        "        if not self._replication.alive:\n            return None\n        self.needs_snapshot =",
        "        self.needs_snapshot =",
        "hashicorp/raft D16: prev read before and entries after the suffix was replaced",
        also=(
            Edit(
                "core/replication/append_entries.py",
                "        if not self._replication.may_send(self._runtime.now(), "
                "leadership.config.election_timeout):\n",
                "        may_send = self._replication.may_send(self._runtime.now(), "
                "leadership.config.election_timeout)\n"
                "        if self._replication.alive and not may_send:\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "answered-requests-stay-in-flight",
        "core/replication/append_entries.py",
        "        self._replication.in_flight = len(stream.outstanding)\n        now = self._runtime.now()\n",
        "        now = self._runtime.now()\n",
        "7: a number is set where requests go out and not where answers come in",
    ),
    Mutant(
        "returning-peer-asked-only-if-it-lacks-entries",
        "core/replication/replicator.py",
        "                    if not self._window.in_flight:\n"
        "                        self._back_to_probing()\n",
        "                    if not self._window.in_flight and self._progress.next <= "
        "self._entries.last.index:\n"
        "                        self._back_to_probing()\n",
        "6: a peer that had everything and restarts is not told the last commit until a command comes",
    ),
    Mutant(
        "bytes-of-a-forgotten-window-stay-counted",
        "core/replication/flow_control.py",
        "        self.in_flight.clear()\n        self._bytes = 0\n",
        "        self.in_flight.clear()\n",
        "7: each broken stream leaks its bytes, until that peer gets only one request at a time",
    ),
    Mutant(
        "requests-of-a-closed-stream-stay-in-flight",
        "core/replication/replicator.py",
        "        self._replication.in_flight = 0\n",
        "",
        "7: status shows requests in flight to a peer for which nothing is under way",
    ),
    Mutant(
        "checksum-of-a-later-piece-sent-with-a-repeated-one",
        "core/replication/append_entries.py",
        "prev_checksum = value if index == prev.index else checksum.at(prev.index)",
        "prev_checksum = value if index >= prev.index else checksum.at(prev.index)",
        "1: a follower that is served from the store and needs a piece again is taken for one of "
        "another cluster",
    ),
    Mutant(
        "failed-heartbeats-never-forgiven",
        "core/replication/heartbeat.py",
        "                self._observe(ResumedHeartbeatObservation(replication.peer.id))\n"
        "            self._failures = 0\n",
        "                self._observe(ResumedHeartbeatObservation(replication.peer.id))\n",
        "4: a peer that was away once gets heartbeats so seldom that an idle leader who needs it "
        "loses its lease",
    ),
    Mutant(
        "heartbeats-count-as-answers-to-entries",
        "core/replication/flow_control.py",
        "        return max(self.in_flight[0].at, self.last_response_at)\n",
        "        return max(self.in_flight[0].at, self.last_response_at, self._replication.contact)\n",
        "6: a server that was away for a moment never gets the last entries that were lost on their "
        "way to it",
    ),
]
