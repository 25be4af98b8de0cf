"""Encoders for the commands of a ``Store``.

A command is the msgpack array ``[1, verb, ...]``. The encoders and ``Store.apply`` share their validation, so
the store understands every command built here. ``check`` rejects anything else before it reaches the log. An
invalid command that reaches the log anyway changes nothing and fails with ``BadCommand``.

The encoded verbs of ``enqueue``, ``acquire``, ``release`` and ``ack`` are "stock", "take", "back" and "done".
A ``shelf`` is the name of a lock or queue, and a ticket identifies one ``acquire`` request.

A new verb needs a new cluster version in its definition, and an existing verb must not get new fields. Otherwise
the servers that reject a command would diverge from those that apply it.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from math import ceil
from typing import Any, NamedTuple

from ..config import MAX_MESSAGE_BYTES
from ..errors import CommandTooLargeError, ConfigError
from ._encoding.codec import pack, unpack
from ._encoding.limits import check_limits
from .versions import INITIAL_VERSION, KEY_LIFETIMES, KEY_OPTIONS, QUEUE_OPTIONS, QUEUE_RETRIES

VERSION = 1
# The maximum sizes and counts in one command.
MOST_KEY_BYTES = 1024
MOST_NOTE_BYTES = 1024
MOST_KEYS = 10_000
MOST_SLOTS = 1_000_000
LARGEST_NUMBER = (1 << 63) - 1
_SMALL_BYTES = 4096  # Commands up to this size are decoded without a scan; see check_cost.

MAX_ERROR_LENGTH = 2000
"""The maximum length of the error that a dead letter keeps, in characters."""
MAX_DELAY = 366 * 86_400
"""The maximum delay of a queue item, in seconds."""


def write(
    puts: Mapping[str, bytes] | None = None,
    deletes: Iterable[str] = (),
    expect: Mapping[str, int] | None = None,
    bound: bool = False,
) -> bytes:
    """Encode a command that atomically puts and deletes keys.

    The result of the command is the new revision, or 0 if it only deletes and none of the keys existed.

    Args:
        puts: The values to store, by key.
        deletes: The keys to delete.
        expect: The revision that each of these keys must have, or 0 if the key must not exist. If any
            revision differs, the command changes nothing and fails with ConflictError (compare-and-set).
        bound: Whether the keys in ``puts`` are ephemeral, that is, deleted when the command's session ends.

    Raises:
        ConfigError: An argument is invalid.
        CommandTooLargeError: There are too many keys, or the values are too large.
    """
    if type(deletes) not in (list, tuple) and (
        isinstance(deletes, str | bytes) or not isinstance(deletes, Iterable)
    ):
        raise ConfigError(
            f"deletes must be a list of keys, got {_short_repr(deletes)}. For a single key, use [key]"
        )
    return _encode("write", _as_dict("puts", puts), list(deletes), _as_dict("expect", expect), bound)


def replace(key: str, value: bytes, revision: int) -> bytes:
    """Encode a command that changes the value of a key and keeps its lifetime. It requires ``Sessions``.

    An ephemeral key stays with its session, and a key with a TTL expires at its original time. The result of
    the command is the new revision.

    Args:
        revision: The revision that the key must have. Otherwise the command fails with ConflictError.
    """
    return _encode("replace", key, value, revision)


def add(key: str, amount: int = 1, *, bound: bool = False) -> bytes:
    """Encode a command that adds ``amount`` to an integer stored as decimal text.

    The result of the command is the new value. A missing key counts as 0.

    Args:
        bound: Whether a key that the command creates is deleted when the command's session ends. An existing
            key keeps its lifetime. This option requires ``Sessions``.
    """
    return _encode("add_bound" if bound else "add", key, amount)


def delete_prefix(prefix: str, *, confirm: bool = False) -> bytes:
    """Encode a command that atomically deletes all keys that start with ``prefix``.

    The result of the command is the number of keys deleted. It requires ``Sessions``.

    Args:
        confirm: Must be True if ``prefix`` is empty, which deletes every key.
    """
    if prefix == "" and confirm is not True:
        raise ConfigError("an empty prefix deletes every key: pass confirm=True if that is intended")
    return _encode("delete_prefix", prefix)


def enqueue(
    shelf: str, item: bytes, *, delay: float = 0, max_attempts: int | None = None, max_size: int | None = None
) -> bytes:
    """Encode a command that appends ``item`` to the queue named ``shelf``.

    The result of the command is its log index, which determines the item's position in the queue. Each of the
    options requires ``Sessions``.

    Args:
        delay: Seconds after which the leader appends the item. Until then, no consumer can take it.
        max_attempts: The number of failed deliveries after which the item becomes a dead letter.
        max_size: Fail with QueueFullError if the queue already has this many items, not counting dead letters.
    """
    if type(delay) not in (int, float) or not 0 <= delay <= MAX_DELAY:
        raise ConfigError(f"delay must be between 0 and {MAX_DELAY} seconds, got {_short_repr(delay)}")
    options = ceil(delay * 1000), _optional("max_attempts", max_attempts), _optional("max_size", max_size)
    return _encode("put_item", shelf, item, *options) if any(options) else _encode("stock", shelf, item)


def acquire(shelf: str, slots: int = 0, note: bytes = b"") -> bytes:
    """Encode a command that requests a lock or a queue item. The command requires a session.

    The result of the command is ``[ticket, token, item, attempt]``, where ``token`` is the fencing token. If
    ``token`` and ``attempt`` are both 0, the request is waiting. If only ``token`` is 0, the request was
    granted but the item is too large for a result; read it with ``Store.grants``.

    Args:
        shelf: The name of the lock or queue.
        slots: The maximum number of concurrent holders of the lock, or 0 for a queue.
        note: Data that other clients can see while this request holds the lock.
    """
    return _encode("take", shelf, slots, note)


def take_item(name: str, max_attempts: int | None = None) -> bytes:
    """Encode a command that requests a queue item, as ``acquire`` does.

    Args:
        max_attempts: If this delivery fails, and the item has been delivered at least this many times, the item
            becomes a dead letter. This option requires ``Sessions``.
    """
    limit = _optional("max_attempts", max_attempts)
    return _encode("take_item", name, limit) if limit else acquire(name)


def release(shelf: str, ticket: int) -> bytes:
    """Encode a command that releases a lock, requeues an item or cancels a waiting request.

    The result of the command is whether the ticket was still valid. Without a session, the command instead ends
    the delay of the queue item at the position ``ticket``. The leader submits it once the delay has passed.
    """
    return _encode("back", shelf, ticket)


def ack(shelf: str, ticket: int) -> bytes:
    """Encode a command that acknowledges a granted queue item, which removes it from the queue.

    The result of the command is whether the ticket was still valid.
    """
    return _encode("done", shelf, ticket)


def fail(name: str, ticket: int, error: str) -> bytes:
    """Encode a ``release`` that reports why an attempt failed. It requires ``Sessions``.

    If the item becomes a dead letter, it keeps the first 2,000 characters of ``error``.
    """
    return _encode("fail", name, ticket, _stored_error(error))


def withdraw(name: str, ticket: int) -> bytes:
    """Encode a ``release`` that does not count as an attempt. It requires ``Sessions``.

    It cancels a request that may have been granted in the meantime.
    """
    return _encode("withdraw", name, ticket)


def purge(name: str) -> bytes:
    """Encode a command that removes the ready and the delayed items of a queue. It requires ``Sessions``.

    The result of the command is the number of items removed.
    """
    return _encode("purge", name)


def requeue_dead(name: str, id: int | None = None) -> bytes:
    """Encode a command that requeues one dead letter, or all of a queue. It requires ``Sessions``.

    The result of the command is the number of items requeued.
    """
    return _encode("requeue_dead", name, _optional("id", id))


def purge_dead(name: str, id: int | None = None) -> bytes:
    """Encode a command that removes one dead letter, or all of a queue. It requires ``Sessions``.

    The result of the command is the number of dead letters removed.
    """
    return _encode("purge_dead", name, _optional("id", id))


def _take_job(name: str, max_attempts: int | None = None, backoff: float | None = None) -> bytes:
    """Encode a ``take_item`` with a backoff in seconds.

    If the request has to wait, its result has a fifth field, True, which asks the consumer to send a ``_receipt``.
    """
    milliseconds = None if backoff is None else ceil(backoff * 1000)
    return _encode("take_job", name, _optional("max_attempts", max_attempts), milliseconds)


def _receipt(name: str, ticket: int) -> bytes:
    """Encode a consumer's confirmation that an item has reached it. The result is whether it still has the grant."""
    return _encode("received", name, ticket)


def _retry(name: str, ticket: int, error: str, delay: float) -> bytes:
    """Encode a ``fail`` that sets the item aside for ``delay`` seconds instead of its backoff."""
    return _encode("retry", name, ticket, _stored_error(error), ceil(delay * 1000))


def _stored_error(error: str) -> str:
    return error[:MAX_ERROR_LENGTH].encode(errors="replace").decode()


def _report_time(previous: int, milliseconds: int) -> bytes:
    """Encode the leader's report of how much time has passed since the report at the log index ``previous``."""
    return _encode("elapsed", previous, milliseconds)


def _report_ttl_time(previous: int, milliseconds: int) -> bytes:
    """Like ``_report_time``, but for the TTLs of keys rather than the delays of queue items."""
    return _encode("ttl_elapsed", previous, milliseconds)


def check(data: bytes) -> None:
    """Validate an encoded command from an untrusted source before it is appended to the log.

    Raises:
        ConfigError, CommandTooLargeError: ``data`` is not a valid ``Store`` command.
    """
    check_cost(data)
    decode(data)


def required_version(data: bytes) -> int:
    """Return the cluster version that an encoded command requires, without decoding it."""
    return _find_verb(data).version if data.startswith(_PREFIXES, 1) else INITIAL_VERSION


def _find_verb(data: bytes) -> _Verb:
    return next(verb for prefix, verb in _LATER_VERBS.items() if data.startswith(prefix, 1))


def check_cost(data: bytes) -> None:
    """Reject a command that would be expensive to decode.

    A small command needs no scan: it is cheap to decode, and ``decode`` checks the type of every field.
    """
    if len(data) > _SMALL_BYTES:
        check_limits(data)


def decode(data: bytes) -> list[Any]:
    """Decode and validate a command, and return it as ``[version, verb, ...]``.

    Raises:
        ConfigError, CommandTooLargeError: ``data`` is not a valid ``Store`` command.
    """
    command = unpack(data)
    if type(command) is not list or len(command) < 2 or type(command[0]) is not int or command[0] != VERSION:
        raise ConfigError(
            f"the data is not a Store command: expected a list of the form [{VERSION}, verb, ...]"
        )
    verb = command[1]
    check_fields = _CHECKS.get(verb) if type(verb) is str else None
    if check_fields is None:
        raise ConfigError(f"unknown Store command {_short_repr(verb)}: expected one of {', '.join(_CHECKS)}")
    check_fields(command)
    return command


def check_key(name: str, key: Any) -> None:
    """Raise ConfigError unless ``key`` is a valid key. The message refers to it as ``name``."""
    if type(key) is not str or not key:
        if isinstance(key, str) and type(key) is not str:
            raise ConfigError(
                f"{name} must be a plain str, got {type(key).__name__}, a subclass of str. Pass the .value of an "
                f"enum member, or convert it with str()"
            )
        raise ConfigError(f"{name} must be a non-empty str, got {_short_repr(key)}")
    try:
        length = len(key) if key.isascii() else len(key.encode())
    except UnicodeEncodeError as error:
        raise ConfigError(f"{name} {_short_repr(key)} cannot be encoded as UTF-8: {error.reason}") from error
    if length > MOST_KEY_BYTES:
        raise ConfigError(
            f"{name} must be at most {MOST_KEY_BYTES} bytes of UTF-8, got {length} bytes: {_short_repr(key)}"
        )


def _optional(name: str, value: Any) -> int:
    """Return a positive integer unchanged, and None as 0, which is how a command encodes it."""
    if value is None:
        return 0
    _check_number(name, value, 1)
    return int(value)


def _encode(verb: str, *fields: Any) -> bytes:
    command = [VERSION, verb, *fields]
    _CHECKS[verb](command)
    return pack(command)


def _check_write(command: list[Any]) -> None:
    _expect_fields(command, 6)
    _, _, puts, deletes, expect, bound = command
    if type(puts) is not dict or type(deletes) is not list or type(expect) is not dict:
        raise ConfigError("write takes a dict of values, a list of keys and a dict of revisions")
    if type(bound) is not bool:
        raise ConfigError(f"bound must be True or False, got {_short_repr(bound)}")
    if len(puts) + len(deletes) + len(expect) > MOST_KEYS:
        raise CommandTooLargeError(
            f"the command refers to more than {MOST_KEYS} keys. Split it into several commands"
        )
    size = 0
    for key, value in puts.items():
        # Every member runs this for every key, so the common case makes no calls.
        if type(key) is not str or not 0 < len(key) <= MOST_KEY_BYTES or not key.isascii():
            check_key("key", key)
        size += len(value) if type(value) is bytes else _checked_length(key, value)
    _check_size(size)
    if not deletes and not expect:
        return
    for key in deletes:
        check_key("key", key)
        if key in puts:
            raise ConfigError(f"cannot both put and delete the key {_short_repr(key)} in one command")
    if len(set(deletes)) != len(deletes):
        raise ConfigError("deletes contains the same key twice")
    for key, revision in expect.items():
        check_key("key", key)
        _check_number(f"the revision of {_short_repr(key)}", revision, 0)


def _check_replace(command: list[Any]) -> None:
    _expect_fields(command, 5)
    check_key("key", command[2])
    _check_size(_checked_length(command[2], command[3]))
    _check_number("revision", command[4], 1)


def _check_prefix(prefix: Any) -> None:
    if prefix != "":
        check_key("prefix", prefix)


def _check_item(item: Any) -> None:
    _check_size(_checked_length("item", item))


def _check_note(note: Any) -> None:
    if _checked_length("note", note) > MOST_NOTE_BYTES:
        raise ConfigError(f"note must be at most {MOST_NOTE_BYTES} bytes, got {len(note)}")


def _check_error(error: Any) -> None:
    if type(error) is not str or len(error) > MAX_ERROR_LENGTH:
        raise ConfigError(f"error must be a str of at most {MAX_ERROR_LENGTH} characters")


def _check_backoff(backoff: Any) -> None:
    if backoff is not None:
        _check_number("the backoff in milliseconds", backoff, 0, MAX_DELAY * 1000)


def _number(name: str, minimum: int = 0, maximum: int = LARGEST_NUMBER) -> Callable[[Any], None]:
    return lambda value: _check_number(name, value, minimum, maximum)


def _fields(*checks: Callable[[Any], None]) -> Callable[[list[Any]], None]:
    """Return the check of a command that has one field for each of ``checks``."""
    positions, length = tuple(enumerate(checks, 2)), len(checks) + 2

    def check_command(command: list[Any]) -> None:
        _expect_fields(command, length)
        for position, check_field in positions:
            check_field(command[position])

    return check_command


class _Verb(NamedTuple):
    """The cluster version that a verb requires, and a function that raises unless a decoded command is valid."""

    version: int
    check: Callable[[list[Any]], None]


_KEY = partial(check_key, "key")
_NAME = partial(check_key, "the name of a lock or queue")
_AMOUNT = _number("amount", -LARGEST_NUMBER)
_TICKET = _number("ticket", 1)
_DELAY = _number("the delay in milliseconds", 0, MAX_DELAY * 1000)
_REPORT = _number("the previous report")
_ELAPSED = _number("the elapsed milliseconds", 0, MAX_DELAY * 1000)

_VERBS = {
    "write": _Verb(INITIAL_VERSION, _check_write),
    "add": _Verb(INITIAL_VERSION, _fields(_KEY, _AMOUNT)),
    "stock": _Verb(INITIAL_VERSION, _fields(_NAME, _check_item)),
    "take": _Verb(INITIAL_VERSION, _fields(_NAME, _number("slots", 0, MOST_SLOTS), _check_note)),
    "back": _Verb(INITIAL_VERSION, _fields(_NAME, _TICKET)),
    "done": _Verb(INITIAL_VERSION, _fields(_NAME, _TICKET)),
    "replace": _Verb(KEY_LIFETIMES, _check_replace),
    "put_item": _Verb(
        QUEUE_OPTIONS,
        _fields(_NAME, _check_item, _DELAY, _number("max_attempts"), _number("max_size")),
    ),
    "take_item": _Verb(QUEUE_OPTIONS, _fields(_NAME, _number("the argument of take_item"))),
    "fail": _Verb(QUEUE_OPTIONS, _fields(_NAME, _TICKET, _check_error)),
    "withdraw": _Verb(QUEUE_OPTIONS, _fields(_NAME, _TICKET)),
    "purge": _Verb(QUEUE_OPTIONS, _fields(_NAME)),
    "requeue_dead": _Verb(QUEUE_OPTIONS, _fields(_NAME, _number("the argument of requeue_dead"))),
    "purge_dead": _Verb(QUEUE_OPTIONS, _fields(_NAME, _number("the argument of purge_dead"))),
    "elapsed": _Verb(QUEUE_OPTIONS, _fields(_REPORT, _ELAPSED)),
    "add_bound": _Verb(KEY_OPTIONS, _fields(_KEY, _AMOUNT)),
    "delete_prefix": _Verb(KEY_OPTIONS, _fields(_check_prefix)),
    "ttl_elapsed": _Verb(KEY_OPTIONS, _fields(_REPORT, _ELAPSED)),
    "take_job": _Verb(QUEUE_RETRIES, _fields(_NAME, _number("the argument of take_job"), _check_backoff)),
    "received": _Verb(QUEUE_RETRIES, _fields(_NAME, _TICKET)),
    "retry": _Verb(QUEUE_RETRIES, _fields(_NAME, _TICKET, _check_error, _DELAY)),
}

VERB_VERSIONS = {name: verb.version for name, verb in _VERBS.items() if verb.version > INITIAL_VERSION}
"""The cluster version that each verb requires, if it is above 1."""
_CHECKS = {name: verb.check for name, verb in _VERBS.items()}
_LATER_VERBS = {pack(VERSION) + pack(name): _VERBS[name] for name in VERB_VERSIONS}
"""The verbs above version 1, by the bytes that follow the one-byte header of a command's array."""
_PREFIXES = tuple(_LATER_VERBS)


def _expect_fields(command: list[Any], count: int) -> None:
    if len(command) != count:
        raise ConfigError(f"the command {command[1]} must have {count - 2} fields, got {len(command) - 2}")


def _checked_length(name: str, value: Any) -> int:
    if type(value) is not bytes:
        raise ConfigError(
            f"{name} must be bytes, got {type(value).__name__}. Encode it first, for example with "
            "text.encode()"
        )
    return len(value)


def _check_size(size: int) -> None:
    # Check before encoding, to avoid copying a huge value. The server's own limit may be lower.
    if size > MAX_MESSAGE_BYTES:
        raise CommandTooLargeError(
            f"the values total {size} bytes, but a command can carry at most {MAX_MESSAGE_BYTES}. Split "
            "them up, or keep the data elsewhere and store a reference"
        )


def _check_number(name: str, value: Any, minimum: int, maximum: int = LARGEST_NUMBER) -> None:
    if type(value) is not int or not minimum <= value <= maximum:
        raise ConfigError(
            f"{name} must be an integer between {minimum} and {maximum}, got {_short_repr(value)}"
        )


def _as_dict(name: str, mapping: Any) -> dict[Any, Any]:
    if mapping is None:
        return {}
    if type(mapping) is not dict and not isinstance(mapping, Mapping):
        raise ConfigError(f"{name} must be a dict, got {_short_repr(mapping)}")
    return dict(mapping)


def _short_repr(value: Any) -> str:
    if isinstance(value, str | bytes):
        return repr(value[:80]) + "…" * (len(value) > 80)
    if isinstance(value, int | float) and abs(value) < 1 << 64:
        return repr(value)
    return f"a value of type {type(value).__name__}"
