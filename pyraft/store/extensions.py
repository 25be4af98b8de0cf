"""The session metadata of a log entry, stored in ``Log.extensions``.

The encoding is the marker ``pyraft`` followed by the msgpack array ``[1, kind, ...]``. Extensions without the
marker belong to the application.

You need this module only to use ``Sessions`` with a client protocol of your own. Submit each entry with
``Raft.apply_log``, and decode its result with ``pyraft.store.read_answer``.

- ``Log(extensions=open_session(ttl))`` opens a session, and its result is the session's ID.
- ``Log(data=command, extensions=do(session, number, answered_below))`` applies a command once. Commands are
  applied in the order of their numbers. One that arrives early is rejected with ``NotAppliedError``; resend it
  after its predecessors.
- A session caches at most 1,024 results of 1 MiB each.
- The leader's application must expire idle sessions with ``end_session(session, term)``. ``Sessions.open`` lists
  their TTLs.
- After a restore, ``session_ended`` is called for the backup's sessions only after their TTL.

You can add ``Sessions`` to an existing cluster, but every member must have it before the first session opens.
Entries without these extensions and older snapshots still work, and a state without sessions or a cluster version
is stored in your state machine's own format.
"""

from typing import Any, NamedTuple

from ..errors import ConfigError
from ..log import Log
from ._encoding.codec import pack, unpack

MARK = b"pyraft"
VERSION = 1
LARGEST = (1 << 63) - 1
LONGEST_TTL = 366 * 86_400.0


class Open(NamedTuple):
    """A request to open a session. The index of the entry becomes the session ID."""

    ttl: float


class Do(NamedTuple):
    """A request to apply the entry's data exactly once, as command ``number`` of a session."""

    session: int
    """The session ID, or 0 for no session, in which case retries are not deduplicated."""
    number: int
    answered_below: int
    """The lowest sequence number whose result the client still needs."""
    ttl: float
    """If positive, the command gets a session of its own, which expires after this many seconds."""


class StoreDo(Do):
    """Like ``Do``, but the data is a command of the ``Store`` beside the state machine."""

    __slots__ = ()


class EnableStore(NamedTuple):
    """A request to enable the ``Store`` beside the state machine."""


class End(NamedTuple):
    """A request to end a session."""

    session: int
    term: int
    """0 if the client closed the session, or else the term of the leader that expired it.

    An expiry takes effect only in an entry of that term.
    """


class SetLimit(NamedTuple):
    """A request to change a replicated limit that affects how entries are applied."""

    name: str
    value: int


class _SetManifests(NamedTuple):
    """A request to replace the manifests, if they still have the checksum ``replaces``."""

    replaces: bytes
    packed: bytes


class _ResetClock(NamedTuple):
    """A request to set the time of commands back to ``new``, if it is still ``old``. Both are in nanoseconds."""

    old: int
    new: int


Extension = Open | Do | End | SetLimit | EnableStore | _SetManifests | _ResetClock


def open_session(ttl: float) -> bytes:
    """Encode an extension that opens a session, which expires after ``ttl`` seconds without a keepalive."""
    return _encode("open", _seconds(ttl))


def do(session: int = 0, number: int = 0, answered_below: int = 0, ttl: float = 0.0) -> bytes:
    """Encode an extension that applies the entry's data as a command of a session.

    Args:
        session: The session ID, or 0 to apply the command without deduplication.
        number: The command's sequence number in the session, starting at 1. Must be 0 without a session.
        answered_below: The client has received the results of all commands below this number, so the session
            may discard them.
        ttl: If positive, the command's ephemeral keys and grants belong to a new session that cannot be kept
            alive and expires after this many seconds.
    """
    return _encode("do", session, number, answered_below, _seconds(ttl))


def do_in_store(session: int = 0, number: int = 0, answered_below: int = 0, ttl: float = 0.0) -> bytes:
    """Like ``do``, but apply the data to the ``Store`` of ``Sessions(fsm, store=True)`` instead of to ``fsm``."""
    return _encode("store", session, number, answered_below, _seconds(ttl))


def enable_store() -> bytes:
    """Encode an extension that enables the ``Store`` of ``Sessions(fsm, store=True)`` permanently.

    A server without that option stops at the entry. The leader appends the
    entry by itself once every member has the option.
    """
    return _encode("enable_store")


def end_session(session: int, term: int = 0) -> bytes:
    """Encode an extension that ends a session.

    Args:
        term: 0 if the client closes the session, or the term of the leader that expires it.
    """
    return _encode("end", session, term)


def set_limit(name: str, value: int) -> bytes:
    """Encode an extension that sets a replicated limit.

    Args:
        name: "sessions" for the maximum number of open sessions, or a limit that the state machine defines,
            such as "store_bytes".
        value: The new limit.
    """
    return _encode("set", name, value)


def read_extension(log: Log) -> Extension | None:
    """Return the session metadata of ``log``, or None if it has none.

    Raises:
        ConfigError: The extensions start with the marker but are malformed or of an unknown version.
    """
    data = log.extensions
    if not data.startswith(MARK):
        return None
    fields = unpack(data[len(MARK) :])
    if type(fields) is not list or len(fields) < 2 or type(fields[0]) is not int or fields[0] != VERSION:
        raise ConfigError(
            f"the extensions of entry {log.index} were written by a different version of pyraft"
        )
    return _checked(fields)


def session_of(log: Log) -> int:
    """Return the ID of the session that ``log`` belongs to, or 0 if there is none.

    Call this from the ``apply`` method of a state machine that is wrapped in ``Sessions``.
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
    # Fast path for nearly every entry: the match statement below is slower.
    if len(fields) == 6 and fields[1] in ("do", "store"):
        _, kind, session, number, below, ttl = fields
        if (
            type(session) is type(number) is type(below) is int
            and (0 <= session <= LARGEST and 0 <= number <= LARGEST and 0 <= below <= LARGEST)
            and (number > 0) == (session > 0)
            and (type(ttl) is float and 0 <= ttl <= LONGEST_TTL)
        ):
            return (Do if kind == "do" else StoreDo)(session, number, below, ttl)
    match fields[1:]:
        case ["open", float(ttl)] if 0 < ttl <= LONGEST_TTL:
            return Open(ttl)
        case ["end", session, term] if _is_count(session) and _is_count(term) and session:
            return End(session, term)
        case ["set", str(name), value] if _is_count(value) and 0 < len(name) <= 100:
            return SetLimit(name, value)
        case ["enable_store"]:
            return EnableStore()
        case ["manifests", bytes(replaces), bytes(packed)]:
            return _SetManifests(replaces, packed)
        case ["clock", old, new] if _is_count(old) and _is_count(new) and new < old:
            return _ResetClock(old, new)
    raise ConfigError(
        f"invalid session arguments: ttl must be at most {LONGEST_TTL:.10g} seconds, numbers must be "
        "non-negative integers, and the sequence number must be at least 1 with a session and 0 without one"
    )


def _seconds(ttl: Any) -> float:
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not 0 <= ttl <= LONGEST_TTL:
        raise ConfigError(
            f"ttl must be a number between 0 and {LONGEST_TTL:.10g} seconds, got {str(ttl)[:80]!r}"
        )
    return float(ttl)


def _is_count(number: Any) -> bool:
    return type(number) is int and 0 <= number <= LARGEST


_NO_SESSION = do()
"""The extension of a command with neither a session nor a TTL, which is common enough to match without decoding."""
