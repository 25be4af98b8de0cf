"""Mutants of client sessions, locks, mappings and watches, including the server side of a watch."""

from .suite import Suite

CLIENT_SESSION = Suite(
    "a client considers its session expired before the cluster does, and accepts only its own grants",
    ("tests/integration/client/test_session_state.py",),
    (
        (
            "session-ttl-timed-from-response",
            "client/session.py",
            "max(self.alive_until, since + self._ttl * _CLOCK_DRIFT_FACTOR)",
            "max(self.alive_until, self._runtime.through_sleep() + self._ttl * _CLOCK_DRIFT_FACTOR)",
        ),
        (
            "clock-drift-ignored",
            "client/session.py",
            "_CLOCK_DRIFT_FACTOR = 0.95",
            "_CLOCK_DRIFT_FACTOR = 1.0",
        ),
        (
            "grant-matched-to-wrong-ticket",
            "client/recipes/grants.py",
            "            request = self._waiting.get(grant.ticket)\n            if request",
            "            request = self._waiting.pop(next(iter(self._waiting), 0), None)\n"
            "            self._waiting.update({grant.ticket: request} if request else {})\n"
            "            if request",
        ),
        (
            "waiter-does-not-poll-grants",
            "client/recipes/grants.py",
            "        if self._waiting:\n            self._poll_grants()\n",
            "",
        ),
        (
            "fast-failure-raises-timeout",
            "client/http/retry.py",
            "if self.elapsed >= _SLOW_SECONDS:",
            "if True:",
        ),
        (
            "oversized-command-sent",
            "client/outbox.py",
            "not command.is_reported and len(command.data) <= max_command_bytes",
            "not command.is_reported",
        ),
        (
            "failing-callback-skips-other-locks",
            "client/recipes/grants.py",
            "            run_safely(call)\n",
            "            call()\n",
        ),
        (
            "abandoned-acquire-leaks-lock",
            "client/recipes/grants.py",
            "        if self._is_abandoned:\n            self._release_result()\n",
            "",
        ),
    ),
)

MAPPING = Suite(
    "a mapping reflects the cluster's state",
    ("tests/integration/client/test_mapping.py",),
    (
        (
            "own-write-revives-deleted-key",
            "client/recipes/mapping.py",
            "floor = max(self._tombstones.get(key, 0), self._index)",
            "floor = self._tombstones.get(key, 0)",
        ),
    ),
)

RECREATED_CLUSTERS = Suite(
    "a client does not carry sessions, tickets or cursors over to a recreated cluster",
    ("tests/integration/client/test_recreated_clusters.py",),
    (
        (
            "session-matched-by-id-only",
            "store/_sessions/sessions.py",
            " and ttl in (0, state.ttl)",
            "",
        ),
        (
            "session-ttl-not-unique",
            "client/session.py",
            "ttl = unique_ttl(self._ttl, self._rng)",
            "ttl = self._ttl",
        ),
        (
            "ticket-used-in-other-session",
            "client/outbox.py",
            'return None if command.session in ("", self.session) else SessionEndedError()',
            "return None",
        ),
        (
            "watch-resumes-on-other-history",
            "server/http/watch.py",
            " or (history != 0 and history != self._history_at(index))",
            "",
        ),
        (
            "watch-continues-after-restore",
            "server/http/watch.py",
            " and epoch == self._store.epoch",
            "",
        ),
        (
            "mapping-keeps-writes-of-old-cluster",
            "client/recipes/mapping.py",
            "            self._index = _MAX_INDEX\n",
            "            pass\n",
        ),
    ),
)

UNAVAILABLE_MEMBERS = Suite(
    "a client does not keep watching a partitioned member, and discovers new members promptly",
    (
        "tests/integration/client/test_partitioned_members.py",
        "tests/integration/client/test_replaced_servers.py",
    ),
    (
        (
            "new-watch-starts-from-stale-state",
            "server/http/watch.py",
            "is_behind = cursor is None or",
            "is_behind = cursor is not None and",
        ),
        (
            "partitioned-member-keeps-watches",
            "server/http/watch.py",
            "        if self._contact.is_lost:",
            "        if False:",
        ),
        (
            "membership-change-skips-discovery",
            "client/http/endpoints.py",
            "            self._members_version = int(version)\n            self.schedule_discovery()\n",
            "            self._members_version = int(version)\n",
        ),
    ),
)

LAGGING_WATCHES = Suite(
    "a watch that has fallen behind catches up with the current state",
    ("tests/integration/client/test_failover.py",),
    (
        (
            "empty-full-snapshot-not-sent",
            "server/http/watch.py",
            "(changes.is_full or changes.puts",
            "(snapshot and len(snapshot._cells) or changes.puts",
        ),
    ),
)

SUSPENDED_CLIENTS = Suite(
    "a client whose machine was suspended beyond its TTL considers its locks lost on resume",
    ("tests/sim/scenarios/test_service.py",),
    (
        (
            "lock-deadline-ignores-suspend",
            "client/recipes/grants.py",
            "alive_until - self.context.runtime.through_sleep()",
            "alive_until - self.context.runtime.now()",
        ),
    ),
)

CLIENT_AVAILABILITY = Suite(
    "overload and a lost leader cost a client time, but not results",
    ("tests/sim/scenarios/test_client_availability.py",),
    (
        (
            "backlog-is-unlimited",
            "core/forwarding/backlog.py",
            "_MAX_BACKLOG_SECONDS = 0.5",
            "_MAX_BACKLOG_SECONDS = 500",
        ),
        (
            "late-commands-are-sent",
            "client/outbox.py",
            "remaining < 3 * self._round_trip",
            "remaining < 0 * self._round_trip",
        ),
        (
            "burst-is-rejected",
            "server/gateway/proposals.py",
            "_RETRY_SECONDS = 3.0",
            "_RETRY_SECONDS = 300.0",
        ),
        (
            "attempt-follows-the-ttl",
            "client/session.py",
            "_FIRST_ATTEMPT_TIMEOUT = 1.5",
            "_FIRST_ATTEMPT_TIMEOUT = 30.0",
        ),
    ),
)

DIRECT_REQUESTS = Suite(
    "a request without a task starts in time, reads a confirmed state and respects a slow client",
    ("tests/integration/server/http/test_direct_requests.py",),
    (
        ("batch-gathers-without-limit", "server/http/direct.py", " and started < deadline", ""),
        (
            "short-response-ignores-slow-client",
            "server/http/direct.py",
            " or connection.flow.write_paused",
            "",
        ),
        ("failed-refresh-ignored", "server/http/reads.py", "        self._future.result()\n", ""),
    ),
)

FAIL_FAST = Suite(
    "a client with fail_fast never reports a command that may have been applied as not applied",
    ("tests/integration/client/test_fail_fast.py",),
    (
        (
            "ended-session-reported-as-unavailable",
            "client/breaker.py",
            "type(error) not in _SILENCES",
            "not isinstance(error, _SILENCES)",
        ),
    ),
)

SECOND_ATTEMPTS = Suite(
    "a client leaves a member that fails, even if it has waited there for an election before",
    ("tests/sim/scenarios/test_silent_member.py",),
    (
        (
            "second-attempt-outlasts-its-election",
            "client/session.py",
            "self._is_cluster_slow = self._asks_again = False",
            "self._is_cluster_slow = False",
        ),
    ),
)

SUITES = (
    DIRECT_REQUESTS,
    CLIENT_SESSION,
    MAPPING,
    RECREATED_CLUSTERS,
    UNAVAILABLE_MEMBERS,
    LAGGING_WATCHES,
    SUSPENDED_CLIENTS,
    CLIENT_AVAILABILITY,
    FAIL_FAST,
    SECOND_ATTEMPTS,
)
