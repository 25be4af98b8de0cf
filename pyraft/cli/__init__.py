"""The ``pyraft`` command, which runs servers and manages keys and members from a shell.

The commands that talk to a cluster need no optional dependencies, so they work on any machine during an
incident. ``serve`` and ``dev`` need the ``server`` extra.
"""

from .main import main

__all__ = ["main"]
