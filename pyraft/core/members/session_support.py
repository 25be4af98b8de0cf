"""Ask other members whether their state machines are wrapped in ``Sessions``, which deduplicates retried commands.

If only some members had sessions, the others would apply a retried command twice. A member with sessions therefore
calls ``is_lacking``, for example before the cluster's first session opens. A member without them calls
``find_members_with_sessions`` before it applies a session's entry, and stops if there are any. Every member answers.
"""

from ..._fsm.sessions import contains_sessions
from ...configuration import Server
from ...errors import UnsupportedProtocolError
from ...futures import RaftFuture
from ..apply.record.outcomes import EXCEPTIONS, VALUES
from ..channels.channel import Channel
from ..context import NodeContext
from ..state.leadership import PeerReplication

_TIMEOUT = 0.25
"""Seconds to wait beyond two round trips. Clients wait meanwhile, so this is half of a client's shortest timeout."""
_PLAIN_TIMEOUT = 1.0
"""Replaces ``_TIMEOUT`` for a member whose heartbeat responses show a state machine without ``Sessions``."""


class SessionSupport:
    """The sender and the receiver of the request about ``Sessions``. Thread-safe."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.channel = Channel(
            node, "sessions", lambda _: {"has_sessions": contains_sessions(node.fsm.capabilities.fsm)}
        )

    def is_lacking(self, member: Server) -> RaftFuture[bool]:
        """Return a future for whether ``member`` responds, and lacks sessions. It never fails."""
        future: RaftFuture[bool] = RaftFuture(self._node.runtime)
        peer = self._peer(member)
        seconds = _PLAIN_TIMEOUT if self._has_plain_scheme(member) else _TIMEOUT
        call = self.channel.send(member, {}, seconds + (0.0 if peer is None else 2 * peer.round_trip_s))
        call.add_done_callback(lambda _: future.try_set_result(self._reports_lack(call)))
        return future

    def find_members_with_sessions(self) -> list[str]:
        """Return the IDs of the members that report sessions. Block until one does, or the leader reports none.

        Call this method on the FSM thread. It does not wait for a leader during the startup, which may be waiting
        for this thread, or once the server stops.
        """
        node, seconds = self._node, _PLAIN_TIMEOUT
        while not node.fsm.status.stopping:
            leader, retry_at = node.state.leader, node.runtime.now() + _TIMEOUT
            members = {member.id: member for member in node.state.configuration.servers}
            if leader is not None:
                members.setdefault(leader[0], Server(*leader))
            members.pop(node.id, None)
            calls = {id: self.channel.send(member, {}, seconds) for id, member in members.items()}
            answers = {id: self._wait_for_answer(call, seconds) for id, call in calls.items()}
            # Without a report of sessions, wait for the leader's answer, or for all answers if there is no leader.
            deciding = answers.values() if leader is None else [answers.get(leader[0], False)]
            if any(answers.values()) or None not in deciding or node.state.last_contact is None:
                return [id for id, has_sessions in answers.items() if has_sessions]
            node.runtime.signal().wait(max(retry_at - node.runtime.now(), 0.0))
            seconds = max(seconds, node.config.election_timeout)
        return []

    def _wait_for_answer(self, call: RaftFuture[bytes], seconds: float) -> bool | None:
        """Return whether the member reports sessions, or None if it is silent."""
        done = self._node.runtime.signal()
        call.add_done_callback(lambda _: done.set())
        try:
            return self.channel.result(call).get("has_sessions") is True if done.wait(seconds) else None
        except Exception as error:
            return False if isinstance(error, UnsupportedProtocolError) else None

    def _reports_lack(self, call: RaftFuture[bytes]) -> bool:
        try:
            return self.channel.result(call).get("has_sessions") is False
        except Exception:  # Neither silence nor a malformed response is evidence.
            return False

    def _has_plain_scheme(self, member: Server) -> bool:
        """Return whether the peer encodes outcomes as a state machine without ``Sessions`` does."""
        peer = self._peer(member)
        return peer is not None and peer.scheme in (EXCEPTIONS, VALUES)

    def _peer(self, member: Server) -> PeerReplication | None:
        leadership = self._node.leadership
        return None if leadership is None else leadership.peers.get(member.id)
