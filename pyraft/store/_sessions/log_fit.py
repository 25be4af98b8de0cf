"""Check that a recovery or ``pyraft rewind`` was given the state machine that wrote a stopped server's log.

Both replay the log, and would save a wrong state with any other state machine. Only the formats of ``pyraft.store`` can
be checked: a custom FSM is *opaque*, and seems to accept every command.
"""

from collections.abc import Iterable
from pathlib import Path

from ...errors import ConfigError, RaftError
from ...fsm import FSM, OnDiskFSM
from ...log import Log, LogType
from .._keys.store import Store
from ..domain.replicated import Replicated
from ..extensions import MARK, Do, enable_store, read_extension
from .dispatch import check_command, is_store
from .sessions import Sessions

KIND_FILE = "fsm.kind"
"""The file in which a ``Server`` records whether it runs the ``Store`` or a custom state machine."""

OR_RECOVER = ", or run `pyraft recover`, which needs no state machine"
_ADD_SESSIONS = "Pass Sessions(fsm), with store=True if the server had that option"


def misfit(fsm: FSM, reason: str, advice: str = "Pass the state machine that the server ran") -> ConfigError:
    name = type(fsm.fsm if isinstance(fsm, Sessions) else fsm).__name__
    return ConfigError(
        f"{name} cannot interpret this server's log: {reason}. Nothing was changed. {advice}{OR_RECOVER}"
    )


def recorded_kind(directory: str) -> bytes:
    """Return ``b"store"`` or ``b"custom"``, or empty bytes if no ``Server`` has recorded a kind."""
    try:
        return Path(directory, KIND_FILE).read_bytes().strip()
    except FileNotFoundError:
        return b""


def check_kind(fsm: FSM, directory: str) -> None:
    """Raise ConfigError if a ``Server`` has run ``directory`` with another kind of state machine."""
    kind = recorded_kind(directory)
    if kind == (b"custom" if is_store(fsm) else b"store"):
        raise misfit(fsm, f"{Path(directory, KIND_FILE)} records the kind {kind.decode()!r}")
    if kind and not isinstance(fsm, Sessions):
        raise misfit(fsm, "a Server wrote it, so it has client sessions", _ADD_SESSIONS)


def check_entries(fsm: FSM, entries: Iterable[Log], *, is_only_evidence: bool) -> bool:
    """Return True if every entry has a format that ``fsm`` accepts, or False if that is in doubt.

    A few invalid commands prove nothing, because ``Raft.apply`` accepts any bytes. Neither do sessions under an
    opaque state machine, which may pass its entries on to ``Sessions``. ``is_only_evidence`` says that nothing else,
    such as a restored snapshot, shows ``fsm`` to be right. It is then refused if it accepts none of the commands.

    Raises:
        ConfigError: The entries were written for another state machine.
    """
    has_sessions = has_valid = False
    invalid, enabling = "", enable_store()
    for entry in entries:
        if entry.type is not LogType.COMMAND:
            continue
        has_sessions = has_sessions or entry.extensions.startswith(MARK)
        if entry.extensions == enabling and isinstance(fsm, Sessions) and fsm.store in (None, fsm.fsm):
            reason = f"entry {entry.index} enables the store beside a custom state machine"
            raise misfit(fsm, reason, "Pass that state machine as Sessions(fsm, store=True)")
        try:
            if entry.data and type(read_extension(entry)) in (Do, type(None)):
                check_command(fsm, entry.data)
                has_valid = True
        except RaftError as error:
            invalid = invalid or f"entry {entry.index}: {error}"
    lacks_sessions = has_sessions and not isinstance(fsm, Sessions)
    if lacks_sessions and isinstance(fsm, Store | Replicated | OnDiskFSM):
        raise misfit(fsm, "the entries have client sessions", _ADD_SESSIONS)
    inner = fsm.fsm if isinstance(fsm, Sessions) else fsm
    may_add_commands = isinstance(inner, Store) and type(inner) is not Store
    if invalid and is_only_evidence and not has_valid and not may_add_commands:
        raise misfit(fsm, f"it accepts none of the commands ({invalid})")
    return not invalid and not lacks_sessions
