"""The detection of a state machine object that servers share, or that is reused after a restart.

A server replays its log at startup, so such an object would receive commands twice.
"""

from typing import Protocol
from weakref import WeakValueDictionary

from ...errors import ConfigError
from ...fsm import FSM


class FsmUser(Protocol):
    """A server that uses an FSM.

    It keeps the FSM alive, so the FSM's ``id()`` cannot be reused while the server is registered.
    """

    @property
    def id(self) -> str:
        """The server's ID."""


# Keyed by id(), because an FSM may be unhashable.
_users: WeakValueDictionary[int, FsmUser] = WeakValueDictionary()
_changed: WeakValueDictionary[int, FSM] = WeakValueDictionary()  # Changed by a stopped server or a recovery.


def check_not_shared(fsm: FSM) -> None:
    """Raise ConfigError if a server uses ``fsm``, even if it has no state yet, because a command may give it some."""
    fsm = _innermost(fsm)
    if (user := _users.get(id(fsm))) is not None:
        raise ConfigError(
            f"the state machine {_name(fsm)} is also in use by server {user.id!r} and would receive the "
            "commands of both servers. Create a separate instance for each server"
        )


def register_fsm(fsm: FSM, server: FsmUser, is_restored: bool) -> None:
    """Register ``server`` as the user of ``fsm``, or raise ConfigError if that holds the state of a stopped server.

    Args:
        is_restored: Whether a snapshot has replaced the FSM's previous state.
    """
    fsm = _innermost(fsm)
    if _changed.get(id(fsm)) is fsm and not is_restored and _has_state(fsm):
        raise ConfigError(
            f"the state machine {_name(fsm)} still holds the state of a stopped server and would receive its "
            "commands again. Create a new instance for each start, as in Raft.open(..., "
            f"fsm={type(fsm).__name__}(...))"
        )
    _users[id(fsm)] = server


def unregister_fsm(fsm: FSM, server: FsmUser, is_changed: bool) -> None:
    """Record that ``server`` has stopped using ``fsm``.

    Args:
        is_changed: Whether the server modified the FSM's state.
    """
    fsm = _innermost(fsm)
    if _users.get(id(fsm)) is server:
        del _users[id(fsm)]
    if is_changed:
        _changed[id(fsm)] = fsm


def claim_unused(fsm: FSM) -> bool:
    """Record that a recovery is about to change ``fsm``, and return whether nothing has changed it before."""
    fsm = _innermost(fsm)
    is_unused = _changed.get(id(fsm)) is not fsm and id(fsm) not in _users
    _changed[id(fsm)] = fsm
    return is_unused


def _innermost(fsm: FSM) -> FSM:
    """Return the FSM that holds the state, because a new ``Sessions`` wrapper may contain a reused FSM."""
    inner = getattr(fsm, "fsm", None)
    return inner if isinstance(inner, FSM) else fsm


def _has_state(fsm: FSM) -> bool:
    """Return whether the FSM has instance attributes. A stateless FSM can safely be reused.

    Call this only when needed: accessing ``__dict__`` can slow down later attribute access on the object.
    """
    return bool(vars(fsm)) if hasattr(fsm, "__dict__") else True


def _name(fsm: FSM) -> str:
    return f"{type(fsm).__name__} at {id(fsm):#x}"
