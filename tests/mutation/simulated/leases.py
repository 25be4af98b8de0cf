"""Mutants of lease reads.

Only some seeds enable leases. Each mutant removes one check made by a reading thread or by a voter.

These changes are left out because another layer makes them harmless:

- Keeping the lease after a failed transfer: the voters have granted it again by then, and they ignore the
  server that was told to campaign.
- Reading the clock before the configuration: a lease is counted against the configuration in effect.
"""

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "restart-forgets-lease-grant",
        "core/state/lease_grant.py",
        "runtime.now() + state.hard_state.max_lease_s if state.hard_state.max_lease_s else -inf",
        "-inf",
        "a restarted voter must not vote while a lease that it granted before the restart may be valid",
    ),
    Mutant(
        "lease-grant-not-saved",
        "core/reads/lease.py",
        "            node.state.save_hard_state(replace(hard_state, max_lease_s=config.heartbeat_timeout))",
        "            node.state.hard_state = replace(hard_state, max_lease_s=config.heartbeat_timeout)",
        "Figure 2: persistent state, here the lease duration, is updated before responding to RPCs",
    ),
    Mutant(
        "candidate-ignores-own-lease-grant",
        "core/roles/candidate.py",
        "        elif not state.is_sole_voter and not begin_vote(node, node.id):",
        "        elif self._is_transfer and not begin_vote(node, node.id):",
        "dissertation §6.4.1: a server that has granted a lease must not vote for itself either",
    ),
    Mutant(
        "transfer-ignores-lease",
        "core/reads/lease.py",
        "    return is_free_to_elect(node, candidate) and node.lease_grant.begin_vote(candidate)",
        "    return True",
        "dissertation §6.4.1: a transfer must end the lease, because voters accept the target immediately",
        also=(
            Edit(
                "core/leader/transfer.py",
                "        if leadership is None or not node.config.lease_reads:\n            return True\n",
                "        if leadership is None or node.config:\n            return True\n",
            ),
        ),
    ),
    Mutant(
        "lease-clock-ignores-suspend",
        "core/reads/lease.py",
        "    now = node.runtime.through_sleep()\n",
        "    now = node.runtime.now()\n",
        "CLOCK_MONOTONIC does not advance while the machine is suspended",
        also=(Edit("core/replication/heartbeat.py", "self._runtime.through_sleep()", "self._runtime.now()"),),
    ),
    Mutant(
        "lease-timed-from-response",
        "core/replication/heartbeat.py",
        "            replication.lease_granted_until = requested_at + seconds\n",
        "            replication.lease_granted_until = self._runtime.through_sleep() + 2 * "
        "response.promised_ms / 1000\n",
        "dissertation §6.4.1: a lease starts when the heartbeat is sent and must end before the voters' "
        "grants",
    ),
    Mutant(
        "lease-from-single-grant",
        "core/rules/read_lease.py",
        "grants.get(voter.id, -inf) for voter in voters]",
        "max(grants.values(), default=-inf) for voter in voters]",
        "§5.2: a lease needs a separate grant from each voter of a quorum",
    ),
    Mutant(
        "lease-read-before-first-commit",
        "core/reads/lease.py",
        "    return commit if is_readable else None",
        "    return commit",
        "dissertation §6.4, step 1: a new leader may not know the commit index yet",
    ),
    Mutant(
        "lease-read-index-taken-too-early",
        "core/reads/lease.py",
        "    was_readable = leadership.is_readable\n",
        "    was_readable = True\n",
        "the term's first commit may happen between reading the commit index and checking that it is valid",
    ),
    Mutant(
        "lease-read-before-apply",
        "core/reads/lease.py",
        "    if node.fsm.applied.index < commit or not has_lease(node, leadership):",
        "    if not has_lease(node, leadership):",
        "dissertation §6.4, step 4: the state machine must have reached the read index",
    ),
]
