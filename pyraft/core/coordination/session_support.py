"""Ask a member whether its state machine has client sessions. A member from ``Raft.open`` has no gateway to ask."""

from __future__ import annotations

from ...configuration import Server
from ...fsm import FSM
from ...futures import RaftFuture
from ..app_rpc import OlderMemberError
from ..apply.outcomes import EXCEPTIONS
from ..channel import Channel
from ..context import NodeContext
from ..state.leadership import PeerReplication

_TIMEOUT = 0.25
"""Seconds beyond two round trips. Commands wait meanwhile, so this is half of a client's shortest attempt."""
_PLAIN_TIMEOUT = 1.0
"""The same for a member whose heartbeats show a plain state machine."""
_MAX_WRAPPERS = 4


class SessionSupport:
    """Both sides of the request. Thread-safe."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.channel = Channel(
            node, "sessions", lambda _: {"has_sessions": _has_sessions(node.fsm.capabilities.fsm)}
        )

    def is_lacking(self, member: Server) -> RaftFuture[bool]:
        """Return a future for whether ``member`` responds, and lacks sessions. It never fails."""
        future: RaftFuture[bool] = RaftFuture(self._node.runtime)
        peer = self._peer(member)
        seconds = _PLAIN_TIMEOUT if self._has_plain_scheme(member) else _TIMEOUT
        call = self.channel.send(member, {}, seconds + (0.0 if peer is None else 2 * peer.round_trip_s))
        call.add_done_callback(lambda _: future.try_set_result(self._shows_lack(member, call)))
        return future

    def _shows_lack(self, member: Server, call: RaftFuture[bytes]) -> bool:
        try:
            return self.channel.result(call).get("has_sessions") is False
        except OlderMemberError:  # In every release that reports a scheme, ``Sessions`` compares results.
            return self._has_plain_scheme(member)
        except Exception:  # Neither silence nor a malformed response is evidence.
            return False

    def _has_plain_scheme(self, member: Server) -> bool:
        peer = self._peer(member)
        return peer is not None and peer.scheme == EXCEPTIONS

    def _peer(self, member: Server) -> PeerReplication | None:
        leadership = self._node.leadership
        return None if leadership is None else leadership.peers.get(member.id)


def _has_sessions(fsm: FSM, depth: int = _MAX_WRAPPERS) -> bool:
    """Return whether ``fsm`` is ``Sessions``, or an application's wrapper that may pass entries on to it."""
    if hasattr(type(fsm), "_pyraft_has_sessions"):
        return True
    attributes = list(vars(fsm).values()) if depth else []
    return any(_has_sessions(value, depth - 1) for value in attributes if isinstance(value, FSM))
