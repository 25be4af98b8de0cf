"""The source of a server's time, threads, inboxes and randomness.

Custom transports and stores can use a ``Runtime`` too, which lets them run in the simulator.
"""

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
