"""State machines to run on a Raft server.

``Store`` is a key-value store with compare-and-set, watches, locks and queues. ``Replicated`` turns an
ordinary class into a state machine. ``Sessions`` wraps any state machine and deduplicates retried commands.
``SqliteFSM`` keeps its state in an SQLite database on disk.
"""

from . import commands, extensions
from ._encoding.codec import pack_answer, pack_refusal, read_answer
from ._keys.store import Store
from ._sessions.dispatch import answer_query, check_command
from ._sessions.sessions import Sessions
from .changes import Changes, Entry, Page, Sizes
from .domain.calls import command, encode_call, query
from .domain.context import CommandContext, command_context
from .domain.replicated import Replicated, encode_migration
from .domain.values import TypeCodec
from .extensions import session_of
from .semaphores import DeadLetter, Grant, Holder, QueueSize, SemaphoreInfo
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
