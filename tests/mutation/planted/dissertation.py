"""Mutants of leadership transfer, membership changes, snapshots and reads, as in the Raft dissertation."""

from .suite import Suite

DISSERTATION = Suite(
    "the library follows chapters 3 to 6 of the Raft dissertation",
    (
        "tests/paper/test_dissertation_3_10_leadership_transfer.py",
        "tests/paper/test_dissertation_4_1_one_server_at_a_time.py",
        "tests/paper/test_dissertation_4_2_1_catching_up.py",
        "tests/paper/test_dissertation_4_2_2_removing_the_leader.py",
        "tests/paper/test_dissertation_4_2_3_disruptive_servers.py",
        "tests/paper/test_dissertation_4_4_joining_a_system.py",
        "tests/paper/test_dissertation_5_snapshots.py",
        "tests/paper/test_dissertation_6_4_reads.py",
    ),
    (
        (
            "half-counts-as-quorum",
            "core/rules/election.py",
            "return voters // 2 + 1",
            "return (voters + 1) // 2",
        ),
        (
            "non-member-votes-counted",
            "core/rules/election.py",
            "granted = sum(1 for voter in voters if voter.id in votes)",
            "granted = len(votes)",
        ),
        (
            "removed-leader-counts-for-commit",
            "core/leader/inflight.py",
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
            "        if not state.is_voter:\n            matched.append(self.written)\n"
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
        ),
        (
            "change-before-own-term-commit",
            "core/leader/leader.py",
            "return self._may_read() and configurations.latest_index == configurations.committed_index",
            "return configurations.latest_index == configurations.committed_index",
        ),
        (
            "concurrent-changes-allowed",
            "core/leader/leader.py",
            "return self._may_read() and configurations.latest_index == configurations.committed_index",
            "return self._may_read()",
        ),
        (
            "configuration-not-activated-on-append",
            "core/leader/leader.py",
            "        state.activate_configurations([entry])\n"
            "        self._node.log_configuration_change(before)",
            "        self._node.log_configuration_change(before)",
        ),
        (
            "configuration-never-rolled-back",
            "core/rules/membership.py",
            "if self.latest_index >= first_dropped:",
            "if False:",
        ),
        (
            "updated-member-duplicated",
            "core/rules/membership.py",
            "    return tuple(changed if server.id == changed.id else server for server in current.servers)",
            "    return (*current.servers, changed)",
        ),
        (
            "voter-added-without-catch-up",
            "core/leader/membership.py",
            "return node.config.catch_up_rounds > 0 and",
            "return False and",
        ),
        (
            "slow-catch-up-round-accepted",
            "core/leader/membership.py",
            "if current.waiting_for or node.runtime.now() - current.started_at < limit:",
            "if True:",
        ),
        (
            "catch-up-round-ends-early",
            "core/leader/membership.py",
            "if replication.match_index < current.target:",
            "if replication.match_index < current.target - 1:",
        ),
        (
            "extra-catch-up-round",
            "core/leader/membership.py",
            "elif current.round >= node.config.catch_up_rounds:",
            "elif current.round > node.config.catch_up_rounds:",
        ),
        (
            "abandoned-server-still-replicated",
            "core/leader/membership.py",
            "        self._peers.remove_non_members(self.is_preparing)\n",
            "",
        ),
        (
            "unreachable-server-awaited-forever",
            "core/leader/membership.py",
            "elif (\n"
            "            now - max(last_contact, current.started_at)\n"
            "            > _UNREACHABLE_AFTER * self._node.config.election_timeout\n"
            "        ):",
            "elif False:",
        ),
        (
            "removed-leader-does-not-step-down",
            "core/leader/leader.py",
            "        self._step_down = Transition(RoleName.STOP if stop else RoleName.FOLLOWER, drain=stop)",
            "        pass",
        ),
        (
            "demoted-leader-shuts-down",
            "core/leader/leader.py",
            "stop = removed and node.config.shutdown_on_remove",
            "stop = node.config.shutdown_on_remove",
        ),
        (
            "demoted-voter-never-campaigns",
            "core/state/node_state.py",
            "return self.is_voter or was_voter",
            "return self.is_voter",
        ),
        (
            "disruptive-candidate-considered",
            "core/rules/election.py",
            "return is_transfer or current_leader is None or current_leader == candidate",
            "return True",
        ),
        (
            "transfer-candidate-ignored",
            "core/rules/election.py",
            "return is_transfer or current_leader is None or current_leader == candidate",
            "return current_leader is None or current_leader == candidate",
        ),
        (
            "unconfigured-server-campaigns",
            "core/roles/follower.py",
            'return "it is not part of a cluster yet; bootstrap a new cluster or add it to an existing one"',
            "pass",
        ),
        (
            "commands-accepted-during-transfer",
            "core/leader/append.py",
            "            self._reject_during_transfer()\n            return",
            "            pass",
        ),
        (
            "timeout-now-sent-before-catch-up",
            "core/leader/transfer.py",
            "is_behind = self._match_index(target.id) < self._node.state.log.last.index",
            "is_behind = False",
        ),
        (
            "transfer-target-ignores-progress",
            "core/leader/transfer.py",
            "key=self._rank",
            "key=lambda voter: voter.id == 's2'",
        ),
        (
            "transfer-never-times-out",
            "core/leader/transfer.py",
            "if self._node.runtime.now() < self._deadline:",
            "if True:",
        ),
        (
            "lost-leadership-completes-transfer",
            "core/leader/transfer.py",
            '            self._fail("this server lost leadership before the target caught up")',
            "            self._node.notifier.resolve(future)",
        ),
        (
            "new-leader-reads-immediately",
            "core/reads/rounds.py",
            "        if may_read:\n",
            "        if True:\n",
        ),
        (
            "deferred-reads-skip-quorum-check",
            "core/reads/rounds.py",
            "        if deferred:\n            self._confirm(deferred)",
            "        for callback in deferred:\n            callback(self._node.state.commit_index)",
        ),
        (
            "read-index-taken-after-round",
            "core/reads/rounds.py",
            "read.callback(read.commit)",
            "read.callback(self._node.state.commit_index)",
        ),
        (
            "read-confirmed-by-earlier-round",
            "core/reads/rounds.py",
            "done = [read for read in self._pending if read.at < confirmed]",
            "done = list(self._pending)",
        ),
        (
            "step-down-leaves-reads-pending",
            "core/reads/rounds.py",
            "            callback(make_error())",
            "            pass",
        ),
        (
            "follower-reads-locally",
            "core/reads/reader.py",
            "self._calls.put(_RoundRequest(this_round, Server(*leader), until, tuple(self._in_round)))",
            "return node.state.commit_index",
        ),
        (
            "read-skips-apply-wait",
            "core/reads/reader.py",
            "self._node.fsm.read_at(result, [read.future for read in reads])",
            "[read.future.try_set_result(result) for read in reads]",
        ),
        (
            "transfer-times-out-early",
            "core/leader/transfer.py",
            "        self._set_deadline(commits=1)",
            "        self._deadline = node.runtime.now() + node.config.election_timeout * 0.1",
        ),
        (
            "transfer-fails-in-flight-commands",
            "core/leader/leader.py",
            "                self._transfers.start(request)\n",
            "                from pyraft.errors import TransferFailedError\n"
            "\n"
            "                self._transfers.start(request)\n"
            "                waiting = [f for b in self._inflight.in_flight for f in b.futures if f]\n"
            "                self._node.notifier.fail(waiting, lambda: TransferFailedError('in flight'))\n",
        ),
        (
            "non-voters-count-toward-quorum",
            "core/leader/inflight.py",
            "for voter in configuration.voters if",
            "for voter in configuration.servers if",
        ),
        (
            "catching-up-server-counts-for-commit",
            "core/leader/inflight.py",
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
            "        non_members = [p.replication.match_index for id, p in self._peers.by_id.items()\n"
            "                     if state.configuration.find(id) is None]\n"
            "        if non_members:\n"
            "            matched[-1] = max(matched[-1], *non_members, 0)\n"
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
        ),
        (
            "incomplete-snapshot-kept",
            "core/roles/install_snapshot.py",
            "            sink.cancel()",
            "            sink.close()",
        ),
        (
            "log-consistency-not-checked",
            "core/rpc_handlers.py",
            "    return prev == 0 or log.term_at(prev) == request.prev_log_term",
            "    return True",
        ),
        (
            "transfer-target-does-not-campaign",
            "core/roles/base.py",
            "    return Transition(RoleName.TRANSFER_CANDIDATE)",
            "    return Transition(RoleName.FOLLOWER)",
        ),
        (
            "non-voting-candidate-counts-itself",
            "core/roles/candidate.py",
            "not is_elected(self._node.state.configuration, self._votes):",
            "len(self._votes) < len(self._node.state.configuration.voters) // 2 + 1:",
        ),
        (
            "unreachable-server-abandoned-early",
            "core/leader/membership.py",
            "_UNREACHABLE_AFTER = 10",
            "_UNREACHABLE_AFTER = 1",
        ),
        (
            "follower-read-skips-quorum-check",
            "core/leader/leader.py",
            "        self._reads.read(respond, may_read)",
            "        respond(self._node.state.commit_index)",
        ),
        (
            "heartbeat-contact-timed-from-response",
            "core/replication/heartbeat.py",
            "        if not isinstance(response, AppendEntriesResponse):",
            "        sent_at = self._runtime.now()\n        if not isinstance(response, AppendEntriesResponse):",
        ),
        (
            "change-resolved-on-append",
            "core/leader/leader.py",
            "        future._index = entry.index\n        state.activate_configurations([entry])",
            "        future._index = entry.index\n"
            "        self._node.notifier.resolve(future)\n"
            "        state.activate_configurations([entry])",
        ),
        (
            "leader-considers-removed-candidate",
            "core/rpc_handlers.py",
            "    is_considered = should_consider_candidate(\n"
            "        members, node.current_leader(), candidate, request.leadership_transfer\n"
            "    )",
            "    is_considered = should_consider_candidate(members, None, candidate, "
            "request.leadership_transfer)",
        ),
        (
            "stale-term-snapshot-accepted",
            "core/roles/install_snapshot.py",
            "    if request.term < state.hard_state.term:",
            "    if False:",
        ),
        (
            "old-snapshot-rewinds-state",
            "core/roles/install_snapshot.py",
            "    if request.last_log_index > state.commit_index:",
            "    if True:",
        ),
        (
            "snapshot-configuration-ignored",
            "core/state/node_state.py",
            "self.configurations = Configurations.from_snapshot(meta.configuration, meta.configuration_index)",
            "pass",
        ),
        (
            "snapshot-state-not-restored",
            "core/roles/install_snapshot.py",
            "    node.fsm.restore(meta, node.snapshots.opener(meta))",
            "    pass",
        ),
    ),
)

SUITES = (DISSERTATION,)
