"""Mutants that mishandle a request which arrives between a decision and its execution.

The names start with "decision-". Only the service workload executes this code.
"""

from ..mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "decision-expiry-ignores-late-activity",
        "server/gateway/session_expiry.py",
        "            if (deadline := self._deadline(id, tracked)) > self._clock.now():\n"
        "                heappush(self._queue, (deadline, id))\n"
        "                return None\n",
        "",
        "a request that arrives while the leader confirms its leadership cancels the expiry",
        workload="service",
    ),
    Mutant(
        "decision-keepalive-ignores-expiry-in-flight",
        "server/gateway/session_expiry.py",
        " or session in self._expiring:",
        ":",
        "a session whose expiry is in the log but not yet applied must not be reported as alive",
        workload="service",
    ),
    Mutant(
        "decision-command-counts-as-activity-once-applied",
        "server/gateway/sessions.py",
        "        self._expiry.record_activity(session)\n        self._reserve(",
        "        self._reserve(",
        "an expiry must not follow a command of the same session in the log",
        also=(
            Edit(
                "server/gateway/sessions.py",
                "            self._release(session, request)\n            done(",
                "            self._release(session, request)\n"
                "            self._expiry.record_activity(session)\n"
                "            done(",
            ),
        ),
        workload="service",
    ),
    Mutant(
        "decision-expiry-forgotten-at-next-tick",
        "server/gateway/session_expiry.py",
        "            now = self._clock.tick()\n",
        "            now = self._clock.tick()\n            self._expiring.clear()\n",
        "an expiry can be in flight for longer than one tick",
        workload="service",
    ),
    Mutant(
        "decision-expiry-valid-in-any-term",
        "store/_sessions/sessions.py",
        "if (term and term != log.term) or not self._table.remove(session, reason):",
        "if not self._table.remove(session, reason):",
        "another leader may have received a keepalive since the expiry was decided",
        workload="service",
    ),
    Mutant(
        "decision-rewritten-key-expires",
        "store/_keys/table.py",
        "            if old[2] != session:\n",
        "            if session and old[2] != session:\n",
        "a key that is rewritten without a TTL before its expiry is applied must stay",
        workload="service",
    ),
    Mutant(
        "decision-requeue-ignores-new-waiter",
        "store/_keys/locks_and_queues.py",
        "(index, content, attempt))\n        self._grant_or_delete(name, index)\n",
        "(index, content, attempt))\n",
        "a consumer may start to wait before the item returns from its backoff",
        workload="service",
    ),
    Mutant(
        "decision-queue-deleted-before-requeue",
        "store/_keys/locks_and_queues.py",
        "not (self.free or self.delayed))",
        "not self.free)",
        "the last consumer may leave before the item returns from its backoff",
        workload="service",
    ),
    Mutant(
        "decision-version-ignores-new-member",
        "store/_duties/enabling.py",
        "        if self._raft.status().configuration != survey.configuration:\n",
        "        if not self._raft.status().configuration.servers:\n",
        "a member that is added while the others are probed has not reported its version",
        workload="service",
    ),
    Mutant(
        "decision-late-grant-kept",
        "client/recipes/grants.py",
        "        if isinstance(value, list):\n",
        "        if isinstance(value, list) and not value[1]:\n",
        "a lock may be granted after the caller has timed out",
        workload="service",
    ),
    Mutant(
        "decision-timed-out-command-sent",
        "client/session.py",
        "lambda: not batch or self._outbox.start_attempt(batch)",
        "lambda: not batch or self._outbox.start_attempt(batch) or True",
        "a command may time out as not applied while the client connects",
        workload="service",
    ),
]
