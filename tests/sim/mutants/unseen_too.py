"""More planted bugs, three each of kinds 1 to 9 of by_kind.py, by a model that had not read the simulator."""

from __future__ import annotations

from .mutant import Edit, Mutant

_LIMITS = [
    Mutant(
        "checksum-of-a-later-piece-sent-with-a-repeated-one",
        "core/threads/peer_requests.py",
        "known = value if index == prev.index else checksum.at(prev.index)",
        "known = value if index >= prev.index else checksum.at(prev.index)",
        "1: a follower that is served from the store and needs a piece again is taken for one of "
        "another cluster",
    ),
    Mutant(
        "command-larger-than-a-batch-blocks-the-queue",
        "core/shared/proposals.py",
        "if count and (count >= max_count or size + more > max_bytes):",
        "if count >= max_count or size + more > max_bytes:",
        "1: a command above max_append_bytes is never taken, and all commands behind it wait with it",
    ),
    Mutant(
        "backlog-that-a-snapshot-replaced-taken-for-damage",
        "core/threads/fsm_runner.py",
        "if self._waits_for_snapshot(self.applied_index + 2):",
        "if self._waits_for_snapshot(self.applied_index + 1):",
        "1: a follower that reads its backlog piece by piece stops as damaged when a snapshot takes "
        "the log's place",
    ),
]

_LOST = [
    Mutant(
        "pre-vote-judged-by-the-members-of-a-shorter-log",
        "core/rpc_handlers.py",
        "    members = _members_to_judge_by(state, candidate_last)\n"
        "    if node.foreign_logs.lacks_committed(request):\n",
        "    members = state.configuration\n    if node.foreign_logs.lacks_committed(request):\n",
        "2: who missed the entry that adds a voter refuses its pre-vote, so two of three never get a leader",
    ),
    Mutant(
        "election-needs-the-former-majority-too",
        "core/roles/candidate.py",
        "        if not is_elected(self._node.state.configuration, self._votes):\n            return None\n",
        "        known = self._node.state.configurations\n"
        "        if not all(is_elected(one, self._votes) for one in (known.latest, known.committed) "
        "if one.servers):\n"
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
]

_READERS = [
    Mutant(
        "reads-finished-with-the-oldest-that-waits",
        "core/threads/fsm_runner.py",
        "            if read.target > self.applied_index:\n",
        "            if self._reads[0].target > self.applied_index:  # they come in the order of "
        "their indexes\n",
        "3: where reads of several rounds wait at a follower that lags, the later ones miss "
        "acknowledged writes",
    ),
    Mutant(
        "questions-that-wait-together-share-the-first-index",
        "core/roles/read_rounds.py",
        "        now, commit = self._node.runtime.now(), self._node.state.commit_index\n",
        "        now = self._node.runtime.now()\n"
        "        commit = self._asked[-1].commit if self._asked else self._node.state.commit_index\n",
        "3: a read that reaches the leader while another question waits gets that one's index and "
        "misses later writes",
    ),
    Mutant(
        "change-that-changes-nothing-answered-at-once",
        "core/roles/membership_changes.py",
        "        if request is not self._looked and self._look(request, "
        "configurations.latest.find(change.id)):\n",
        "        if after == configurations.latest:  # not worth an entry\n"
        "            request.future._index = configurations.latest_index\n"
        "            self._node.notifier.resolve(request.future)\n"
        "            return\n"
        "        if request is not self._looked and self._look(request, "
        "configurations.latest.find(change.id)):\n",
        "3: a leader that thaws confirms a change of members from its old list, though the cluster "
        "has another",
    ),
]

_ELECTIONS = [
    Mutant(
        "late-answer-takes-the-contact-back",
        "core/shared/leadership.py",
        "        if sent_at > self.contact:\n            self.contact = sent_at\n",
        "        self.contact = sent_at\n",
        "4: a leader whose heartbeats are all answered steps down because an answer to older entries "
        "came late",
    ),
    Mutant(
        "failed-heartbeats-never-forgiven",
        "core/threads/heartbeat.py",
        "                self._observe(ResumedHeartbeatObservation(session.peer.id))\n"
        "            self._failures = 0\n",
        "                self._observe(ResumedHeartbeatObservation(session.peer.id))\n",
        "4: a peer that was away once gets heartbeats so seldom that an idle leader who needs it "
        "loses its lease",
    ),
    Mutant(
        "removed-server-let-go-but-not-ended",
        "core/roles/peers.py",
        "                self._leaving.pop(id).peer.end()\n",
        "                del self._leaving[id]\n",
        "4: the leader goes on talking to a removed server, and steps down for the higher term that "
        "this one answers",
    ),
]

_ANSWERS = [
    Mutant(
        "snapshot-asked-for-during-a-capture-waits-for-the-next-look",
        "core/threads/snapshotter.py",
        "        while (self._restores or self._asked) and not self._stopping:\n",
        "        if (self._restores or self._asked) and not self._stopping:\n",
        "5: snapshot() or restore() that is called while another snapshot is captured is answered "
        "minutes late",
    ),
    Mutant(
        "deadlines-of-reads-between-rounds-forgotten",
        "core/threads/reads.py",
        "        left = [*self._waiting, *self._asking, *self._confirmed]\n",
        "        left = [*self._asking, *self._confirmed]\n",
        "5: once one read has timed out at a server without a leader, the others wait beyond their timeouts",
    ),
    Mutant(
        "look-up-reaches-past-commands-that-have-futures",
        "core/threads/fsm_runner.py",
        "        self._look_up = None  # one that waits must not reach into what stands behind it\n",
        "",
        "5: commands of a leader with a slow state machine are told that the server has stopped, and "
        "it runs on",
    ),
]

_RETURNS = [
    Mutant(
        "heartbeats-count-as-answers-to-entries",
        "core/threads/peer_window.py",
        "        return max(self.in_flight[0].at, self.heard_at)\n",
        "        return max(self.in_flight[0].at, self.heard_at, self._session.contact)\n",
        "6: a server that was away for a moment never gets the last entries that were lost on their "
        "way to it",
    ),
    Mutant(
        "wanted-snapshot-taken-only-if-something-is-new",
        "core/threads/snapshotter.py",
        "self._take_for_all(newer_than=0)  # the one that is there is of no use",
        "self._take_for_all(self._newest)",
        "6: an idle leader whose snapshot cannot be read takes no new one, so a server that returns "
        "gets nothing",
    ),
    Mutant(
        "snapshot-within-a-stale-log-not-installed",
        "core/installing.py",
        "    if request.last_log_index > state.commit_index:\n",
        "    if request.last_log_index > state.log.last.index:\n",
        "6: a former leader with a long uncommitted log declines the snapshot that it needs, again and again",
    ),
]

_COUNTERS = [
    Mutant(
        "bytes-of-refused-commands-count-as-waiting",
        "core/shared/proposals.py",
        "            count, size = len(items), size + self._bytes\n",
        "            self._bytes += size\n            count, size = len(items), self._bytes\n",
        "7: commands that found the queue full stay counted, and afterwards an empty queue looks full",
    ),
    Mutant(
        "one-applied-batch-given-back-at-a-time",
        "core/roles/appending.py",
        "        while self._unapplied and self._unapplied[0][0] <= applied:\n",
        "        if self._unapplied and self._unapplied[0][0] <= applied:\n",
        "7: applied batches still count as unapplied, and a leader near its limit holds commands "
        "back with nothing to do",
    ),
    Mutant(
        "questions-of-members-counted-as-waiting-for-main",
        "core/node.py",
        "        if isinstance(request, AskRequest):\n"
        "            self.questions.receive(rpc, request)\n"
        "            return\n",
        "",
        "7: the bytes of every question of another member stay counted, until the server refuses all "
        "entries as busy",
        also=(
            Edit(
                "core/node.py",
                "            return\n        self._inbox.put(rpc)\n",
                "            return\n"
                "        if isinstance(request, AskRequest):\n"
                "            self.questions.receive(rpc, request)\n"
                "            return\n"
                "        self._inbox.put(rpc)\n",
            ),
        ),
    ),
]

_CRASHES = [
    Mutant(
        "commit-index-compared-with-the-store-alone",
        "core/shared/node_log.py",
        "        if committed > self.last.index:\n",
        "        if committed > self._store.last_index():\n",
        "8: a server that fell between a leader's snapshot and the first entry behind it refuses to start",
    ),
    Mutant(
        "ballot-without-a-first-entry-counts-as-a-beginning",
        "core/roles/arrival.py",
        "        ballot, is_new = ballot_on_arrival(state.ballot, node.id, self._heard)\n",
        "        ballot, is_new = ballot_on_arrival(state.ballot, node.id, self._heard)\n"
        "        is_new = is_new and not state.ballot.term  # nobody begins a cluster twice\n",
        "8: a new server that fell between its ballot and its first entry never begins its cluster",
    ),
    Mutant(
        "snapshot-of-the-logs-own-term-taken-for-overtaken",
        "core/restoring.py",
        "log_store.get_log(last).term <= meta.term:",
        "log_store.get_log(last).term < meta.term:",
        "8: a start leaves out the snapshot that was received just before a crash, and fails if no "
        "older one is kept",
    ),
]

_DEAF = [
    Mutant(
        "every-command-puts-the-leaders-timer-off",
        "core/roles/leader.py",
        "                    wake_at = min(wake_at, self._callers.ends_at)\n",
        "                    latest = node.runtime.now() + node.config.leader_lease_timeout\n"
        "                    wake_at = min(latest, self._callers.ends_at)\n",
        "9: a leader that hears nobody keeps office while commands keep coming, and nobody else is elected",
    ),
    Mutant(
        "any-request-starts-the-followers-patience-anew",
        "core/roles/follower.py",
        "                    voted_at = node.voted_at\n                    answer(node, event)\n",
        "                    voted_at = node.voted_at\n"
        "                    answer(node, event)\n"
        "                    self._since = node.runtime.now()  # our slow disk is not the leader's silence\n",
        "9: the questions of a candidate that hears nobody keep the others from standing, so nobody "
        "leads for long",
    ),
    Mutant(
        "every-real-vote-asked-for-as-a-transfer",
        "core/roles/candidate.py",
        "node.header, self._term, last.index, last.term, self._is_transfer, lineage",
        "node.header, self._term, last.index, last.term, not self._is_pre_vote, lineage",
        "9: without pre-votes a server that hears nobody deposes every leader at each of its elections",
    ),
]

UNSEEN_TOO: tuple[Mutant, ...] = (
    *_LIMITS,
    *_LOST,
    *_READERS,
    *_ELECTIONS,
    *_ANSWERS,
    *_RETURNS,
    *_COUNTERS,
    *_CRASHES,
    *_DEAF,
)
