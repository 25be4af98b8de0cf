"""Mutants that break a guarantee in seconds if responses are slow or clocks drift.

The names start with "duration-". Only the service workload executes this code.
"""

from ..mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "duration-session-counted-from-response",
        "client/session.py",
        "max(self.alive_until, since + self._ttl",
        "max(self.alive_until, since + elapsed + self._ttl",
        "the leader counts the TTL from the arrival of the request, however slow the response is",
        workload="service",
    ),
    Mutant(
        "duration-session-ignores-drift",
        "client/session.py",
        "since + self._ttl * _CLOCK_DRIFT_FACTOR)",
        "since + self._ttl)",
        "the client's clock may run slower than the leader's",
        workload="service",
    ),
    Mutant(
        "duration-expiry-one-tick-early",
        "server/gateway/session_expiry.py",
        "        return self.last_active + self.ttl\n",
        "        return self.last_active + self.ttl - TICK_SECONDS\n",
        "a session or key never expires early",
        workload="service",
    ),
    Mutant(
        "duration-activity-dated-to-latest-tick",
        "server/gateway/session_expiry.py",
        "return self._elapsed + min(self._runtime.now() - self._last_tick, TICK_SECONDS)",
        "return self._elapsed",
        "activity between two ticks must not be dated back",
        also=(
            Edit(
                "server/gateway/session_expiry.py",
                "        self._elapsed = self.now()\n",
                "        self._elapsed += min(self._runtime.now() - self._last_tick, TICK_SECONDS)\n",
            ),
        ),
        workload="service",
    ),
    Mutant(
        "duration-ttl-restarted-by-other-sessions",
        "server/gateway/session_expiry.py",
        "if id not in self._tracked or self._tracked[id].ttl != ttl:",
        "if True:",
        "a key must expire even if other sessions keep opening and ending",
        also=(
            Edit(
                "server/gateway/session_expiry.py",
                "if self._ages is None or not self._ages.owns_expiring_keys(id):",
                "if True:",
            ),
        ),
        workload="service",
    ),
    Mutant(
        "duration-max-age-counted-from-response",
        "server/gateway/gateway.py",
        "max(self._last_read_index_at, (epoch, now))",
        "max(self._last_read_index_at, (epoch, self._runtime.through_sleep()))",
        "a read index proves freshness as of its request, however slow the response is",
        workload="service",
    ),
    Mutant(
        "duration-max-age-renewed-by-failure",
        "server/gateway/gateway.py",
        "            if error is None:\n                self._last_read_index_at =",
        "            if error is None or isinstance(error, ReadTimeoutError):\n"
        "                self._last_read_index_at =",
        "a read index that timed out proves nothing",
        workload="service",
    ),
    Mutant(
        "duration-max-age-of-first-read-in-batch",
        "client/reads.py",
        "if read.max_age != self._waiting[0].max_age or len(batch)",
        "if len(batch)",
        "reads that queue behind a slow response keep their own max_age",
        workload="service",
    ),
]
