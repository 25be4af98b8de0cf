"""The time that a service has for its stop, which ``pyraft.run`` tells the code that it calls."""

from contextvars import ContextVar

GRACE = ContextVar("grace", default=5.0)
"""The argument ``grace`` of the enclosing ``pyraft.run`` in seconds, or otherwise its default."""
