"""Bugs in sessions, in what a client believes of its own, and in what is lent."""

from __future__ import annotations

from tests.mutation.planted.suite import Suite

RULES = Suite(
    "a session is one client's for ever, and what is lent goes out and comes back in order",
    ("tests/unit/store/test_sessions.py", "tests/unit/store/test_semaphores.py"),
    (
        (
            "an id of a session is used again",
            "store/sessions.py",
            "return self._open(log.index, ttl)",
            "return self._open(len(self._table.open) + 1, ttl)",
        ),
        (
            "the log does not say how many sessions there may be",
            "store/sessions.py",
            "            self._table.max_sessions = value\n",
            "",
        ),
        (
            "a lock has as many slots as whoever asks last says",
            "store/store.py",
            "        if existing_slots is not None and existing_slots != slots:",
            "        if False:",
        ),
        (
            "the last item goes out first",
            "store/semaphores.py",
            "item = heappop(self.free)",
            "item = self.free.pop()",
        ),
        (
            "an item comes back behind all others",
            "store/semaphores.py",
            "_replace(attempt=grant.item.attempt + 1)",
            "_replace(attempt=grant.item.attempt + 1, position=ticket)",
        ),
        (
            "an item that is done comes back",
            "store/semaphores.py",
            "        elif is_acked and not self.slots:",
            "        elif False:",
        ),
        (
            "who gives up stays in the line",
            "store/semaphores.py",
            "            del self.waiters[ticket]",
            "            pass",
        ),
        (
            "a ticket that is over gives back what another one has",
            "store/semaphores.py",
            "        if (name, ticket) not in self._tickets_by_session.get(session, ()):\n"
            "            return False\n",
            "        if (name, ticket) not in self._tickets_by_session.get(session, ()):\n"
            "            state = self._semaphores[name].granted if name in self._semaphores else {}\n"
            "            if not state:\n"
            "                return False\n"
            "            ticket = next(iter(state))\n"
            "            session = state[ticket].requester.session\n",
        ),
    ),
)

KEEPER = Suite(
    "a new leader judges sessions once it knows them",
    ("tests/integration/server/test_session_expiry.py",),
    (
        (
            "a new leader says what lives before it has applied everything",
            "server/gateway/session_expiry.py",
            "if not self._is_ready or self._term",
            "if self._term",
        ),
        (
            "a session that is ended is never looked at again",
            "server/gateway/session_expiry.py",
            "        self._restart_ttl(event.session)\n",
            "",
        ),
    ),
)

CLIENT = Suite(
    "a client stops believing before the cluster does, and knows its own ticket",
    ("tests/integration/client/test_session_state.py",),
    (
        (
            "a client counts from when it was answered",
            "client/session.py",
            "max(self.alive_until, since + self._ttl * _CLOCK_DRIFT_FACTOR)",
            "max(self.alive_until, self._runtime.through_sleep() + self._ttl * _CLOCK_DRIFT_FACTOR)",
        ),
        (
            "a client counts on clocks that agree",
            "client/session.py",
            "_CLOCK_DRIFT_FACTOR = 0.95",
            "_CLOCK_DRIFT_FACTOR = 1.0",
        ),
        (
            "a client takes what was lent for another ticket",
            "client/recipes/grants.py",
            "            request = self._waiting.pop(grant.ticket, None)\n            if request",
            "            request = self._waiting.pop(next(iter(self._waiting), 0), None)\n"
            "            if request",
        ),
        (
            "who stands in line hears of his turn from one server alone",
            "client/recipes/grants.py",
            "        if self._waiting:\n            self._poll_grants()\n",
            "",
        ),
        (
            "a server that is down makes a client wait longer for others",
            "client/http/retry.py",
            "self._slow_failures += self._now() - self._started_at >= _SLOW_SECONDS",
            "self._slow_failures += 1",
        ),
        (
            "a client sends what no server takes",
            "client/outbox.py",
            "not command.is_reported and len(command.data) <= max_command_bytes",
            "not command.is_reported",
        ),
        (
            "a program that fails when it hears of one lost lock keeps the others",
            "client/recipes/grants.py",
            "            run_safely(call)\n",
            "            call()\n",
        ),
        (
            "a lock that comes while its caller gives up is nobody's",
            "client/recipes/grants.py",
            "        if self._is_abandoned:\n            self._release_result()\n",
            "",
        ),
    ),
)

MAPPING = Suite(
    "a mapping shows what the cluster has",
    ("tests/integration/client/test_mapping.py",),
    (
        (
            "a key that was deleted at once comes back when its writer notes it",
            "client/recipes/mapping.py",
            "floor = max(self._tombstones.get(key, 0), self._index)",
            "floor = self._tombstones.get(key, 0)",
        ),
    ),
)

NEW_CLUSTERS = Suite(
    "a client that goes on in a cluster that was set up anew takes nothing of the old one for the new one's",
    ("tests/integration/client/test_recreated_clusters.py",),
    (
        (
            "all sessions of one id are one",
            "store/sessions.py",
            " and ttl in (0, state.ttl)",
            "",
        ),
        (
            "a client's ttl is like any other's",
            "client/session.py",
            "ttl = _unique_ttl(self._ttl, self._rng)",
            "ttl = self._ttl",
        ),
        (
            "a ticket is good in every session",
            "client/outbox.py",
            'return command.session not in ("", self.session)',
            "return False",
        ),
        (
            "a watch goes on at its index, whatever the log had been up to there",
            "server/http/watch.py",
            " or (history != 0 and history != self._history_at(index))",
            "",
        ),
        (
            "an open watch goes on at its index when another state is restored",
            "server/http/watch.py",
            " and epoch == self._store.epoch",
            "",
        ),
        (
            "a mapping keeps what it wrote in a cluster that is gone",
            "client/recipes/mapping.py",
            "            self._index = _MAX_INDEX\n",
            "            pass\n",
        ),
    ),
)

MEMBERS = Suite(
    "nobody waits for news at a member that gets none, and all learn in time where others are",
    (
        "tests/integration/client/test_partitioned_members.py",
        "tests/integration/client/test_replaced_servers.py",
    ),
    (
        (
            "a watch begins with what its member has",
            "server/http/watch.py",
            "is_behind = cursor is None or",
            "is_behind = cursor is not None and",
        ),
        (
            "a member without news keeps those who listen",
            "server/http/watch.py",
            "            if self._contact.is_lost:",
            "            if False:",
        ),
        (
            "a client looks for other members when it is time",
            "client/http/endpoints.py",
            "            self._members_version = int(version)\n            self.schedule_discovery()\n",
            "            self._members_version = int(version)\n",
        ),
    ),
)

BEHIND = Suite(
    "who is behind hears all that he missed",
    ("tests/integration/client/test_failover.py",),
    (
        (
            "an empty state is no news",
            "server/http/watch.py",
            "(changes.is_full or changes.puts",
            "(changes.puts",
        ),
    ),
)

READS = Suite(
    "reads are as fresh as they say, and any age needs nobody",
    ("tests/integration/server/test_gateway.py",),
    (
        (
            "what was read before a machine slept counts as new",
            "server/gateway/gateway.py",
            "now = self._runtime.through_sleep()",
            "now = self._runtime.now()",
        ),
        (
            "reads of any age need a majority",
            "server/gateway/gateway.py",
            "if error is None or max_age == inf:",
            "if error is None:",
        ),
    ),
)

SLEEP = Suite(
    "who was asleep has lost his lock when he wakes",
    ("tests/integration/client/test_simulated.py",),
    (
        (
            "a client's clock sleeps with its machine",
            "client/recipes/grants.py",
            "alive_until - self.context.runtime.through_sleep()",
            "alive_until - self.context.runtime.now()",
        ),
    ),
)

SUITES_OF_SESSIONS = (RULES, KEEPER, CLIENT, MAPPING, NEW_CLUSTERS, MEMBERS, BEHIND, READS, SLEEP)
