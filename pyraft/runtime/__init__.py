"""Where a server's clock, threads, inboxes and chance come from; transports and stores of one's own may ask it, too."""

from __future__ import annotations

from .process import ForkGuard
from .threads import (
    CallerSignal,
    Inbox,
    NotifyChannel,
    Runtime,
    Signal,
    Task,
    ThreadInbox,
    ThreadRuntime,
    ThreadSignal,
    ThreadTask,
    checked_timeout,
    new_condition,
)

__all__ = [
    "CallerSignal",
    "ForkGuard",
    "Inbox",
    "NotifyChannel",
    "Runtime",
    "Signal",
    "Task",
    "ThreadInbox",
    "ThreadRuntime",
    "ThreadSignal",
    "ThreadTask",
    "checked_timeout",
    "new_condition",
]
