"""Planted bugs of the first nine kinds of by_kind.py, written by a model that had not read the simulator."""

from __future__ import annotations

from .mutant import Mutant

_LIMITS = [
    Mutant(
        "read-goes-on-behind-a-chunk-that-did-not-fit",
        "core/shared/node_log.py",
        "at_least_one=not logs))\n            break\n",
        "at_least_one=not logs))\n            continue\n",
        "1: a read that is cut by bytes has a gap, so a state machine that is far behind skips commands",
    ),
    Mutant(
        "entry-larger-than-one-read-is-not-found",
        "core/shared/node_log.py",
        "        if room < 0 and not (at_least_one and count == 0):\n",
        "        if room < 0:\n",
        "1: an entry in memory that is larger than one read counts as lost: a server stops, or a peer stalls",
    ),
    Mutant(
        "log-begins-where-the-last-step-would-end",
        "core/shared/node_log.py",
        "        self.first_index = last + 1 if last < self.last.index else 0\n",
        "        self.first_index = upto + 1 if upto < self.last.index else 0\n",
        "1: a compaction of several steps deletes only the first, and the rest stays on the disk",
    ),
    Mutant(
        "leader-without-room-woken-only-for-a-full-batch",
        "core/node.py",
        "        if len(proposals):\n            proposals.channel.poke()\n",
        "        config = self.context.config\n"
        "        if proposals.has(config.max_append_entries, config.max_append_bytes):\n"
        "            proposals.channel.poke()\n",
        "1: the last commands of a burst that reached max_uncommitted_entries wait until another one comes",
    ),
]

_LOST_FOR_GOOD = [
    Mutant(
        "longer-log-of-the-same-term-judged-by-old-members",
        "core/rpc_handlers.py",
        "if candidate_last <= state.log.last else Configuration()",
        "if candidate_last.term <= state.log.last.term else Configuration()",
        "2: who has not heard of a new voter refuses it, so nobody leads once the leader is lost",
    ),
    Mutant(
        "removed-voter-never-stands",
        "core/shared/state.py",
        "        return self.is_voter or was_voter\n",
        "        return self.is_voter or (was_voter and known.latest.find(self.server_id) is not None)\n",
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
        "term-of-a-refused-pre-vote-not-adopted",
        "core/roles/candidate.py",
        "            if response.term > self._term:  # a refused pre-vote may carry the term that we "
        "asked about\n",
        "            if response.term > self._term and not self._is_pre_vote:  # a pre-vote changes "
        "nothing\n",
        "2: the survivor with the best log never learns the other's term, and neither is ever elected",
    ),
]

_READERS = [
    Mutant(
        "answer-of-an-earlier-round-taken",
        "core/threads/reads.py",
        "            if answer is not None and answer.round is this_round:\n",
        "            if answer is not None:\n",
        "3: after one round ran out of time reads get the answer to an earlier question, and are stale",
    ),
    Mutant(
        "round-cut-to-the-least-patient-reader",
        "core/threads/reads.py",
        "        most_patient = max(read.deadline for read in self._asking)\n",
        "        most_patient = min(read.deadline for read in self._asking)\n",
        "3: while impatient readers keep coming over a slow link, the patient ones get no answer either",
    ),
    Mutant(
        "later-read-index-replaces-those-that-wait",
        "core/threads/fsm_runner.py",
        "                    self._reads.append(event)\n",
        "                    self._reads = [event]  # rounds come one after the other\n",
        "3: reads that wait for a lagging state machine are dropped when the next round is confirmed",
    ),
    Mutant(
        "moved-voter-counts-as-just-heard",
        "core/roles/peers.py",
        "                contact = known.session.contact\n"
        "                known.end()\n"
        "                self.start(server)\n"
        "                self.by_id[server.id].session.contact = contact\n",
        "                known.end()\n                self.start(server)\n",
        "3: a change of address counts as an answer, so a deposed leader that thaws serves stale reads",
    ),
]

_NEEDLESS_ELECTIONS = [
    Mutant(
        "leader-does-not-count-itself-as-heard",
        "core/context.py",
        "        if state.role is RaftState.LEADER:\n            return leader[0]\n",
        "",
        "4: a leader grants its vote to a follower that was cut off for a moment, and loses its office",
    ),
    Mutant(
        "silent-voter-taken-for-an-older-version",
        "core/roles/candidate.py",
        "        if not isinstance(error, UnsupportedProtocolError):\n            return None\n",
        "        if not isinstance(error, UnsupportedProtocolError):\n"
        "            return RequestPreVoteResponse(request.header, request.term, True)\n",
        "4: a server that is cut off wins its pre-votes, raises its term and deposes the leader on return",
    ),
    Mutant(
        "late-request-of-a-former-leader-deposes",
        "core/roles/leader.py",
        "        if term is not None and term >= self._leadership.term:\n",
        "        if term is not None:\n",
        "4: one late heartbeat of an earlier term makes a healthy leader step down",
    ),
    Mutant(
        "last-step-of-a-compaction-looks-like-a-stalled-disk",
        "core/context.py",
        "        if leadership is not None:\n            leadership.write_began_at = None\n",
        "        if leadership is not None and self._compacting:\n"
        "            leadership.write_began_at = None\n",
        "4: a leader that takes a snapshot and then gets no command falls silent and loses its office",
    ),
]

_UNANSWERED = [
    Mutant(
        "reads-that-came-during-a-failed-round-lost",
        "core/threads/reads.py",
        "            self._waiting = reads + self._waiting\n",
        "            self._waiting = reads\n",
        "5: a read that comes while a round fails is never answered, not even at its deadline",
    ),
    Mutant(
        "voter-that-catches-up-forgotten-at-a-step-down",
        "core/roles/membership_changes.py",
        "        if self._catching_up is not None:\n"
        "            requests.append(self._catching_up.request)\n"
        "        if self._looking is not None:\n",
        "        if self._looking is not None:\n",
        "5: add_voter never returns if its leader is deposed while the new server catches up",
    ),
    Mutant(
        "transfer-forgotten-before-the-target-was-told",
        "core/roles/transfer.py",
        "        else:\n"
        '            self._fail("this server stopped leading before the target had caught up")\n',
        "",
        "5: a transfer to a lagging server never ends if its leader is deposed first",
    ),
    Mutant(
        "command-overtaken-by-a-restore-told-of-a-shutdown",
        "core/threads/fsm_runner.py",
        "        if batch.logs[-1].index <= self._restored_at:\n            self._finish_replaced(batch)\n",
        "        if batch.logs[-1].index <= self._restored_at:\n            self._dispose(batch)\n",
        "5: a command that commits during a restore hears 'shut down' from a server that goes on",
    ),
]

_IDLE_RETURNS = [
    Mutant(
        "returning-peer-asked-only-if-it-lacks-entries",
        "core/threads/replicator.py",
        "                    if not self._window.in_flight:\n"
        "                        self._back_to_probing()\n",
        "                    if not self._window.in_flight and self._progress.next <= "
        "self._entries.last.index:\n"
        "                        self._back_to_probing()\n",
        "6: a peer that had everything and restarts is not told the last commit until a command comes",
    ),
    Mutant(
        "backlog-in-the-store-applied-up-to-the-commit-before",
        "core/rpc_handlers.py",
        "        node.fsm.committed_up_to(commit)\n",
        "        node.fsm.committed_up_to(before)\n",
        "6: a restarted follower learns the last commit and does not apply it until a command comes",
    ),
    Mutant(
        "commits-found-at-a-start-not-given-to-the-fsm",
        "core/node.py",
        "            context.fsm.committed_up_to(committed)\n",
        "",
        "6: a server whose stored commit index is the leader's comes back with an old state and keeps it",
    ),
    Mutant(
        "snapshot-of-the-last-applied-entry-not-sent",
        "core/threads/snapshotter.py",
        "                if meta.index > self._node.fsm.applied_index:\n",
        "                if meta.index >= self._node.fsm.applied_index:\n",
        "6: a leader that has applied nothing since its snapshot never sends it to a peer that needs it",
    ),
]

_COUNTERS = [
    Mutant(
        "bytes-of-a-forgotten-window-stay-counted",
        "core/threads/peer_window.py",
        "        self.in_flight.clear()\n        self._bytes = 0\n",
        "        self.in_flight.clear()\n",
        "7: each broken stream leaks its bytes, until that peer gets only one request at a time",
    ),
    Mutant(
        "requests-of-a-closed-stream-stay-in-flight",
        "core/threads/replicator.py",
        "        self._session.in_flight = 0\n",
        "",
        "7: status shows requests in flight to a peer for which nothing is under way",
    ),
    Mutant(
        "bytes-of-abandoned-requests-stay-waiting",
        "core/context.py",
        "                if isinstance(event, IncomingRpc):\n"
        "                    self.forget_rpc_bytes(event.size_bytes)\n",
        "                if isinstance(event, IncomingRpc) and not event.abandoned:\n"
        "                    self.forget_rpc_bytes(event.size_bytes)\n",
        "7: requests whose callers gave up stay counted, until the server tells everybody that it is busy",
    ),
    Mutant(
        "last-applied-batch-still-counts-as-unapplied",
        "core/roles/appending.py",
        "self._unapplied[0][0] <= applied:",
        "self._unapplied[0][0] < applied:",
        "7: the newest batch stays counted at rest, and after a large one the leader takes no more commands",
    ),
]

_CRASHES = [
    Mutant(
        "start-does-not-finish-growing-up",
        "core/node.py",
        "        grow_up(context)\n",
        "",
        "8: a server that crashed between catching up and noting it stays a newborn, and nobody is elected",
    ),
    Mutant(
        "start-drops-the-old-log-only-in-memory",
        "core/shared/node_log.py",
        "            self.reset(snapshot)\n",
        "            self.last, self.first_index = snapshot, 0\n",
        "8: the log that a received snapshot replaced stays in the store, and a later start fails on it",
    ),
    Mutant(
        "replaced-entries-taken-for-another-clusters",
        "core/shared/node_log.py",
        "                if term == mark.term and value != mark.value:\n",
        "                if value != mark.value:\n",
        "8: a crash between a received snapshot and dropping a diverged log leaves a server that cannot"
        " start",
    ),
    Mutant(
        "first-entry-written-before-its-term",
        "core/roles/follower.py",
        "    state.adopt_term(1)\n"
        "    entry = Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration))\n"
        "    state.log.replace_suffix([entry])\n",
        "    entry = Log(1, 1, LogType.CONFIGURATION, encode_configuration(configuration))\n"
        "    state.log.replace_suffix([entry])\n"
        "    state.adopt_term(1)\n",
        "8: a crash in the middle of a live bootstrap leaves a directory that no start accepts",
    ),
]

_DEAF = [
    Mutant(
        "new-leader-keeps-office-until-its-first-commit",
        "core/roles/leader.py",
        "            if self._lease.has_ended():\n",
        "            if self._may_read() and self._lease.has_ended():\n",
        "9: a leader that hears nobody from its election on never steps down, and keeps the others quiet",
    ),
    Mutant(
        "leader-on-its-way-out-needs-no-majority",
        "core/roles/lease.py",
        "        now = self._node.runtime.now()\n        if self._ends_at(now) > now:\n",
        "        if not self._node.state.is_voter:\n"
        "            return False  # it goes anyway, once its removal is committed\n"
        "        now = self._node.runtime.now()\n"
        "        if self._ends_at(now) > now:\n",
        "9: a leader that goes deaf while it removes or demotes itself stays, and nothing is committed",
    ),
    Mutant(
        "transfer-candidate-stays-one",
        "core/roles/candidate.py",
        "                    return Next(RoleName.CANDIDATE)\n",
        "                    return Next(RoleName.TRANSFER_CANDIDATE if self._is_transfer else "
        "RoleName.CANDIDATE)\n",
        "9: the target of a transfer that hears no votes deposes every later leader",
    ),
    Mutant(
        "leader-steps-down-for-a-term-that-was-only-asked-about",
        "core/roles/leader.py",
        "        if node.state.ballot.term > self._leadership.term:\n",
        '        if getattr(request, "term", 0) > self._leadership.term:\n',
        "9: a deaf server's requests for votes end the office of a leader that has refused them",
    ),
]

UNSEEN: tuple[Mutant, ...] = (
    *_LIMITS,
    *_LOST_FOR_GOOD,
    *_READERS,
    *_NEEDLESS_ELECTIONS,
    *_UNANSWERED,
    *_IDLE_RETURNS,
    *_COUNTERS,
    *_CRASHES,
    *_DEAF,
)
