"""Mutants of configuration changes, and servers that join or leave."""

from __future__ import annotations

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "change-upon-a-configuration-that-is-gone",
        "core/rules/membership.py",
        "    if change.prev_index and change.prev_index != index:\n",
        "    if change.prev_index > index:\n",
        "hashicorp/raft: prevIndex, compare and set",
    ),
    Mutant(
        "change-answered-before-it-is-committed",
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
        "dissertation §4.1: a server that drops a configuration entry goes back to the one before",
    ),
    Mutant(
        "configuration-rolled-back-too-far",
        "core/rules/membership.py",
        "        return Configurations(configuration, index, self.latest, self.latest_index)\n",
        "        return Configurations(configuration, index, self.committed, self.committed_index)\n",
        "dissertation §4.1: the one before the latest, not the one before that",
    ),
    Mutant(
        "two-changes-in-flight",
        "core/leader/leader.py",
        "        return self._may_read() and configurations.latest_index == configurations.committed_index\n",
        "        return self._may_read() and configurations.latest_index > 0\n",
        "dissertation §4.1: one change at a time",
    ),
    Mutant(
        "change-before-an-entry-of-the-own-term",
        "core/leader/leader.py",
        "        return self._may_read() and configurations.latest_index == configurations.committed_index\n",
        "        return configurations.latest_index == configurations.committed_index\n",
        "the erratum to dissertation §4.1 (raft-dev, 2015): commit an own-term entry first",
    ),
    Mutant(
        "followers-keep-the-configuration-they-began-with",
        "core/rpc_handlers.py",
        "        state.activate_configurations(non_commands)\n",
        "        pass\n",
        "dissertation §4.1: a configuration is used as soon as it is in the log",
    ),
    Mutant(
        "restart-forgets-changes-of-members",
        "core/state/node_state.py",
        "    if not log.first_index:\n        return configurations\n",
        "    if not log.first_index or snapshot is not None:\n        return configurations\n",
        "dissertation §4.1: the latest configuration in the log, not the snapshot's",
    ),
    Mutant(
        "nonvoters-count-for-the-commit",
        "core/leader/inflight.py",
        "        for voter in state.configuration.voters:\n",
        "        for voter in state.configuration.servers:\n",
        "dissertation §4.2.1: nonvoting members are not counted for majorities",
    ),
    Mutant(
        "nonvoters-keep-a-leader-in-office",
        "core/leader/peers.py",
        "        for voter in self._node.state.configuration.voters:\n",
        "        for voter in self._node.state.configuration.servers:\n",
        "dissertation §4.2.1, §6.2: a majority of the voters (hashicorp/raft counted nonvoters)",
    ),
    Mutant(
        "leader-that-is-no-voter-counts-itself",
        "core/leader/inflight.py",
        "        matched = []\n",
        "        matched = [] if state.is_voter else [self.written] * 2\n",
        "dissertation §4.2.2: a leader that removes itself does not count itself in majorities",
    ),
    Mutant(
        "removed-leader-stays",
        "core/leader/leader.py",
        "        if node.state.is_voter:\n            return\n        removed",
        "        if node.state.configuration.servers:\n            return\n        removed",
        "dissertation §4.2.2: it steps down once the configuration without it is committed",
    ),
    Mutant(
        "match-index-kept-for-a-server-that-comes-again",
        "core/leader/peers.py",
        "            peer = self.by_id.pop(id)\n            self._publish_peers()",
        "            peer = self.by_id[id]\n            self._publish_peers()",
        "sessions.py: facts of another membership spell are dropped (hashicorp/raft, repl goroutines)",
    ),
    Mutant(
        "majority-of-the-committed-configuration",
        "core/leader/inflight.py",
        "        for voter in state.configuration.voters:\n",
        "        for voter in state.configurations.committed.voters:\n",
        "dissertation §4.1: a configuration is used as soon as it is in the log, for its own entry, too",
    ),
    Mutant(
        "nobody-stands-with-an-uncommitted-configuration",
        "core/roles/follower.py",
        "        if not state.may_campaign:\n",
        "        open_change = state.configurations.latest_index != state.configurations.committed_index\n"
        "        if not state.may_campaign or open_change:\n",
        "2: 'wait until it is clear who votes': nobody makes it clear once the leader is lost for good",
    ),
    Mutant(
        "removed-server-deposes-the-leader",
        "core/leader/leader.py",
        "if (\n"
        "                    replication.alive and not self._peers.is_leaving(replication)\n"
        "                ):",
        "if replication.alive:",
        "4: who is told of its removal may have stood for election meanwhile",
    ),
    Mutant(
        "change-forgotten-while-its-address-is-looked-at",
        "core/leader/membership.py",
        "        if self._checking_address is not None:\n"
        "            requests.append(self._checking_address)\n",
        "",
        "5: a request that is in no list for a moment",
    ),
    Mutant(
        "longer-log-of-the-same-term-judged-by-old-members",
        "core/rpc_handlers.py",
        "if candidate_last <= state.log.last else Configuration()",
        "if candidate_last.term <= state.log.last.term else Configuration()",
        "2: who has not heard of a new voter refuses it, so nobody leads once the leader is lost",
    ),
    Mutant(
        "removed-voter-never-stands",
        "core/state/node_state.py",
        "        return self.is_voter or was_voter\n",
        "        return self.is_voter or (was_voter and configurations.latest.find(self.server_id) "
        "is not None)\n",
        "2: a server that alone holds its uncommitted removal does not stand, and the others cannot win",
    ),
    Mutant(
        "votes-asked-of-the-committed-voters",
        "core/roles/candidate.py",
        "        for voter in state.configuration.voters:\n",
        "        for voter in state.configurations.committed.voters or state.configuration.voters:\n",
        "2: a candidate never asks the voter that was just added, and lacks its vote once the leader is lost",
    ),
    Mutant(
        "moved-voter-counts-as-just-heard",
        "core/leader/peers.py",
        "                contact = existing.replication.contact\n"
        "                existing.stop()\n"
        "                self.start(server)\n"
        "                self.by_id[server.id].replication.contact = contact\n",
        "                existing.stop()\n                self.start(server)\n",
        "3: a change of address counts as an answer, so a deposed leader that thaws serves stale reads",
    ),
    Mutant(
        "voter-that-catches-up-forgotten-at-a-step-down",
        "core/leader/membership.py",
        "        if self._catching_up is not None:\n"
        "            requests.append(self._catching_up.request)\n"
        "        if self._checking_address is not None:\n",
        "        if self._checking_address is not None:\n",
        "5: add_voter never returns if its leader is deposed while the new server catches up",
    ),
    Mutant(
        "start-does-not-finish-growing-up",
        "core/node.py",
        "        finish_catch_up(context)\n",
        "",
        "8: a server that crashed between catching up and noting it stays a newborn, and nobody is elected",
    ),
    Mutant(
        "pre-vote-judged-by-the-members-of-a-shorter-log",
        "core/rpc_handlers.py",
        "    members = _configuration_for_vote(state, candidate_last)\n"
        "    if node.foreign_logs.lacks_committed(request):\n",
        "    members = state.configuration\n    if node.foreign_logs.lacks_committed(request):\n",
        "2: who missed the entry that adds a voter refuses its pre-vote, so two of three never get a leader",
    ),
    Mutant(
        "election-needs-the-former-majority-too",
        "core/roles/candidate.py",
        "        if not is_elected(self._node.state.configuration, self._votes):\n            return None\n",
        "        observed = self._node.state.configurations\n"
        "        if not all(is_elected(one, self._votes) for one in (observed.latest, "
        "observed.committed) if one.servers):\n"
        "            return None\n",
        "2: after a change whose commit the followers have not heard of, a majority of the members "
        "elects nobody",
    ),
    Mutant(
        "leader-that-was-just-added-taken-for-a-stray",
        "core/rules/election.py",
        "    return current_leader is not None and current_leader != sender\n",
        "    return current_leader != sender\n",
        "2: who missed the entry that adds a voter refuses that voter as its leader, so nothing is "
        "committed any more",
    ),
    Mutant(
        "change-that-changes-nothing-answered-at-once",
        "core/leader/membership.py",
        "        if request is not self._address_checked and self._start_address_check(\n"
        "            request, configurations.latest.find(change.id)\n"
        "        ):\n",
        "        if after == configurations.latest:\n"
        "            request.future._index = configurations.latest_index\n"
        "            self._node.notifier.resolve(request.future)\n"
        "            return\n"
        "        if request is not self._address_checked and self._start_address_check(request, "
        "configurations.latest.find(change.id)):\n",
        "3: a leader that thaws confirms a change of members from its old list, though the cluster "
        "has another",
    ),
    Mutant(
        "removed-server-let-go-but-not-ended",
        "core/leader/peers.py",
        "                self._leaving.pop(id).peer.stop()\n",
        "                del self._leaving[id]\n",
        "4: the leader goes on talking to a removed server, and steps down for the higher term that "
        "this one answers",
    ),
    Mutant(
        "ballot-without-a-first-entry-counts-as-a-beginning",
        "core/roles/discovery.py",
        "        hard_state, is_new = state_after_discovery(state.hard_state, node.id, self._peer_info)\n",
        "        hard_state, is_new = state_after_discovery(state.hard_state, node.id, self._peer_info)\n"
        "        is_new = is_new and not state.hard_state.term  # nobody begins a cluster twice\n",
        "8: a new server that fell between its ballot and its first entry never begins its cluster",
    ),
]
