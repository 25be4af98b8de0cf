"""The parts of one server that each of its threads may use, and no more than those.

What belongs to the main thread alone is in context.py, which adds it to these.
"""

from __future__ import annotations

import logging
from typing import Any

from .._addresses import shown
from ..config import Config
from ..errors import NodeFailedError, RaftShutdownError
from ..messages import RpcHeader
from ..runtime.threads import Inbox, Runtime
from ..transport.base import Transport
from .apply.fsm_runner import FsmRunner
from .notifier import Notifier
from .state.node_state import NodeState
from .state.problems import Problems


class Parts:
    """What the threads of one server share.  Made by node.py, as a part of its NodeContext."""

    problems: Problems  # Set by NodeContext.

    def __init__(
        self,
        *,
        config: Config,
        runtime: Runtime,
        transport: Transport,
        state: NodeState,
        inbox: Inbox,
        fsm: FsmRunner,
        notifier: Notifier,
    ) -> None:
        self.config = config  # another one after each reload: look at it anew each time
        self.runtime = runtime
        self.transport = transport
        self.state = state
        self.inbox = inbox  # the main thread's
        self.fsm = fsm
        self.notifier = notifier
        self.id = config.local_id
        self.header = RpcHeader(config.local_id, transport.local_address)
        self.metrics = fsm.metrics
        self.log = NodeLogger(logging.getLogger("pyraft"), {"state": state})
        self.failure: NodeFailedError | None = None  # why this server stopped by itself

    def shut_down_error(self, outcome_unknown: bool = False) -> RaftShutdownError:
        """What whoever asks a server that is down gets to read, with the reason if it failed."""
        return RaftShutdownError(outcome_unknown=outcome_unknown, failure=self.failure or self.fsm.failure)


class NodeLogger(logging.LoggerAdapter[logging.Logger]):
    """Puts the server's id, term and role behind every line."""

    def log(self, level: int, msg: object, *args: Any, **kwargs: Any) -> None:
        state: Any = (self.extra or {})["state"]
        kwargs["stacklevel"] = kwargs.get("stacklevel", 1) + 1  # whoever called us wrote the line
        # Arguments, and no part of the format: an id may have a % in it, as fe80::1%eth0 has.
        args = (*args, shown(state.server_id), state.ballot.term, state.role)
        self.logger.log(level, f"{msg} [id=%s term=%d role=%s]", *args, **kwargs)
