"""The requests with which members coordinate membership changes and leader priorities.

Each request and each response is a JSON object. They never reach the log, and hashicorp/raft and older versions
of pyraft reject them without any effect.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from ...configuration import Server
from ...errors import RaftError, TransportError, UnsupportedProtocolError
from ...futures import RaftFuture
from ...status import RaftState
from ..app_rpc import AppRpc
from ..context import NodeContext

CHANNEL = "\0members\0"
"""The prefix of the receiver's ID in a request, which keeps it away from the application's handler."""
_POLLS_PER_TIMEOUT = 50

Message = dict[str, Any]


class Channel:
    """One server's endpoint. All methods are thread-safe.

    Attributes:
        handlers: The function that responds to each kind of request. It may block.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.rpc = AppRpc(node, CHANNEL, ("members-call", "members-answer"))
        self.rpc.handler = self._handle
        self.handlers: dict[str, Callable[[Message], Message]] = {"hello": self._on_hello}

    def send(self, server: Server, request: Message, seconds: float) -> RaftFuture[bytes]:
        """Send ``request`` and return a future to pass to ``response``."""
        future: RaftFuture[bytes] = RaftFuture(self._node.runtime)
        self.rpc.send(server, json.dumps(request).encode(), self._node.runtime.now() + seconds, future)
        return future

    def response(self, call: RaftFuture[bytes]) -> Message:
        """Return the response to a call without waiting for it.

        Raises:
            UnsupportedProtocolError: If the server is running, but does not support these requests.
            TransportError: If there is no response.
        """
        if not call.done():
            raise TransportError("no response")
        try:
            response: Message = json.loads(call.result())
        except RaftError as error:
            if repr(CHANNEL)[1:-1] in str(error):  # An older version quotes the receiver's ID.
                raise UnsupportedProtocolError("it runs an older version of pyraft") from error
            raise
        return response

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

    def _handle(self, data: bytes) -> bytes:
        request = json.loads(data)
        return json.dumps(self.handlers[request["kind"]](request)).encode()
