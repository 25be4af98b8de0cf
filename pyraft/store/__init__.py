"""State machines to run on a Raft server.

``Store`` is a key-value store with compare-and-set, watches, locks and queues. ``Replicated`` turns an
ordinary class into a state machine. ``Sessions`` wraps any state machine and deduplicates retried commands.
``SqliteFSM`` keeps its state in an SQLite database on disk.
"""

lazy from . import commands, extensions
lazy from ._encoding.codec import pack_answer, pack_refusal, read_answer
lazy from ._keys.store import Store
lazy from ._sessions.dispatch import answer_query, check_command
lazy from ._sessions.sessions import Sessions
lazy from .changes import Changes, Entry, Page, Sizes
lazy from .domain.calls import command, encode_call, query
lazy from .domain.context import CommandContext, command_context
lazy from .domain.replicated import Replicated, encode_migration
lazy from .domain.values import TypeCodec
lazy from .extensions import session_of
lazy from .semaphores import DeadLetter, Grant, Holder, QueueSize, SemaphoreInfo
lazy from .sqlite.fsm import SqliteFSM  # Some builds of Python lack sqlite3.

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
