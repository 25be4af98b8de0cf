"""Mutants of lease reads.

Only some seeds enable leases. Each mutant removes one check made by a reading thread or by a voter.

These changes are left out because another layer makes them harmless:

- Keeping the lease after a failed transfer: the voters have granted it again by then, and they ignore the
  server that was told to campaign.
- Reading the clock before the configuration: a lease is counted against the configuration in effect.
"""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "restart-forgets-a-promise",
        "core/state/lease_grant.py",
        "runtime.now() + state.hard_state.max_lease_s if state.hard_state.max_lease_s else -inf",
        "-inf",
        "etcd: LeaseBased reads need a quorum that does not vote, and a restarted voter has forgotten whom it heard",
    ),
    Mutant(
        "promise-only-in-memory",
        "core/read_lease.py",
        "            node.state.save_hard_state(replace(hard_state, max_lease_s=config.heartbeat_timeout))",
        "            node.state.hard_state = replace(hard_state, max_lease_s=config.heartbeat_timeout)",
        "Figure 2: what an answer promises is on the disk before",
    ),
    Mutant(
        "candidate-breaks-its-own-promise",
        "core/roles/candidate.py",
        "        elif not state.is_sole_voter and not begin_vote(node, node.id):",
        "        elif self._is_transfer and not begin_vote(node, node.id):",
        "dissertation §6.4.1: a vote for itself is one for somebody else than the leader",
    ),
    Mutant(
        "transfers-pass-over-promises",
        "core/read_lease.py",
        "    return is_free_to_elect(node, candidate) and node.lease_grant.begin_vote(candidate)",
        "    return True",
        "dissertation §6.4.1: a transfer must end the lease, for voters hear the new candidate at once",
        also=(
            Edit(
                "core/leader/transfer.py",
                "        if leadership is None or not node.config.lease_reads:\n            return True\n",
                "        if leadership is None or node.config:\n            return True\n",
            ),
        ),
    ),
    Mutant(
        "lease-stands-still-while-the-machine-sleeps",
        "core/read_lease.py",
        "    now = node.runtime.through_sleep()\n",
        "    now = node.runtime.now()\n",
        "CLOCK_MONOTONIC does not count the time in which a machine is suspended",
        also=(Edit("core/replication/heartbeat.py", "self._runtime.through_sleep()", "self._runtime.now()"),),
    ),
    Mutant(
        "lease-counted-from-the-promise",
        "core/replication/heartbeat.py",
        "            replication.lease_granted_until = requested_at + seconds\n",
        "            replication.lease_granted_until = self._runtime.through_sleep() + 2 * "
        "response.promised_ms / 1000\n",
        "dissertation §6.4.1: from when the heartbeat was sent, and never longer than the others wait",
    ),
    Mutant(
        "lease-by-whoever-answers",
        "core/rules/read_lease.py",
        "grants.get(voter.id, -inf) for voter in voters]",
        "max(grants.values(), default=-inf) for voter in voters]",
        "§5.2: a majority of the voters, each counted for itself",
    ),
    Mutant(
        "lease-read-before-the-first-commit",
        "core/read_lease.py",
        "    return commit if was_readable and leadership.is_readable and not "
        "node.fsm.has_staged_restore else None",
        "    return commit",
        "dissertation §6.4, step 1: a new leader may not know yet what is committed",
    ),
    Mutant(
        "lease-read-takes-its-index-too-early",
        "core/read_lease.py",
        "    was_readable = leadership.is_readable\n",
        "    was_readable = True\n",
        "the first commit of a term may come between the look at the index and the look at whether it counts",
    ),
    Mutant(
        "lease-read-before-it-is-applied",
        "core/read_lease.py",
        "    if node.fsm.applied_index < commit or not has_lease(node, leadership):",
        "    if not has_lease(node, leadership):",
        "dissertation §6.4, step 4: the state machine has to be as far as the read index",
    ),
]
