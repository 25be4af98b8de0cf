"""Mutants in ``Leases``, and in the token that its expiries rest on."""

from .mutant import Mutant

MUTANTS = (
    Mutant(
        name="worker-lease-timers-survive-an-election",
        file="_raft/leases.py",
        before="if token != self._searched_in:",
        after="if False:",
        source="the leadership can leave and return between two searches",
        workload="leases",
    ),
    Mutant(
        name="worker-lease-timers-survive-a-stall",
        file="_raft/leases.py",
        before="elif (stall := now - self._searched_at) > self._ttl / 3:",
        after="elif stall := 0:",
        source="no worker can renew while the leader is paused",
        workload="leases",
    ),
    Mutant(
        name="worker-lease-expiry-has-no-token",
        file="_raft/leases.py",
        before="self._raft.apply(self._expire(name), token=token)",
        after="self._raft.apply(self._expire(name))",
        source="another leader may renew the lease between the decision and the command",
        workload="leases",
    ),
    Mutant(
        name="worker-lease-is-renewed-while-it-expires",
        file="_raft/leases.py",
        before="name in holders and name not in expiring",
        after="name in holders",
        source="the command of the expiry is already on its way",
        workload="leases",
    ),
    Mutant(
        name="worker-lease-is-renewed-without-leadership",
        file="_raft/leases.py",
        before="        expiring = self._expiring\n        self._check_leads(token)\n",
        after="        expiring = self._expiring\n",
        source="any member can serve a linearizable read, but only the leader's timers count",
        workload="leases",
    ),
    Mutant(
        name="worker-lease-is-renewed-under-a-recurring-token",
        file="_raft/leases.py",
        before=" or self._raft.applied_index < token:",
        after=":",
        source="a token is unique only once its entry is committed",
        workload="leases",
    ),
    Mutant(
        name="worker-lease-never-expires",
        file="_raft/leases.py",
        before="last_renewal(name, now) for name",
        after="now for name",
        source="a silent worker must lose its lease",
        workload="leases",
    ),
    Mutant(
        name="stale-token-is-appended",
        file="core/leader/append.py",
        before="        if node.proposals.has_had_tokens:",
        after="        if False:",
        source="a server that leads again must not append what it decided in an earlier term",
        workload="leases",
    ),
)
