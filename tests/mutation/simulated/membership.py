"""Mutants of configuration changes, and servers that join or leave."""

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "stale-prev-index-accepted",
        "core/rules/membership.py",
        "    if change.prev_index and change.prev_index != index:\n",
        "    if change.prev_index > index:\n",
        "a change with prev_index is a compare-and-set on the configuration, as in hashicorp/raft",
    ),
    Mutant(
        "change-resolved-before-commit",
        "core/leader/membership.py",
        "        self._leader.append_configuration(after, request.future)\n",
        "        self._leader.append_configuration(after, request.future)\n"
        "        request.future.try_set_result(None)\n",
        "dissertation §4.1: a change is complete once its entry is committed",
    ),
    Mutant(
        "configuration-not-rolled-back",
        "core/rpc_handlers.py",
        "        state.configurations = state.configurations.with_truncation(first)\n",
        "",
        "dissertation §4.1: a server that truncates a configuration entry reverts to the previous "
        "configuration",
    ),
    Mutant(
        "configuration-rolled-back-too-far",
        "core/rules/membership.py",
        "        return Configurations(configuration, index, self.latest, self.latest_index)\n",
        "        return Configurations(configuration, index, self.committed, self.committed_index)\n",
        "dissertation §4.1: a rollback restores the previous configuration, not an earlier one",
    ),
    Mutant(
        "two-changes-in-flight",
        "core/leader/leader.py",
        "        return self._may_read() and configurations.latest_index == configurations.committed_index\n",
        "        return self._may_read() and configurations.latest_index > 0\n",
        "dissertation §4.1: only one change may be in flight at a time",
    ),
    Mutant(
        "change-before-first-commit",
        "core/leader/leader.py",
        "        return self._may_read() and configurations.latest_index == configurations.committed_index\n",
        "        return configurations.latest_index == configurations.committed_index\n",
        "erratum to dissertation §4.1 (raft-dev, 2015): a leader first commits an entry of its own term",
    ),
    Mutant(
        "follower-ignores-new-configuration",
        "core/rpc_handlers.py",
        "        state.activate_configurations(non_commands)\n",
        "        pass\n",
        "dissertation §4.1: a configuration takes effect as soon as it is in the log",
    ),
    Mutant(
        "restart-uses-snapshot-configuration",
        "core/state/node_state.py",
        "    if not log.first_index:\n        return configurations\n",
        "    if not log.first_index or snapshot is not None:\n        return configurations\n",
        "dissertation §4.1: the latest configuration in the log overrides the snapshot's",
    ),
    Mutant(
        "non-voters-count-for-commit",
        "core/leader/inflight.py",
        "for voter in configuration.voters if",
        "for voter in configuration.servers if",
        "dissertation §4.2.1: non-voters do not count toward a quorum",
    ),
    Mutant(
        "non-voters-count-for-check-quorum",
        "core/leader/peers.py",
        "        for voter in self._node.state.configuration.voters:\n",
        "        for voter in self._node.state.configuration.servers:\n",
        "dissertation §4.2.1, §6.2: the leader must reach a majority of the voters",
    ),
    Mutant(
        "non-voting-leader-counts-itself",
        "core/leader/inflight.py",
        "if self._is_voter else []",
        "if self._is_voter else [self.written] * 2",
        "dissertation §4.2.2: a leader that removes itself does not count toward a quorum",
    ),
    Mutant(
        "removed-leader-keeps-leading",
        "core/leader/leader.py",
        "        if node.state.is_voter:\n            return\n        removed",
        "        if node.state.configuration.servers:\n            return\n        removed",
        "dissertation §4.2.2: a leader steps down once its removal is committed",
    ),
    Mutant(
        "match-index-kept-after-removal",
        "core/leader/peers.py",
        "            peer = self.by_id.pop(id)\n            self._publish_peers()",
        "            peer = self.by_id[id]\n            self._publish_peers()",
        "a server that is removed and added again must start with new replication state",
    ),
    Mutant(
        "commit-uses-committed-configuration",
        "core/leader/inflight.py",
        "self._find_voters(state.configurations.latest)",
        "self._find_voters(state.configurations.committed)",
        "dissertation §4.1: a configuration takes effect as soon as it is in the log, even for its own entry",
    ),
    Mutant(
        "commit-keeps-first-voters-of-term",
        "core/leader/inflight.py",
        "        if state.configurations.latest is not self._counted:\n",
        "        if self._counted is None:\n",
        "dissertation §4.1: the quorum follows every membership change",
    ),
    Mutant(
        "uncommitted-configuration-blocks-campaign",
        "core/roles/follower.py",
        "        if not state.may_campaign:\n",
        "        open_change = state.configurations.latest_index != state.configurations.committed_index\n"
        "        if not state.may_campaign or open_change:\n",
        "if the leader fails during a change, no server campaigns and the change is never committed",
    ),
    Mutant(
        "removed-server-causes-step-down",
        "core/leader/leader.py",
        "if (\n"
        "                    replication.alive and not self._peers.is_leaving(replication)\n"
        "                ):",
        "if replication.alive:",
        "a removed server may have raised its term before it learns of its removal",
    ),
    Mutant(
        "change-lost-during-address-check",
        "core/leader/membership.py",
        "        if self._checking_address is not None:\n"
        "            requests.append(self._checking_address)\n",
        "",
        "a change never finishes if the leader steps down while it checks the server's address",
    ),
    Mutant(
        "longer-log-checked-against-old-members",
        "core/rpc_handlers.py",
        "if candidate_last <= state.log.last else Configuration()",
        "if candidate_last.term <= state.log.last.term else Configuration()",
        "a server that missed the addition of a voter rejects that voter, so no leader is elected",
    ),
    Mutant(
        "removed-voter-never-campaigns",
        "core/state/node_state.py",
        "        return self.is_voter or was_voter\n",
        "        return self.is_voter or (was_voter and configurations.latest.find(self.server_id) "
        "is not None)\n",
        "the only server that holds its own uncommitted removal does not campaign, and no other can win",
    ),
    Mutant(
        "votes-requested-from-committed-voters",
        "core/roles/candidate.py",
        "        for voter in self._node.state.configuration.voters:\n",
        "        state = self._node.state\n"
        "        for voter in state.configurations.committed.voters or state.configuration.voters:\n",
        "a candidate never requests the vote of a newly added voter, and cannot reach a quorum without it",
    ),
    Mutant(
        "address-change-counts-as-contact",
        "core/leader/peers.py",
        "                contact = existing.replication.contact\n"
        "                existing.stop()\n"
        "                self.start(server)\n"
        "                self.by_id[server.id].replication.contact = contact\n",
        "                existing.stop()\n                self.start(server)\n",
        "a paused former leader counts an address change as contact and serves stale reads",
    ),
    Mutant(
        "change-lost-during-catch-up",
        "core/leader/membership.py",
        "        if self._catching_up is not None:\n"
        "            requests.append(self._catching_up.request)\n"
        "        if self._checking_address is not None:\n",
        "        if self._checking_address is not None:\n",
        "add_voter never returns if the leader steps down while the new server catches up",
    ),
    Mutant(
        "catch-up-not-finished-at-startup",
        "core/node.py",
        "        finish_catch_up(context)\n",
        "",
        "a server that crashed just before clearing its catch-up target never votes, so no leader is elected",
    ),
    Mutant(
        "pre-vote-checked-against-old-members",
        "core/rpc_handlers.py",
        "    members = _configuration_for_vote(state, candidate_last)\n"
        "    if node.foreign_logs.lacks_committed(request):\n",
        "    members = state.configuration\n    if node.foreign_logs.lacks_committed(request):\n",
        "a server that missed the addition of a voter rejects its pre-vote, so two of three cannot elect a "
        "leader",
    ),
    Mutant(
        "election-needs-previous-quorum",
        "core/roles/candidate.py",
        "not is_elected(self._node.state.configuration, self._votes):",
        "not all(is_elected(config, self._votes) for config in (self._node.state.configurations.latest, "
        "self._node.state.configurations.committed) if config.servers):",
        "a quorum cannot elect a leader if its members have not learned that the last change was committed",
    ),
    Mutant(
        "newly-added-leader-rejected",
        "core/rules/election.py",
        "    return current_leader is not None and current_leader != sender\n",
        "    return current_leader != sender\n",
        "a server that missed the addition of a voter rejects it as the leader, so nothing is committed",
    ),
    Mutant(
        "no-op-change-resolved-locally",
        "core/leader/membership.py",
        "        checked = self._address_checked\n",
        "        if after == configurations.latest:\n"
        "            request.future._index = configurations.latest_index\n"
        "            self._node.notifier.resolve(request.future)\n"
        "            return\n"
        "        checked = self._address_checked\n",
        "a paused former leader confirms a change against its outdated configuration",
    ),
    Mutant(
        "removed-peer-not-stopped",
        "core/leader/peers.py",
        "                self._leaving.pop(id).peer.stop()\n",
        "                del self._leaving[id]\n",
        "the leader keeps replicating to a removed server, and steps down for the higher term in its "
        "response",
    ),
    Mutant(
        "saved-term-prevents-bootstrap",
        "core/roles/discovery.py",
        "        hard_state, is_new = state_after_discovery(state.hard_state, node.id, self._peer_info)\n",
        "        hard_state, is_new = state_after_discovery(state.hard_state, node.id, self._peer_info)\n"
        "        is_new = is_new and not state.hard_state.term\n",
        "a new server that crashed between saving its term and its first entry never bootstraps the cluster",
    ),
]
