"""Mutants of sessions, session expiry, locks and queues on the server."""

from .suite import Suite

SESSION_EXPIRY = Suite(
    "a confirmed session is alive, and only a leader that could receive keepalives expires a session",
    ("tests/integration/server/sessions/test_session_expiry.py",),
    (
        (
            "former-leader-confirms-session",
            "server/gateway/sessions.py",
            "        confirmed = self._raft.verify_leader()\n",
            "        confirmed = self._raft.get_configuration()\n",
        ),
        (
            "expiring-session-confirmed",
            "server/gateway/session_expiry.py",
            " or session in self._expiring:",
            ":",
        ),
        (
            "activity-from-earlier-term-counts",
            "server/gateway/session_expiry.py",
            "            self._tracked, self._expiring, self._queue = {}, set(), []\n",
            "            self._expiring = set()\n",
        ),
        (
            "leader-pause-counts-against-ttl",
            "server/gateway/session_expiry.py",
            "min(self._runtime.now() - self._last_tick, TICK_SECONDS)",
            "self._runtime.now() - self._last_tick",
        ),
        (
            "sessions-expired-without-quorum",
            "server/gateway/session_expiry.py",
            "            future = self._raft.verify_leader()\n",
            "            future = self._raft.get_configuration()\n",
        ),
        (
            "session-expiry-omits-term",
            "server/gateway/session_expiry.py",
            "extensions.end_session(id, self._term)",
            "extensions.end_session(id)",
        ),
        (
            "commands-do-not-renew-session",
            "server/gateway/sessions.py",
            "        self._expiry.record_activity(session)\n        self._reserve(session, request)",
            "      \n        self._reserve(session, request)",
        ),
    ),
)

SESSIONS_AND_GRANTS = Suite(
    "a session ID is never reused, and locks and queue items are granted and requeued in order",
    ("tests/unit/store/_sessions/test_sessions.py", "tests/unit/store/_keys/test_locks_and_queues.py"),
    (
        (
            "session-id-reused",
            "store/_sessions/sessions.py",
            "return self._open(log.index, ttl)",
            "return self._open(len(self._table.open) + 1, ttl)",
        ),
        (
            "session-limit-not-applied",
            "store/_sessions/sessions.py",
            "            self._table.max_sessions = value\n",
            "",
        ),
        (
            "lock-slot-mismatch-accepted",
            "store/_keys/store.py",
            "        if existing_slots is not None and existing_slots != slots:",
            "        if False:",
        ),
        (
            "last-item-granted-first",
            "store/_keys/locks_and_queues.py",
            "heappop(self.free)",
            "self.free.pop()",
        ),
        (
            "requeued-item-loses-position",
            "store/_keys/locks_and_queues.py",
            "item = grant.item.position,",
            "item = ticket,",
        ),
        (
            "acked-item-requeued",
            "store/_keys/locks_and_queues.py",
            "        elif is_acked and not self.slots:",
            "        elif False:",
        ),
        (
            "canceled-waiter-stays-queued",
            "store/_keys/locks_and_queues.py",
            "            del self.waiters[ticket]",
            "            pass",
        ),
        (
            "ended-ticket-releases-other-grant",
            "store/_keys/locks_and_queues.py",
            "        if (name, ticket) not in self._tickets_by_session.get(session, ()):\n"
            "            return False\n",
            "        if (name, ticket) not in self._tickets_by_session.get(session, ()):\n"
            "            granted = self._semaphores[name].granted if name in self._semaphores else {}\n"
            "            if not granted:\n"
            "                return False\n"
            "            ticket = next(iter(granted))\n"
            "            session = granted[ticket].requester.session\n",
        ),
    ),
)

EXPIRY_ON_NEW_LEADER = Suite(
    "a new leader confirms and expires sessions only after it has applied all earlier entries",
    ("tests/integration/server/sessions/test_session_expiry.py",),
    (
        (
            "session-confirmed-before-leader-is-ready",
            "server/gateway/session_expiry.py",
            "if not self._is_ready or self._term",
            "if self._term",
        ),
        (
            "expiring-session-not-rechecked",
            "server/gateway/session_expiry.py",
            "        self._restart_ttl(event.session)\n",
            "",
        ),
    ),
)

SHORTENED_BATCHES = Suite(
    "keys, locks and queues in a batch that the leader has shortened reach the store",
    ("tests/integration/client/test_bulk_calls.py",),
    (
        (
            "shortened-batch-loses-store-marks",
            "server/gateway/sessions.py",
            "if number < request.number + count)",
            "if number < count)",
        ),
    ),
)

SUITES = (SESSION_EXPIRY, SESSIONS_AND_GRANTS, EXPIRY_ON_NEW_LEADER, SHORTENED_BATCHES)
