"""State machines to run on a Raft server.

``Store`` is a key-value store with compare-and-set, watches, locks and queues. ``Replicated`` turns an
ordinary class into a state machine. ``Sessions`` wraps any state machine and deduplicates retried commands.
``SqliteFSM`` keeps its state in an SQLite database on disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..runtime.lazy import load_module
from . import commands, extensions
from .calls import command, encode_call, query
from .changes import Changes, Entry, Page, Sizes
from .codec import pack_answer, pack_refusal, read_answer
from .dispatch import answer_query, check_command
from .domain.context import CommandContext, command_context
from .domain.values import TypeCodec
from .extensions import session_of
from .replicated import Replicated, encode_migration
from .semaphores import DeadLetter, Grant, Holder, QueueSize, SemaphoreInfo
from .sessions import Sessions
from .store import Store

if TYPE_CHECKING:
    from .sqlite.fsm import SqliteFSM
else:

    def __getattr__(name: str) -> object:
        # Some builds of Python have no sqlite3 module, and the other state machines do not need it.
        if name == "SqliteFSM":
            return load_module(".sqlite.fsm", __name__).SqliteFSM
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "Changes",
    "CommandContext",
    "DeadLetter",
    "Entry",
    "Grant",
    "Holder",
    "Page",
    "QueueSize",
    "Replicated",
    "SemaphoreInfo",
    "Sessions",
    "Sizes",
    "SqliteFSM",
    "Store",
    "TypeCodec",
    "answer_query",
    "check_command",
    "command",
    "command_context",
    "commands",
    "encode_call",
    "encode_migration",
    "extensions",
    "pack_answer",
    "pack_refusal",
    "query",
    "read_answer",
    "session_of",
]
