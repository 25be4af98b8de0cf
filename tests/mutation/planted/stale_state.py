"""Mutants that mishandle a variable which outlives one attempt. Most do harm only in a later attempt."""

from .suite import Suite

ROLES = Suite(
    "a role acts on what happened last, and not on what an earlier round, term or probe left behind",
    (
        "tests/sim/safety/test_election_timer.py",
        "tests/sim/safety/test_later_campaigns.py",
        "tests/sim/safety/test_repeated_discovery.py",
        "tests/sim/safety/test_votes.py",
    ),
    (
        (
            "stale-rivalry-after-deferring",
            "core/roles/candidate.py",
            "self._election, self._settles_rivalry = object(), False",
            "self._election = object()",
        ),
        ("stale-rejections-after-retry", "core/roles/candidate.py", "self._rejections.clear()", "pass"),
        ("stale-former-leader", "core/roles/candidate.py", "self._node.last_leader = None", "pass"),
        (
            "stale-failure-after-vote",
            "core/roles/candidate.py",
            "                    response = received\n"
            "                node.problems.record_success(voter.id)\n",
            "                    response = received\n",
        ),
        (
            "stale-failure-after-fallback",
            "core/roles/candidate.py",
            "    node.problems.record_success(voter.id)\n    return RequestPreVoteResponse(",
            "    return RequestPreVoteResponse(",
        ),
        (
            "stale-failure-from-before-leader",
            "core/roles/candidate.py",
            "if node.state.leader is None:",
            "if True:",
        ),
        (
            "stale-campaign-after-rival",
            "core/roles/candidate.py",
            "if node.state.hard_state.term > term_before else None",
            "if node.state.hard_state.term > term_before and node.state.hard_state.voted_for else None",
        ),
        (
            "stale-campaign-after-later-voter",
            "core/roles/candidate.py",
            "                state.adopt_term(response.term)\n"
            "                return Transition(RoleName.FOLLOWER)\n",
            "                state.adopt_term(response.term)\n",
        ),
        (
            "stale-transfer-in-later-campaign",
            "core/roles/candidate.py",
            "return Transition(RoleName.CANDIDATE)",
            "return Transition(RoleName.TRANSFER_CANDIDATE if self._is_transfer else RoleName.CANDIDATE)",
        ),
        (
            "stale-timeout-after-reload",
            "core/roles/follower.py",
            "                case ConfigReloaded():\n                    self._randomize_timeout()\n",
            "                case ConfigReloaded():\n                    pass\n",
        ),
        (
            "stale-first-deferral-kept",
            "core/roles/follower.py",
            "self._deferred_until = now + max(",
            "self._deferred_until = self._deferred_until or now + max(",
        ),
        ("stale-warning-repeated", "core/roles/follower.py", "self._warned = True", "pass"),
        (
            "stale-turn-after-leader-returns",
            "core/roles/follower.py",
            "return self._node.state.leader is not None",
            "return False",
        ),
        (
            "stale-turn-of-earlier-term",
            "core/roles/follower.py",
            " and self._turn[0] == self._node.state.hard_state.term",
            "",
        ),
        (
            "stale-turn-after-blocked-campaign",
            "core/roles/follower.py",
            "        self._turn = None\n        blocker =",
            "        blocker =",
        ),
        (
            "stale-silent-leader",
            "core/roles/follower.py",
            "leader, node.state.leader = node.state.leader, None",
            "leader = node.state.leader",
        ),
        (
            "stale-exited-leader",
            "core/roles/follower.py",
            "leader, state.leader = state.leader[0], None",
            "leader = state.leader[0]",
        ),
        ("stale-sole-voter-after-vote", "core/roles/follower.py", " and not self._node.voted_at", ""),
        (
            "stale-target-asked-once",
            "core/roles/follower.py",
            "self._next_query_at = now + node.config.election_timeout",
            "self._next_query_at = inf",
        ),
        (
            "stale-target-query-time",
            "core/roles/follower.py",
            "self._next_query_at = now + node.config.election_timeout",
            "pass",
        ),
        (
            "stale-copy-checked-once",
            "core/roles/probes.py",
            ">= self._next_at:",
            ">= self._next_at and not self._next_at:",
        ),
        (
            "stale-copy-check-time",
            "core/roles/probes.py",
            "self._next_at = now + (",
            "self._next_at = self._next_at or now + (",
        ),
        ("stale-ban-at-own-address", "core/roles/probes.py", "self.may_lead = True", "pass"),
        (
            "stale-check-of-earlier-campaign",
            "core/roles/probes.py",
            "if event.requester is not self:",
            "if False:",
        ),
        (
            "stale-copy-that-has-gone",
            "core/roles/probes.py",
            "self._node.has_duplicate_id = event.text is not None",
            "self._node.has_duplicate_id |= event.text is not None",
        ),
        (
            "stale-copy-forgotten-by-next-campaign",
            "core/roles/probes.py",
            " and not node.has_duplicate_id",
            "",
        ),
        (
            "stale-report-of-copy",
            "core/roles/probes.py",
            'self._node.problems.set_problem("double", event.text)',
            'event.text and self._node.problems.set_problem("double", event.text)',
        ),
        (
            "stale-count-of-own-probes",
            "core/roles/probes.py",
            "probes_before = node.own_probes_received",
            "probes_before = 0",
        ),
        ("stale-connection-to-own-address", "core/roles/probes.py", "node.transport.forget(member)", "pass"),
        ("stale-probe-time", "core/roles/probes.py", "node.peers_probed_at = now", "pass"),
        (
            "stale-failure-after-probe",
            "core/roles/probes.py",
            "node.problems.record_success(voter.id)",
            "pass",
        ),
        (
            "stale-first-address-only",
            "core/roles/discovery.py",
            "if (id, address) not in self._queried:",
            "if id not in dict(self._queried):",
        ),
        (
            "stale-mismatch-never-expires",
            "core/roles/discovery.py",
            "expiry = _MISMATCH_EXPIRY_TIMEOUTS *",
            "expiry = 1e6 *",
        ),
        ("stale-corrected-mismatch", "core/roles/discovery.py", "self._mismatches.pop(sender, None)", "pass"),
        (
            "stale-mismatch-not-renewed",
            "core/roles/discovery.py",
            "        self._mismatches.pop(sender, None)\n        if text is not None:\n",
            "        if text is None:\n"
            "            self._mismatches.pop(sender, None)\n"
            "        elif sender not in self._mismatches:\n",
        ),
        (
            "stale-first-error-kept",
            "core/roles/discovery.py",
            'self._errors[server.id] = f"{server.id} at {server.address}: {reason}"',
            'self._errors.setdefault(server.id, f"{server.id} at {server.address}: {reason}")',
        ),
        ("stale-queries-after-discovery", "core/roles/discovery.py", "signal.set()", "pass"),
        (
            "stale-report-of-members-after-discovery",
            "core/roles/discovery.py",
            'node.problems.set_problem("members", None)',
            "pass",
        ),
        (
            "stale-report-of-members-in-discovery",
            "core/roles/discovery.py",
            'self._node.problems.set_problem("members", "; ".join(blockers) or None)',
            'blockers and self._node.problems.set_problem("members", "; ".join(blockers))',
        ),
        (
            "stale-failure-after-discovery-response",
            "core/roles/discovery.py",
            "node.problems.record_success(event.peer)",
            "pass",
        ),
        ("stale-backoff", "core/roles/discovery.py", "backoff_delay(failures, ", "backoff_delay(1, "),
    ),
)

STARTUP = Suite(
    "a start that tries several unusable snapshots remembers each of them",
    ("tests/unit/core/snapshot/test_startup.py",),
    (
        (
            "unusable-half-state-of-first-snapshot-only",
            "core/snapshot/startup.py",
            "is_fsm_modified or isinstance(error, FSMFailedError)",
            "is_fsm_modified or (len(reasons) == 1 and isinstance(error, FSMFailedError))",
        ),
        (
            "unusable-half-state-after-any-two",
            "core/snapshot/startup.py",
            "is_fsm_modified or isinstance(error, FSMFailedError)",
            "len(reasons) > 1 or isinstance(error, FSMFailedError)",
        ),
        (
            "unusable-last-reason-only",
            "core/snapshot/startup.py",
            'reasons.append(f"{meta.id}: {error}")',
            'reasons = [f"{meta.id}: {error}"]',
        ),
        (
            "unusable-last-snapshot-only",
            "core/snapshot/startup.py",
            "unusable.append(meta)",
            "unusable = [meta]",
        ),
        (
            "unusable-first-snapshot-only",
            "core/snapshot/startup.py",
            "unusable.append(meta)",
            "unusable = unusable or [meta]",
        ),
        (
            "unusable-skipped-members-overwritten",
            "core/snapshot/startup.py",
            "skipped.setdefault(snapshot_position(meta), meta.configuration)",
            "skipped[snapshot_position(meta)] = meta.configuration",
        ),
        (
            "unusable-first-skipped-only",
            "core/snapshot/startup.py",
            "skipped.setdefault(snapshot_position(meta), meta.configuration)",
            "skipped = skipped or {snapshot_position(meta): meta.configuration}",
        ),
        (
            "unusable-rejection-overwritten",
            "core/snapshot/startup.py",
            "if rejected is None and may_be_intact(error):",
            "if may_be_intact(error):",
        ),
        (
            "unusable-rejection-forgotten",
            "core/snapshot/startup.py",
            "            if rejected is None and may_be_intact(error):\n",
            "            if not may_be_intact(error):\n"
            "                rejected = None\n"
            "            elif rejected is None:\n",
        ),
        (
            "unusable-rejection-of-first-snapshot-only",
            "core/snapshot/startup.py",
            "if rejected is None and may_be_intact(error):",
            "if len(reasons) == 1 and may_be_intact(error):",
        ),
    ),
)

SUITES = (ROLES, STARTUP)
