"""The manifest: the part of the replicated state that says which calls the members' code can run.

A manifest is a set of *terms*, and a call is allowed if all terms that it uses are active. That depends only on
the call and the manifest, so every member decides alike, whatever its code. The terms are stored, and mean:

======================================== =================================================================
``("command", name, count)``             The command runs with this many arguments.
``("parameter", name, position, text)``  The parameter called ``text`` is at no other position.
``("argument", name, position, packed)`` This value is a default, so code without the parameter drops it.
``("record", type, *fields)``            These fields are enough to build the record.
``("field", type, field)``               The field takes any value.
``("default", type, field, packed)``     Code can decode this default of the field, or has no such field.
``("member", type, name or bit)``        The enum has this member.
``("codec", type)``, ``("zone", key)``   There is such a ``TypeCodec``, or time zone.
======================================== =================================================================
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any, NamedTuple

from ...errors import CommandFailedError, CommandTooLargeError, ConfigError
from ..calls import Call
from ..codec import TOO_EARLY, TOO_LATE, UnknownCommandError, pack, unpack, unpack_request
from .values import _EXTRA, _PRIVATE, _RESERVED, _UNSET, _tag_of

Term = tuple[Any, ...]


class Manifest(NamedTuple):
    """What the members have agreed on for one class version.

    Attributes:
        active: The terms that calls may use.
        retired: The terms that were active until too many members lacked them.
        attributes: The attributes that ``__init__`` sets.
        sources: The ``source_digests``. They affect no call.
    """

    active: frozenset[Term] = frozenset()
    retired: frozenset[Term] = frozenset()
    attributes: tuple[str, ...] = ()
    sources: Mapping[str, bytes] = {}

    def refusal(self, call: Call, version: int, term: Term) -> CommandFailedError:
        """Return the error for a call that uses ``term``, which is not active in class version ``version``."""
        # Never change these texts, because sessions store them.
        if call.version < version or term in self.retired:
            text = f"the cluster no longer has {describe_term(term)}. Nothing was changed. Upgrade the caller"
            return UnknownCommandError(TOO_LATE, text)
        return CommandFailedError(
            TOO_EARLY,
            f"the cluster has no {describe_term(term).removeprefix('the ')} yet. Nothing was changed. Send the "
            "call again once every member has that code",
        )


def describe_term(term: Term) -> str:
    """Return a noun phrase for ``term``. It is part of stored results."""
    kind, name, *rest = (str(part)[:100] for part in term[:20])
    return {
        "command": "the command '{0}' (arguments: {2})",
        "parameter": "the parameter '{3}' at position {2} of '{0}'",
        "argument": "the default at position {2} of '{0}'",
        "record": "the type {0}({1})",
        "field": "the field {0}.{2}",
        "default": "the default of {0}.{2}",
        "member": "the enum member {0}.{2}",
        "codec": "the type {0}",
        "zone": "the time zone '{0}'",
    }[kind].format(name, ", ".join(rest), *rest)


def missing_terms(call: Call, active: Container[Term]) -> Iterator[Term]:
    """Yield the terms that ``call`` uses beyond ``active``."""
    return (term for term in used_terms(call, active) if term not in active)


def used_terms(call: Call, active: Container[Term]) -> Iterator[Term]:
    """Yield the terms that ``call`` uses. ``active`` tells which values are defaults, and which have a codec."""
    count = len(call.arguments)
    while ("command", call.name, count) not in active and is_default(call, count - 1, active):
        count -= 1
    yield "command", call.name, count
    if call.is_typed:
        yield from _value_terms(call.arguments[:count], active)


def is_default(call: Call, position: int, active: Container[Term]) -> bool:
    """Return whether an argument of ``call`` is a known default of its parameter."""
    return position >= 0 and ("argument", call.name, position, pack(call.arguments[position])) in active


def _value_terms(plain: Any, active: Container[Term]) -> Iterator[Term]:
    """Yield the terms of an encoded value. Whatever is malformed is left to the decoder to reject."""
    pending = [plain]
    while pending:
        value = pending.pop()
        if type(value) is list:
            pending += value
        elif type(value) is dict:
            tag = _tag_of(value)
            if tag is None:
                pending += value.values()
            else:
                yield from _tagged_terms(tag, value[f"${tag}"], active, pending)


def _tagged_terms(tag: str, content: Any, active: Container[Term], pending: list[Any]) -> Iterator[Term]:
    """Yield the terms of ``{"$tag": content}`` itself, and add the values inside it to ``pending``."""
    match tag, content:
        case _ if ("codec", tag) in active:
            yield "codec", tag
            pending.append(content)
        case "datetime" | "time", [_, _, str(zone)]:
            yield "zone", zone
        case "dict", dict():
            pending += content.values()
            with suppress(ConfigError, CommandTooLargeError):
                pending += (unpack_request(key) for key in content if type(key) is bytes)
        case _ if tag in _RESERVED:
            pending.append(content)
        case _, str() | 0:
            yield "member", tag, content
        case _, int():
            yield from (("member", tag, 1 << bit) for bit in range(64) if abs(content) >> bit & 1)
        case _, dict() if all(type(name) is str for name in content):
            yield from _record_terms(tag, content, active, pending)
        case _:
            yield "codec", tag


def _record_terms(
    tag: str, content: dict[str, Any], active: Container[Term], pending: list[Any]
) -> Iterator[Term]:
    yield "record", tag, *sorted(content.keys() - {_EXTRA, _PRIVATE, _UNSET})
    marks = content.get(_UNSET)
    for position, (name, item) in enumerate(content.items()):
        if name not in (_EXTRA, _PRIVATE, _UNSET):
            if type(marks) is list and position in marks:
                default = "default", tag, name, pack(item)
                if default in active or ("field", tag, name) not in active:
                    yield default
                    continue
            yield "field", tag, name
        pending.append(item)


def pack_manifests(manifests: Mapping[int, Manifest]) -> bytes:
    """Encode the manifests by class version. There is a second one while a migration is prepared."""
    return pack(
        [
            [version, sorted(active, key=pack), sorted(retired, key=pack), names, sorted(sources.items())]
            for version, (active, retired, names, sources) in sorted(manifests.items())
        ]
    )


def unpack_manifests(packed: bytes) -> dict[int, Manifest]:
    """Reverse ``pack_manifests``. Empty bytes stand for no manifest."""
    return {
        version: Manifest(
            frozenset(map(tuple, active)), frozenset(map(tuple, retired)), (*names,), dict(sources)
        )
        for version, active, retired, names, sources in (unpack(packed) if packed else ())
    }


def checksum(packed: bytes) -> bytes:
    """Return the value by which a log entry names the manifests that it replaces."""
    return sha256(packed).digest()[:16]
