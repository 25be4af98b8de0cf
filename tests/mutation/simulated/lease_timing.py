"""Mutants of the lease duration that need extreme clock drift or slow responses."""

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "lease-timing-allows-for-one-clock",
        "core/rules/read_lease.py",
        "CLOCK_DRIFT_FACTOR = 0.8\n",
        "CLOCK_DRIFT_FACTOR = 0.9\n",
        "the leader's clock may be 10% slow while the voter's is 10% fast",
    ),
    Mutant(
        "lease-timing-starts-at-response",
        "core/replication/heartbeat.py",
        "            replication.lease_granted_until = requested_at + seconds\n",
        "            replication.lease_granted_until = self._runtime.through_sleep() + seconds\n",
        "dissertation §6.4.1: the grant has been running while the response was in transit",
    ),
    Mutant(
        "lease-timing-starts-at-half-the-round-trip",
        "core/replication/heartbeat.py",
        "self._record_grant(request, requested_at, response)",
        "self._record_grant(\n"
        "                request, (requested_at + self._runtime.through_sleep()) / 2, response\n"
        "            )",
        "a response may take much longer than its request",
    ),
    Mutant(
        "lease-timing-margin-taken-by-voter-too",
        "core/state/lease_grant.py",
        "            self.until = max(self.until, now + seconds)\n",
        "            self.until = max(self.until, now + 0.9 * seconds)\n",
        "a voter must honor the entire duration that it reports",
    ),
    Mutant(
        "lease-timing-tolerates-late-heartbeat",
        "core/reads/lease.py",
        "        leadership.lease = (configurations, until)\n",
        "        until += node.config.heartbeat_timeout / 10\n"
        "        leadership.lease = (configurations, until)\n",
        "the margin of a lease is needed for clock drift, so none is left for a late heartbeat",
    ),
]
