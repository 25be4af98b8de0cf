"""Command validation and queries for any state machine, whether or not it is wrapped in ``Sessions``."""

from __future__ import annotations

from ..fsm import FSM, OnDiskFSM
from . import commands
from .codec import command_error, pack_refusal
from .limits import check_limits
from .replicated import Replicated, check_call, run_query
from .sessions import Sessions
from .store import Store
from .versions import INITIAL_VERSION


def check_command(fsm: FSM, data: bytes) -> None:
    """Validate a command before it is appended to the log. Commands of a custom FSM are opaque and always
    pass.

    Raises:
        ConfigError, CommandTooLargeError: The command is invalid for ``fsm``.
    """
    inner = _unwrap(fsm)
    if isinstance(inner, Store):
        commands.check(data)
    elif isinstance(inner, Replicated):
        check_call(inner, data)


def check_command_limits(fsm: FSM, data: bytes) -> None:
    """Check only the limits of a command, without decoding it. Commands of a custom FSM are opaque and pass.

    Raises:
        ConfigError, CommandTooLargeError: The command is beyond the limits.
    """
    inner = _unwrap(fsm)
    if isinstance(inner, Store):
        commands.check_cost(data)
    elif isinstance(inner, Replicated):
        check_limits(data)


def required_version(fsm: FSM, data: bytes) -> int:
    """Return the cluster version that a command requires."""
    return commands.required_version(data) if isinstance(_unwrap(fsm), Store) else INITIAL_VERSION


def answer_query(fsm: FSM, question: bytes) -> bytes:
    """Run an encoded ``@query`` call and return its encoded result, for ``read_answer``. Thread-safe.

    Args:
        fsm: The state machine to query.
        question: The encoded call, which consists of the method's name and arguments.

    Raises:
        ReadTimeoutError: The state is on disk, and this server failed to read it.
    """
    inner = _unwrap(fsm)
    if isinstance(inner, Replicated | OnDiskFSM):
        return run_query(inner, question)
    return pack_refusal(command_error("UnknownQuery"))


def _unwrap(fsm: FSM) -> FSM:
    return fsm.fsm if isinstance(fsm, Sessions) else fsm
