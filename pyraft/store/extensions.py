"""What a client's session adds to an entry of the log, in ``Log.extensions``.

``pyraft`` and ``[1, kind, ...]`` in msgpack.  Whatever does not begin so is somebody else's.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ..errors import ConfigError
from ..log import Log
from .codec import pack, unpack

MARK = b"pyraft"
VERSION = 1
LARGEST = (1 << 63) - 1
LONGEST_TTL = 366 * 86_400.0


class Open(NamedTuple):
    """Open a session; its id is the entry's index."""

    ttl: float


class Do(NamedTuple):
    """Apply the entry's data once."""

    session: int
    """0: of nobody; a repeated one is applied again."""
    number: int
    answered_below: int
    """The client needs the answers from this number on."""
    ttl: float
    """More than 0: a session of this command's own, that nobody keeps alive."""


class End(NamedTuple):
    """End a session."""

    session: int
    term: int
    """0: its client says so.  Else a leader of that term, and it counts in its own entries only."""


class SetLimit(NamedTuple):
    """Change a limit by which ``apply`` decides."""

    name: str
    value: int


Extension = Open | Do | End | SetLimit


def open_session(ttl: float) -> bytes:
    """Open a session that ends once nobody has heard of its client for ``ttl`` seconds."""
    return _encode("open", _seconds(ttl))


def do(session: int = 0, number: int = 0, answered_below: int = 0, ttl: float = 0.0) -> bytes:
    """Apply the entry's data as command ``number``, from 1 on, of a session; by itself, of none.

    Args:
        answered_below: the client has the answers of those before, and they may be forgotten.
        ttl: seconds; more than 0 = what the command binds to a session belongs to one of its own, which
            nobody keeps alive.
    """
    return _encode("do", session, number, answered_below, _seconds(ttl))


def end_session(session: int, term: int = 0) -> bytes:
    """End a session: with term 0 for its client, else as the leader of that term found it silent."""
    return _encode("end", session, term)


def set_limit(name: str, value: int) -> bytes:
    """Change ``sessions``, the most that may be open, or a limit of the state machine's own."""
    return _encode("set", name, value)


def read_extension(log: Log) -> Extension | None:
    """What the entry says about sessions; None if it says nothing.

    Raises:
        ConfigError: it is meant to say something, and nobody knows what.
    """
    data = log.extensions
    if not data.startswith(MARK):
        return None
    fields = unpack(data[len(MARK) :])
    if type(fields) is not list or len(fields) < 2 or type(fields[0]) is not int or fields[0] != VERSION:
        raise ConfigError(f"the extensions of entry {log.index} are of another version of pyraft")
    return _checked(fields)


def session_of(log: Log) -> int:
    """The session on whose behalf the entry was sent, 0 for none.

    For the ``apply`` of a state machine inside ``Sessions``.
    """
    if not log.extensions:
        return 0
    try:
        extension = read_extension(log)
    except ConfigError:
        return 0
    if not isinstance(extension, Do):
        return 0
    return log.index if extension.ttl else extension.session


def _encode(*fields: Any) -> bytes:
    _checked([VERSION, *fields])
    return MARK + pack([VERSION, *fields])


def _checked(fields: list[Any]) -> Extension:
    if len(fields) == 6 and fields[1] == "do":  # nearly every entry: without the price of the patterns below
        _, _, session, number, below, ttl = fields
        if (
            (_is_count(session) and _is_count(number) and _is_count(below))
            and (number > 0) == (session > 0)
            and (type(ttl) is float and 0 <= ttl <= LONGEST_TTL)
        ):
            return Do(session, number, below, ttl)
    match fields[1:]:
        case ["open", float(ttl)] if 0 < ttl <= LONGEST_TTL:
            return Open(ttl)
        case ["end", session, term] if _is_count(session) and _is_count(term) and session:
            return End(session, term)
        case ["set", str(name), value] if _is_count(value) and 0 < len(name) <= 100:
            return SetLimit(name, value)
    raise ConfigError(
        f"the arguments say nothing about a session: ttl is seconds up to {LONGEST_TTL:.10g}, numbers are whole and "
        f"not negative, and a command has a number from 1 on if it has a session, else 0"
    )


def _seconds(ttl: Any) -> float:
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not 0 <= ttl <= LONGEST_TTL:
        raise ConfigError(f"ttl={str(ttl)[:80]!r} is not a number of seconds up to {LONGEST_TTL:.10g}")
    return float(ttl)


def _is_count(number: Any) -> bool:
    return type(number) is int and 0 <= number <= LARGEST
