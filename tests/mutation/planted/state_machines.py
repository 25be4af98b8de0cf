"""Mutants of the key-value store, command deduplication and the check against reusing a state machine."""

from .suite import Suite

FSM_REUSE = Suite(
    "a state machine never applies a command twice, even if the application passes it to another server",
    ("tests/integration/lifecycle/test_fsm_reuse.py",),
    (
        (
            "used-fsm-accepted",
            "core/state/fsm_users.py",
            "if is_changed:",
            "if False:",
        ),
        (
            "wrapped-fsm-not-recognized",
            "core/state/fsm_users.py",
            "return inner if isinstance(inner, FSM) else fsm",
            "return fsm",
        ),
        (
            "fsm-shared-by-two-servers",
            "core/state/fsm_users.py",
            "    _users[id(fsm)] = server\n",
            "",
        ),
    ),
)

KEY_VALUE_STORE = Suite(
    "a session's commands are applied exactly once, and each grant belongs to one session",
    (
        "tests/unit/store/_sessions/test_sessions.py",
        "tests/unit/store/_keys/test_locks_and_queues.py",
        "tests/unit/store/_keys/test_store.py",
    ),
    (
        (
            "duplicate-command-applied",
            "store/_retries/session_table.py",
            "if do.number < session.next:",
            "if do.number < session.next - 1:",
        ),
        (
            "command-gap-accepted",
            "store/_retries/session_table.py",
            "if do.number > session.next:",
            "if do.number > session.next + 1:",
        ),
        (
            "session-continues-after-restore",
            "store/_retries/session_table.py",
            "if session is None or do.answered_below > session.next:",
            "if session is None:",
        ),
        (
            "session-results-unbounded",
            "store/_retries/session_table.py",
            "if len(self._old) + len(self._new) >= MAX_RESULTS or is_too_large:",
            "if False:",
        ),
        (
            "result-limit-depends-on-batching",
            "store/_retries/session_table.py",
            "return len(self._new) == _RECENT_RESULTS and self._new[0].result is None",
            "return False",
        ),
        (
            "unacknowledged-result-dropped",
            "store/_retries/session_table.py",
            "for _ in range(min(answered_below, self.next) - first):",
            "for _ in range(min(answered_below + 1, self.next) - first):",
        ),
        (
            "former-leader-ends-session",
            "store/_sessions/sessions.py",
            "if (term and term != log.term) or",
            "if",
        ),
        (
            "session-end-not-notified",
            "store/_sessions/sessions.py",
            "        if notify is not None:",
            "        if False:",
        ),
        (
            "session-survives-failed-command",
            "store/_sessions/sessions.py",
            "        ended = self._end(log.index, 0, log)",
            "        ended = None",
        ),
        (
            "raw-state-parsed-as-sessions",
            "_fsm/prefixes.py",
            "self._sink.write(self._prefix + first if first.startswith(self._mark) else first)",
            "self._sink.write(first)",
        ),
        (
            "fencing-token-from-ticket",
            "store/_keys/locks_and_queues.py",
            "self.granted[ticket] = _GrantState(requester, item, index)",
            "self.granted[ticket] = _GrantState(requester, item, ticket)",
        ),
        (
            "last-waiter-granted-first",
            "store/_keys/locks_and_queues.py",
            "self.waiters.popitem(last=False)",
            "self.waiters.popitem()",
        ),
        (
            "grant-to-ending-session",
            "store/_keys/locks_and_queues.py",
            "self._end_ticket(name, ticket, session, index, False, version, SESSION_ENDED)\n        for",
            "self._end_ticket(name, ticket, session, index, False, version, SESSION_ENDED)\n"
            "            for granted in self._semaphores[name].grant_available(index):\n"
            "                self._record_grant(name, granted, self._semaphores[name].granted[granted])\n"
            "        for",
        ),
        (
            "requeue-keeps-attempt-count",
            "store/_keys/locks_and_queues.py",
            "grant.item.content, grant.item.attempt + 1",
            "grant.item.content, grant.item.attempt",
        ),
        (
            "idle-semaphore-not-deleted",
            "store/_keys/locks_and_queues.py",
            "if semaphore.is_idle():",
            "if False:",
        ),
        (
            "conflicting-write-partly-applied",
            "store/_keys/store.py",
            "                return _conflict(mismatches)",
            "                puts = {key: value for key, value in puts.items() if key not in mismatches}",
        ),
        (
            "ephemeral-key-keeps-old-owner",
            "store/_keys/table.py",
            "            if old[2] != session:\n                self._unbind(key, old[2])",
            "",
        ),
        (
            "cursor-survives-restore",
            "store/changes.py",
            "max(self._floor, self._first_command)",
            "max(self._floor, self._start)",
        ),
        (
            "cursor-skips-command",
            "store/changes.py",
            "last = self._indexes[position - 1]",
            "last = self._indexes[position]",
        ),
    ),
)

OUTCOMES = Suite(
    "members report commands whose outcomes differ, and nothing else, until the member is rebuilt",
    ("tests/unit/core/apply/record/test_outcomes.py", "tests/sim/scenarios/test_diverging_outcomes.py"),
    (
        (
            "batch-exception-not-compared",
            "core/apply/batches.py",
            "                    self._applied.outcomes.add(logs[offset].index, exception_outcome(error))\n",
            "                    pass\n",
        ),
        (
            "exception-message-compared",
            "core/apply/record/outcomes.py",
            "type(error).__name__.encode()",
            "repr(error).encode()",
        ),
        (
            "outcome-history-survives-restore",
            "core/apply/applied.py",
            "            self.outcomes = OutcomeHistory(self.outcomes.scheme, meta.index, is_installed=True)\n",
            "",
        ),
        (
            "thinned-sum-taken-for-exact",
            "core/apply/record/outcomes.py",
            "index < exact_from and index % BLOCK",
            "False",
        ),
        (
            "dispute-not-stored",
            "core/replication/comparison.py",
            'node.state.save_disputes(_encode(disputes) or b"[]")',
            "pass",
        ),
        (
            "diverged-leader-reports-before-telling-others",
            "core/replication/comparison.py",
            "if is_sent or not involves(disputes, [self._node.id]):",
            "if True:",
        ),
        (
            "installed-snapshot-keeps-old-digest",
            "core/replication/comparison.py",
            "if history.is_installed and history.start >= dispute.first:",
            "if False:",
        ),
        (
            "diverged-member-counts-toward-majority",
            "core/rules/disputes.py",
            "id in voters and id not in diverged",
            "id in voters",
        ),
    ),
)

REPLAY = Suite(
    "a changed replay is reported, and the previous code can repair it",
    ("tests/integration/lifecycle/test_changed_replay.py",),
    (
        (
            "changed-code-is-recorded",
            "core/apply/record/replay.py",
            "frame is None and self.changed is None",
            "frame is None",
        ),
        (
            "changed-replay-is-snapshotted",
            "core/snapshot/memory_snapshotter.py",
            "store = self._scratch_store()",
            "pass",
        ),
        (
            "unverified-replay-is-snapshotted",
            "core/apply/record/replay.py",
            "if index < self.end:",
            "if False:",
        ),
        (
            "other-scheme-is-compared",
            "core/apply/record/replay.py",
            "frame.scheme == history.scheme and ",
            "",
        ),
    ),
)

DOMAIN_STATE = Suite(
    "a state that is packed in columns has the bytes and the errors of the general encoding",
    ("tests/unit/store/domain/test_replicated_state.py",),
    (
        (
            "sharing-between-batches-lost",
            "store/domain/values.py",
            "len(self._mutable) < known + len(unique)",
            "False",
        ),
        ("sharing-within-a-batch-lost", "store/domain/values.py", "len(self._mutable) > known", "is_mutable"),
        ("mutable-key-stored", "store/domain/values.py", " or (is_mutable and is_in_key)", ""),
        ("equal-keys-merged", "store/domain/values.py", "if len(keys) < len(value):", "if False:"),
        (
            "set-stored-unsorted",
            "store/domain/values.py",
            "(list, tuple) else sorted",
            "(list, tuple) else list",
        ),
        ("extra-attributes-lost", "store/domain/values.py", "max(map(len, rows),", "min(map(len, rows),"),
        ("digest-reveals-supplied-default", "store/domain/values.py", " and item != hidden", ""),
    ),
)

LARGE_STATES = Suite(
    "a large state is copied, sorted and expired in pieces",
    (
        "tests/unit/store/_keys/test_large_states.py",
        "tests/integration/server/sessions/test_session_expiry.py",
    ),
    (
        (
            "write-changes-a-shared-chunk",
            "store/_keys/table.py",
            "[True] * len(chunks)",
            "[False] * len(chunks)",
        ),
        ("sparse-chunk-is-kept", "store/_keys/table.py", "self._merge_if_sparse(position)", "pass"),
        (
            "queue-is-sorted-at-once",
            "store/_keys/locks_and_queues.py",
            "sorted_in_pieces(semaphore.free)",
            "sorted(semaphore.free)",
        ),
        (
            "change-buffer-floor-too-low",
            "store/changes.py",
            "self._floor = self._indexes[self._first]",
            "self._floor = self._indexes[self._first] - 1",
        ),
        ("oversized-change-is-skipped", "store/changes.py", "= index, 0, 0", "= self._floor, 0, 0"),
        (
            "keys-expire-all-at-once",
            "server/gateway/session_expiry.py",
            "self._overdue.append((id, keys))",
            "self._expire(id, keys)",
        ),
    ),
)

SUITES = (FSM_REUSE, KEY_VALUE_STORE, LARGE_STATES, OUTCOMES, REPLAY, DOMAIN_STATE)
