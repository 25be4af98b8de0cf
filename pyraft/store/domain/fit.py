"""Compare a class with a manifest: which terms it has, and how it differs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum, Flag, IntEnum
from inspect import Parameter, isfunction
from typing import Any, NamedTuple

from ...runtime.introspection import signature
from ..calls import MARK, MethodSpec
from ..codec import pack, unpack
from .manifest import Manifest, Term, describe_term
from .schema import Schema
from .values import TypeTable, UnknownTypeError, _with_defaults, field_names, is_model_type

ADD_VERSION = "keep the old class and add a class version"


class Severity(IntEnum):
    """What follows from a difference. Each level includes those below it."""

    ADVICE = 0  # The log, ``pyraft status`` and ``pyraft check`` warn of it.
    PROBLEM = 1  # The status reports it.
    MISFIT = 2  # It fails ``pyraft check``.
    HIDES_DATA = 3  # A ``Server`` does not load the state.


class Difference(NamedTuple):
    """One way in which code does not fit a state. ``name`` is that of the command, type, attribute or table."""

    name: str
    text: str
    severity: Severity


def find_method(cls: type, name: str, kind: str) -> MethodSpec | None:
    """Return the ``@command`` or ``@query`` of this name, if ``cls`` has one."""
    spec = getattr(getattr(cls, name, None), MARK, None)
    return spec if isinstance(spec, MethodSpec) and spec.kind == kind else None


def class_terms(schema: Schema) -> set[Term]:
    """Return the terms of everything that a class declares."""
    terms: set[Term] = set()
    for name in dir(schema.cls):
        if spec := find_method(schema.cls, name, "command"):
            terms.update(_command_terms(name, spec, schema.types))
    for kind, name in schema.types.names.items():
        if kind in schema.types.codecs:
            terms.add(("codec", name))
        elif issubclass(kind, Enum):
            members = () if issubclass(kind, Flag) else kind
            terms.update(("member", name, member.name) for member in members)
        elif is_model_type(kind):
            terms.add(("record", name, *sorted(field_names(kind))))
            terms.update(("field", name, field) for field in field_names(kind))
            defaults = schema.types.defaults(kind, "storage")
            terms.update(("default", name, field, pack(plain)) for field, plain in defaults.items())
    return terms


def _command_terms(name: str, spec: MethodSpec, types: TypeTable) -> Iterator[Term]:
    yield "command", name, len(spec.parameters)
    for position, parameter in enumerate(spec.parameters):
        yield "parameter", name, position, parameter.name
        if parameter.default is not Parameter.empty:
            with suppress(Exception):  # No caller can send a default that cannot be encoded.
                yield "argument", name, position, pack(parameter.default)
            with suppress(Exception):
                yield "argument", name, position, pack(types.encode(parameter.default, "storage"))


def lacking_terms(schema: Schema, terms: Iterable[Term]) -> list[Term]:
    """Return those of ``terms`` that do not hold for a class, in a fixed order."""
    return sorted((term for term in terms if not _has(schema, term)), key=pack)


def _has(schema: Schema, term: Term) -> bool:
    spec, types = find_method(schema.cls, term[1], "command"), schema.types
    parameters = [] if spec is None else [parameter.name for parameter in spec.parameters]
    match term:
        case "command", _, count:
            return spec is not None and spec.accepts(count)
        case "parameter", _, position, name:
            return name not in parameters or parameters.index(name) == position
        case "argument", _, position, packed:
            return position >= len(parameters) or _can_decode(types, unpack(packed))
        case "zone", key:
            return _can_decode(types, {"$time": ["00:00", 0, key]})
    try:
        return _type_has(types, types.find(term[1]), term)
    except UnknownTypeError:
        return False


def _type_has(types: TypeTable, kind: type, term: Term) -> bool:
    if kind in types.codecs:
        return bool(term[0] == "codec")
    match term:
        case "member", name, member if issubclass(kind, Enum):
            is_bit = issubclass(kind, Flag) and type(member) is int
            is_part = is_bit and any(each.value & member for each in kind.__members__.values())
            return is_part or _can_decode(types, {f"${name}": member})
        case "record", _, *fields if is_model_type(kind) and not issubclass(kind, Enum):
            _with_defaults(kind, field_names(kind), dict.fromkeys(fields))
            return True
        case "field", _, field:
            return field in field_names(kind)
        case "default", _, field, packed:
            return field not in field_names(kind) or _can_decode(types, unpack(packed))
    return False


def _can_decode(types: TypeTable, plain: Any) -> bool:
    try:
        types.decode(plain)
    except (UnknownTypeError, ValueError, OSError):
        return False
    return True


def manifest_differences(schema: Schema, manifest: Manifest) -> Iterator[Difference]:
    """Yield what the class has lost or changed since the members agreed on ``manifest``."""
    owner, reported = schema.cls.__name__, set()
    for term in lacking_terms(schema, manifest.active) + lacking_terms(schema, manifest.retired):
        if term[1] in reported:
            continue
        reported.add(term[1])
        is_active = term in manifest.active
        effect = (
            "A call that uses it would stop this member" if is_active else "Calls that use it are rejected"
        )
        if term[0] == "parameter":
            effect = "Arguments are passed by position, so older calls change their meaning"
        yield Difference(
            f"lacks:{term[1]}",  # Accepting an edit of a command must not accept its removal.
            f"{owner} lacks {describe_term(term)}, which is part of class version {schema.version}. {effect}. "
            f"Deploy code that has it. To remove it, {ADD_VERSION}",
            Severity.MISFIT if is_active else Severity.PROBLEM,
        )
    for name, digest in manifest.sources.items():
        if schema.sources.get(name, digest) != digest and name not in reported:
            yield Difference(
                name,
                f"the source of {name!r} has changed within class version {schema.version} of {owner}. If a "
                f"command now has another effect, {ADD_VERSION}",
                Severity.ADVICE,
            )


def unversioned_migration(schema: Schema) -> Iterator[Difference]:
    """Yield a ``migrate`` that is newer than the class statement which gave the class its version."""
    for cls in schema.cls.__mro__:
        if getattr(vars(cls).get("__pyraft_schema__"), "states_version", False):
            return
        migrate = vars(cls).get("migrate")
        if isfunction(migrate) and not hasattr(migrate, MARK) and len(signature(migrate).parameters) == 2:
            yield Difference(
                "migrate",
                f"{cls.__name__} defines migrate() but no class version of its own, so its commands take effect "
                f"at once, as part of version {schema.version}, without that migration. Add "
                f"version={schema.version + 1} and previous= to its class statement. If it is meant to be "
                f"version {schema.version}, state that there",
                Severity.MISFIT,
            )
            return
