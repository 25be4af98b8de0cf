"""Finds a command that never works. Every member raises its error alike, so no contract would notice."""

from contextlib import suppress

from ..._fsm.commands import parse_entry
from ..._fsm.versions import types_of
from ...errors import ConfigError
from ...log import Log
from ...store._sessions.dispatch import _unwrap
from ...store.domain.calls import decode_call
from .common import short
from .fsm import _apply, _FsmFixture
from .warning import warn

_BUGS = AttributeError, NameError, ImportError


def check_for_bugs(fixture: _FsmFixture) -> list[str]:
    """Report each command that never returns, and raises an error that suggests a mistake in its code.

    Returns:
        The names of all commands that never return, whatever they raise.

    Raises:
        AssertionError: If the state machine is a ``Service``. Any other may reject its input in that way.
    """
    fsm, returning, errors = fixture.make(), set[str](), dict[str, BaseException]()
    called = set[str]()
    is_service = types_of(type(_unwrap(fsm))) is not None
    for log in fixture.logs():
        verb, value = _apply(fsm, log)
        called.add(name := _name(log))
        if verb == "returned":
            returning.add(name)
        elif isinstance(value, _BUGS) or (is_service and isinstance(value, TypeError)):
            errors.setdefault(name, value)
    for name, error in errors.items():
        if name not in returning:
            text = (
                f"the command {name} never returns, and raises {short(repr(error), 300)}. Correct it, or add a "
                "call that succeeds"
            )
            if is_service:
                raise AssertionError(text) from error
            warn(text)
    return sorted(filter(str.isidentifier, called - returning))  # The commands of a plain FSM have no names.


def _name(log: Log) -> str:
    with suppress(ValueError, LookupError):
        return parse_entry(log.data)[0]
    with suppress(ConfigError):
        return decode_call(log.data).name
    return short(repr(log.data), 60)
