"""The channel on which members coordinate membership changes and leader priorities, outside the log.

Each request is a JSON object with a ``kind``: "step" (steps.py), "claim" or "hold" (priority.py), or "hello". A "hello"
changes nothing. Its response shows that the server is up, its priority, and whether it has a foreign log.
"""

from collections.abc import Callable

from ...errors import TransportError
from ...futures import RaftFuture
from ...status import RaftState
from ..channels.channel import Channel, Message
from ..context import NodeContext

_POLLS_PER_TIMEOUT = 50  # How often ``wait_until`` checks its condition in one election timeout.


class MembersChannel(Channel):
    """One server's end of the channel. All methods are thread-safe.

    Attributes:
        handlers: The function that responds to each kind of request. It may block.
    """

    def __init__(self, node: NodeContext) -> None:
        super().__init__(node, "members", lambda request: self.handlers[request["kind"]](request))
        self._node = node
        self.handlers: dict[str, Callable[[Message], Message]] = {"hello": self._on_hello}

    def response(self, call: RaftFuture[bytes]) -> Message:
        """Return the response to a call without waiting for it.

        Raises:
            UnsupportedProtocolError: If the server is running, but does not support these requests.
            TransportError: If there is no response.
        """
        if not call.done():
            raise TransportError("no response")
        return self.result(call)

    def wait_until(self, condition: Callable[[], object], seconds: float) -> bool:
        """Poll ``condition`` for up to ``seconds``, and return whether it became true.

        Raises:
            RaftShutdownError: If the server stopped first.
        """
        node = self._node
        deadline, timer = node.runtime.now() + seconds, node.runtime.signal()
        while not condition():
            if node.state.role is RaftState.SHUTDOWN:
                raise node.shut_down_error()
            remaining = deadline - node.runtime.now()
            if remaining <= 0:
                return False
            timer.wait(min(remaining, node.config.election_timeout / _POLLS_PER_TIMEOUT, 0.1))
        return True

    def _on_hello(self, request: Message) -> Message:
        response: Message = {"priority": self._node.config.leader_priority}
        if self._node.foreign_logs.checksum_mismatch(bytes.fromhex(request.get("lineage", ""))):
            response["is_foreign"] = True
        return response
