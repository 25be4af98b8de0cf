"""The rule by which a leader gives way: commands wait for it, and the other voters could do better.

A command passes the leader's main thread and disk, its network, and its state machine. At each stage, the rule
compares the leader with the other voters, so a fault that they share changes nothing.

The rule runs on the ``pyraft-<id>-give-way`` thread. That thread never logs, touches a disk or calls the
application, because any of them may be what is stuck. Its clock counts samples, so it ignores a pause of the
whole process.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from functools import partial
from hashlib import shake_128
from math import inf

from ...errors import RaftError
from ...futures import RaftFuture
from ...messages import AppendEntriesRequest, AppendEntriesResponse
from ..context import NodeContext
from ..rules.election import is_elected
from ..rules.timing import adaptive_timeout
from ..state.events import TransferRequested
from ..state.leadership import Leadership, PeerReplication
from .availability import fit_members, why_unfit
from .inflight import InflightBatch

_APPLY_SECONDS = 9.0
"""How far a state machine may trail. A snapshot or a read may occupy a healthy one for seconds."""
_UNFIT_SECONDS = 1.25
"""The same for one that is stalled or has diverged. If a command is slow everywhere, some member finishes first."""
_PACKET_BYTES = 1500
_MAX_PACKETS = 6
"""A probe and its timeout grow by this factor while the commit is overdue, to exceed a jumbo frame too."""


class GiveWay:
    """The rule and its evidence, for one term of leadership."""

    def __init__(self, node: NodeContext, leadership: Leadership) -> None:
        self._node, self._leadership = node, leadership
        self.ended = node.runtime.signal()
        self._clock = self._retry_at = self._probe_at = self._slow_until = 0.0
        self._turn, self._turn_at = -1, 0.0
        self._awaited, self._awaited_at, self._peers_s = 0, 0.0, 0.0
        self._applied: deque[tuple[float, dict[str, float]]] = deque()  # The voters' progress at each sample.

    def run(self) -> None:
        """Apply the rule until ``ended`` is set."""
        node, leadership = self._node, self._leadership
        while not self.ended.wait(interval := min(node.config.election_timeout / 4, 1.0)):
            self._clock += interval
            voters = self._responding_voters()
            senders, appliers = self._better_senders(voters), self._better_appliers(voters)
            if (overdue_s := self._overdue_seconds(voters)) >= 0:
                leadership.silenced_turn = self._turn  # Only the main thread could transfer leadership.
                node.failed_to_serve[node.id] = node.runtime.now()
                if overdue_s >= node.config.election_timeout / 2:
                    self._slow_until = self._clock + node.config.election_timeout
            elif (senders or appliers) and self._clock >= self._retry_at:
                # A transfer that fails rejects commands for two timeouts, which matters only if they could commit.
                self._retry_at = self._clock + (2 if senders else 10) * node.config.election_timeout
                node.failed_to_serve[node.id] = node.runtime.now()
                target = max(senders or appliers, key=lambda id: self._rank(voters[id]))
                node.inbox.put(TransferRequested(RaftFuture(node.runtime), target, None, bool(senders)))

    def _responding_voters(self) -> dict[str, PeerReplication]:
        peers, is_voter = self._leadership.peers, self._node.state.configuration.is_voter
        recently = self._node.runtime.now() - self._node.config.election_timeout
        return {id: peer for id, peer in peers.items() if is_voter(id) and peer.contact > recently}

    def _rank(self, voter: PeerReplication) -> tuple[int, bool, bool]:
        return voter.match_index, why_unfit(self._node, voter.peer.id) is None, voter.checked_index < inf

    def _overdue_seconds(self, voters: dict[str, PeerReplication]) -> float:
        """Return by how much the main thread's event exceeds a limit that grows with the others' time to store."""
        node, configuration = self._node, self._node.state.configuration
        if (turn := self._leadership.turn) != self._turn:
            self._turn, self._turn_at = turn, self._clock
        # A voter that this leader cannot reach may well do better, so only those that respond count as slow.
        others = {voter.id for voter in configuration.voters} - {node.id}
        slow = {id for id, peer in voters.items() if peer.is_storing(self._awaited)}
        if slow and not is_elected(configuration, others - slow):
            self._peers_s = self._clock - self._awaited_at
        elif (last_index := node.state.log.last.index) != self._awaited:
            self._awaited, self._awaited_at, self._peers_s = last_index, self._clock, 0.0
        return self._clock - self._turn_at - adaptive_timeout(node.config, self._peers_s) if others else -inf

    def _better_senders(self, voters: dict[str, PeerReplication]) -> list[str]:
        """Return the possible successors, if lost packets keep this leader from committing."""
        node, configuration = self._node, self._node.state.configuration
        can_commit = is_elected(configuration, [node.id, *(id for id in voters if not voters[id].is_blocked)])
        # This server's log is longer, so a successor must win without its vote.
        is_replaceable = not can_commit and is_elected(configuration, voters)
        # A transfer to a voter that has diverged fails, even if it is forced.
        faults = {id: why_unfit(node, id, needs_majority=True) for id in voters}
        eligible = [id for id, unfit in faults.items() if unfit is None or not unfit.has_diverged]
        return [id for id in eligible if is_replaceable and not node.has_failed_to_serve(id)]

    def _better_appliers(self, voters: dict[str, PeerReplication]) -> list[str]:
        """Return the possible successors, if this leader trails them in storing or applying, or has diverged."""
        node, unfit, earlier = self._node, why_unfit(self._node, self._node.id), {}
        # Infinity is progress that cannot be compared. It counts only against a leader that is unfit.
        progress = {id: inf if unfit and unfit.has_diverged else voters[id].checked_index for id in voters}
        self._applied.append((self._clock, progress))
        while self._applied[0][0] <= self._clock - (_UNFIT_SECONDS if unfit else _APPLY_SECONDS):
            earlier = self._applied.popleft()[1]
        # A successor must be past the entry that blocks this server, so leadership never moves in a circle.
        # That may be any entry of the batch, and members divide the log into batches differently.
        ahead = [id for id, at in earlier.items() if at >= node.fsm.batch_end and (unfit or at < inf)]
        # Slow events may each end before the silence causes an election.
        return [
            id for id in voters if (id in ahead or self._clock < self._slow_until) and id in fit_members(node)
        ]

    # -- Evidence of lost packets --

    def probe(self, oldest: InflightBatch | None) -> None:
        """Probe the voters if ``oldest`` has waited unusually long for its commit. Main thread only.

        The wait proves nothing, because a slow disk or a narrow link also causes it. Each voter therefore gets a
        request that is just larger than a packet, between two small ones.
        """
        node, now, timeout = self._node, self._node.runtime.now(), self._node.config.election_timeout
        usual_s = timeout / 4 + min(self._leadership.commit_s, 10 * timeout)
        if oldest is None or now - oldest.appended_at < usual_s:
            for peer in self._leadership.peers.values():
                peer.blocked_at = None
        elif now >= self._probe_at:
            packets = min(1 + int((now - oldest.appended_at) / timeout / 2), _MAX_PACKETS)
            self._probe_at = now + packets * timeout  # This leaves most of a narrow link to the entries.
            # A filter may drop an entry for its content, and a tunnel may compress padding that is not random.
            size, entry = packets * _PACKET_BYTES, max(oldest.logs, key=lambda entry: len(entry.data))
            rest = size - len(entry.data) - len(entry.extensions)
            entries, padding = ([entry], rest) if rest >= 0 else ([], size)
            # Empty servers of Go and of releases before 0.5 accept term 0, but they lack the previous entry.
            large = AppendEntriesRequest(node.header, 0, 1, 1, entries, outcomes=shake_128().digest(padding))
            for id, peer in self._responding_voters().items():
                node.spawn(f"size-{id}", partial(self._send_probes, peer, large, packets))

    def _send_probes(self, peer: PeerReplication, large: AppendEntriesRequest, packets: int) -> None:
        small = replace(large, entries=[], outcomes=b"")
        matched, before = peer.match_index, self._last_index(peer, small)
        is_lost = before is not None and self._last_index(peer, large, packets) is None
        # A log that has grown shows that the large request only waited for the peer's disk.
        peer.blocked_at = matched if is_lost and self._last_index(peer, small) == before else None

    def _last_index(self, peer: PeerReplication, probe: AppendEntriesRequest, packets: int = 1) -> int | None:
        """Send a request for term 0, which every Raft server rejects. Return the peer's last index, or None."""
        timeout = packets * adaptive_timeout(self._node.config, 2 * peer.round_trip_s)
        try:
            response = self._node.call(peer.peer, probe, timeout)
        except RaftError:
            return None
        return response.last_log if isinstance(response, AppendEntriesResponse) else None
