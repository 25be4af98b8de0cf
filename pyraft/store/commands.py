"""The commands of a ``Store`` as bytes: written by clients and servers, read by ``Store.apply``.

Each is ``[1, verb, ...]`` in msgpack.  Both sides use the same checks, so whatever a function here
returns is a command that the Store understands, and ``check`` refuses everything else before it
gets into the log.  What gets there by another way is answered, not applied.

A verb or field that is added later must not count until every server is known to have it: servers
that refuse it would differ from those that apply it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ..config import LARGEST_MESSAGE_BYTES
from ..errors import CommandTooLargeError, ConfigError
from .codec import pack, unpack
from .limits import check_limits

VERSION = 1
MOST_KEY_BYTES = 1024
MOST_NOTE_BYTES = 1024
MOST_KEYS = 10_000
MOST_SLOTS = 1_000_000
LARGEST_NUMBER = (1 << 63) - 1
_SMALL_BYTES = 4096


def write(
    puts: Mapping[str, bytes] | None = None,
    deletes: Iterable[str] = (),
    expect: Mapping[str, int] | None = None,
    bound: bool = False,
) -> bytes:
    """Put and delete keys, all or nothing.  Its answer: the revision, or 0 if there was nothing to delete.

    Args:
        expect: the revision that each of these keys must have, 0 = there is no such key.  Otherwise
            the answer is a ConflictError.
        bound: the keys that are put go when the session of this command ends.

    Raises:
        ConfigError, CommandTooLargeError: the Store would never take it.
    """
    if isinstance(deletes, str | bytes) or not isinstance(deletes, Iterable):
        raise ConfigError(f"deletes={_short(deletes)} is not a list of keys: use [key]")
    return _encode("write", _as_dict("puts", puts), list(deletes), _as_dict("expect", expect), bound)


def add(key: str, amount: int = 1) -> bytes:
    """Add to a number that is kept as decimal text.  Its answer: the new number."""
    return _encode("add", key, amount)


def enqueue(shelf: str, item: bytes) -> bytes:
    """Put an item into a queue.  Its answer: the index, which tells the order."""
    return _encode("stock", shelf, item)


def acquire(shelf: str, slots: int = 0, note: bytes = b"") -> bytes:
    """Stand in line for an item of a queue, or for a lock that so many may have.

    Its answer: ``[ticket, token, item, attempt]``; a token of 0 says that others are first.  With an attempt all the
    same it is lent, and the item too large for an answer: ``Store.loans`` has it.

    Args:
        slots: how many may have the lock at a time; 0 = it is a queue.
        note: what others see of a holder.
    """
    return _encode("take", shelf, slots, note)


def release(shelf: str, ticket: int) -> bytes:
    """Leave the line, or give back what was lent.  Its answer: whether the ticket was still good."""
    return _encode("back", shelf, ticket)


def ack(shelf: str, ticket: int) -> bytes:
    """The item that was lent is used up.  Its answer: whether the ticket was still good."""
    return _encode("done", shelf, ticket)


stock = enqueue
"""Alias of ``enqueue``."""
take = acquire
"""Alias of ``acquire``."""
back = release
"""Alias of ``release``."""
done = ack
"""Alias of ``ack``."""


def check(data: bytes) -> None:
    """Look at a command that somebody else made, before it gets into the log.

    Raises:
        ConfigError, CommandTooLargeError: the Store would never take it.
    """
    check_cost(data)
    decode(data)


def check_cost(data: bytes) -> None:
    """Reject a command that would be expensive to decode.

    A small command needs no scan: it is cheap to decode, and ``decode`` checks the type of every field.
    """
    if len(data) > _SMALL_BYTES:
        check_limits(data)


def decode(data: bytes) -> list[Any]:
    """``[version, verb, ...]``, with every field as the verb has it.

    Raises:
        ConfigError, CommandTooLargeError: it is no command.
    """
    command = unpack(data)
    if type(command) is not list or len(command) < 2 or type(command[0]) is not int or command[0] != VERSION:
        raise ConfigError(f"it is not a command of the Store: it does not begin with [{VERSION}, verb")
    verb = command[1]
    check_fields = _CHECKS.get(verb) if type(verb) is str else None
    if check_fields is None:
        raise ConfigError(f"the Store has no command {_short(verb)}: use one of {', '.join(_CHECKS)}")
    check_fields(command)
    return command


def check_key(name: str, key: Any) -> None:
    """Raise ConfigError unless ``key`` can be one."""
    if type(key) is not str or not key:
        if isinstance(key, str) and type(key) is not str:
            raise ConfigError(
                f"{name} must be a plain str, got {type(key).__name__}, a subclass of str. Pass the .value of an "
                f"enum member, or convert it with str()"
            )
        raise ConfigError(f"{name}={_short(key)} is not a text of at least one character")
    try:
        length = len(key) if key.isascii() else len(key.encode())
    except UnicodeEncodeError as error:
        raise ConfigError(f"{name}={_short(key)} has half a character: {error.reason}") from error
    if length > MOST_KEY_BYTES:
        raise ConfigError(f"{name}={_short(key)} has {length} bytes of UTF-8: use at most {MOST_KEY_BYTES}")


def _encode(verb: str, *fields: Any) -> bytes:
    command = [VERSION, verb, *fields]
    _CHECKS[verb](command)
    return pack(command)


def _check_write(command: list[Any]) -> None:
    _expect_fields(command, 6)
    puts, deletes, expect, bound = command[2:]
    if type(puts) is not dict or type(deletes) is not list or type(expect) is not dict:
        raise ConfigError("write takes a dict of values, a list of keys and a dict of revisions")
    if type(bound) is not bool:
        raise ConfigError(f"bound={_short(bound)} is neither True nor False")
    if len(puts) + len(deletes) + len(expect) > MOST_KEYS:
        raise CommandTooLargeError(f"the command names more than {MOST_KEYS} keys: divide it")
    size = 0
    for key, value in puts.items():
        check_key("key", key)
        size += _length_of(key, value)
    _check_size(size)
    for key in deletes:
        check_key("key", key)
        if key in puts:
            raise ConfigError(f"key {_short(key)} is both put and deleted: decide for one")
    if len(set(deletes)) != len(deletes):
        raise ConfigError("a key is deleted twice")
    for key, revision in expect.items():
        check_key("key", key)
        _check_number(f"the revision of {_short(key)}", revision, 0)


def _check_add(command: list[Any]) -> None:
    _expect_fields(command, 4)
    check_key("key", command[2])
    _check_number("amount", command[3], -LARGEST_NUMBER)


def _check_stock(command: list[Any]) -> None:
    _expect_fields(command, 4)
    check_key("shelf", command[2])
    _check_size(_length_of("item", command[3]))


def _check_take(command: list[Any]) -> None:
    _expect_fields(command, 5)
    check_key("shelf", command[2])
    _check_number("slots", command[3], 0, MOST_SLOTS)
    if _length_of("note", command[4]) > MOST_NOTE_BYTES:
        raise ConfigError(f"the note has {len(command[4])} bytes: use at most {MOST_NOTE_BYTES}")


def _check_ticket(command: list[Any]) -> None:
    _expect_fields(command, 4)
    check_key("shelf", command[2])
    _check_number("ticket", command[3], 1)


_CHECKS: dict[str, Callable[[list[Any]], None]] = {
    "write": _check_write,
    "add": _check_add,
    "stock": _check_stock,
    "take": _check_take,
    "back": _check_ticket,
    "done": _check_ticket,
}


def _expect_fields(command: list[Any], count: int) -> None:
    if len(command) != count:
        raise ConfigError(f"the command {command[1]} has {len(command) - 2} fields instead of {count - 2}")


def _length_of(name: str, value: Any) -> int:
    if type(value) is not bytes:
        raise ConfigError(
            f"{name} is {type(value).__name__} and not bytes: encode it, for example text.encode()"
        )
    return len(value)


def _check_size(size: int) -> None:
    # Before it is packed, lest a gigabyte is copied first.  The server's own limit may be lower.
    if size > LARGEST_MESSAGE_BYTES:
        raise CommandTooLargeError(
            f"the values have {size} bytes and a command carries at most {LARGEST_MESSAGE_BYTES}: divide them, or "
            f"keep the bulk elsewhere and store a reference"
        )


def _check_number(name: str, value: Any, least: int, most: int = LARGEST_NUMBER) -> None:
    if type(value) is not int or not least <= value <= most:
        raise ConfigError(f"{name}={_short(value)} is not a whole number from {least} to {most}")


def _as_dict(name: str, mapping: Any) -> dict[Any, Any]:
    if mapping is None:
        return {}
    if not isinstance(mapping, Mapping):
        raise ConfigError(f"{name}={_short(mapping)} is not a dict: use {{key: ...}}")
    return dict(mapping)


def _short(value: Any) -> str:
    if isinstance(value, str | bytes):
        return repr(value[:80]) + "…" * (len(value) > 80)
    if isinstance(value, int | float) and abs(value) < 1 << 64:
        return repr(value)
    return f"a {type(value).__name__}"
