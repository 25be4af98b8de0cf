"""Channels: named kinds of request, each with its own handler, that members send each other outside the log.

A channel, such as "verify", uses the same message as ``Raft.ask``, with its name in front of the receiver's ID.
hashicorp/raft and the versions of pyraft that lack a channel reject its requests without any effect.
"""

import json
from collections.abc import Callable
from typing import Any

from ...configuration import Server
from ...futures import RaftFuture
from ..services import NodeServices
from .rpc import AppRpc, Handler

Message = dict[str, Any]


class BytesChannel:
    """One server's endpoint of a channel. All methods are thread-safe.

    Attributes:
        prefix: The prefix of the receiver's ID in a request. A member without the channel finds that the
            request is addressed to another server, and rejects it without calling the application's handler.
        rpc: The sender and receiver, which ``Node`` routes requests to, stops and joins.
    """

    def __init__(self, node: NodeServices, name: str, respond: Handler | None) -> None:
        """Create the endpoint without starting a thread.

        Args:
            name: The name in the prefix and in the names of the threads. It is part of the protocol.
            respond: Returns the response to a request. It runs on a thread of its own, and may block.
        """
        self._runtime = node.runtime
        self.prefix = f"\0{name}\0"
        self.rpc = AppRpc(node, self.prefix, (f"{name}-call", f"{name}-answer"))
        self.rpc.handler = respond

    def call(self, server: Server, request: bytes, seconds: float) -> RaftFuture[bytes]:
        """Send ``request`` and return a future for the response. Never blocks."""
        future: RaftFuture[bytes] = RaftFuture(self._runtime)
        self.rpc.send(server, request, self._runtime.now() + seconds, future)
        return future


class Channel(BytesChannel):
    """A channel on which each request and each response is a JSON object."""

    def __init__(self, node: NodeServices, name: str, respond: Callable[[Message], Message]) -> None:
        super().__init__(node, name, lambda data: json.dumps(respond(json.loads(data))).encode())

    def send(self, server: Server, request: Message, seconds: float) -> RaftFuture[bytes]:
        """Send ``request`` and return a future to pass to ``result``. Never blocks."""
        return self.call(server, json.dumps(request).encode(), seconds)

    def result(self, call: RaftFuture[bytes], timeout: float | None = None) -> Message:
        """Wait up to ``timeout`` seconds for the response to a call, and return it.

        Raises:
            UnsupportedProtocolError: If the server is running, but does not support these requests.
            RaftError, TimeoutError: If there is no response.
        """
        response: Message = json.loads(call.result(timeout))
        return response
