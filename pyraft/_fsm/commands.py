"""What ``dispatch.since`` declares about the commands of a class, and what the checks learn from that."""

import json
from collections.abc import Iterator
from enum import Enum
from hashlib import sha256
from inspect import Parameter, Signature, unwrap
from typing import Any

from .annotations import annotated_types, hints_of
from .values import Writer
from .versions import COMMAND_MARK, types_of

RETRY_DECLARATIONS = "a position ", "a default "
"""The start of the ``declarations`` that only retries need. A recording may lack them."""
_START = b'{"call":'
_from_json = json.JSONDecoder().raw_decode


class Command:
    """The declaration of a command, without the parameters ``self`` and ``log``.

    Attributes:
        added: The version that has added each later parameter, last parameter first.
        defaults: The default of each parameter, in order. It is ``Parameter.empty`` for a required one.
    """

    def __init__(self, parameters: list[Parameter], version: int, added: dict[str, int]) -> None:
        self.signature, self.version, self.is_in_service = Signature(parameters), version, False
        self.defaults = {each.name: each.default for each in parameters}
        self.added = {name: added[name] for name in reversed(self.defaults) if name in added}
        self.positional = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
        self.required = {each.name for each in parameters if each.default is each.empty}

    def accepts(self, arguments: dict[str, Any]) -> bool:
        return self.required <= arguments.keys() <= self.defaults.keys()


def parse_entry(data: bytes) -> tuple[str, dict[str, Any], str | None, int]:
    """Return the command's name, its arguments, its key and the version that it needs."""
    if not data.startswith(_START):
        raise ValueError("this command does not come from dispatch.encode")
    entry = _from_json(data.decode("utf-8", "surrogatepass"))[0]
    return entry["call"], entry["with"], entry["key"], entry["since"]


def find_command(cls: type, name: str) -> Command | None:
    for base in cls.__mro__:  # An override need not repeat the declaration.
        if (command := getattr(base.__dict__.get(name), COMMAND_MARK, None)) is not None:
            return command  # type: ignore[no-any-return]
    return None


def commands_of(cls: type) -> list[tuple[str, Command]]:
    return [(name, command) for name in dir(cls) if (command := find_command(cls, name)) is not None]


def changed_parameters(cls: type) -> Iterator[str]:
    """Describe each parameter that arrives with another type than it declares."""
    for name, command in commands_of(cls) if types_of(cls) is None else ():
        for parameter, kind in annotated_types(hints_of(unwrap(getattr(cls, name))), command.defaults):
            if issubclass(kind, Enum | tuple | frozendict):
                yield (
                    f"the parameter {parameter} of {cls.__name__}.{name} does not arrive as {kind.__name__}, "
                    "although it does in a direct call. Declare it as str, int, list or dict"
                )


def declarations(cls: type) -> set[tuple[int, str]]:
    """Return each command, parameter and type of a class, after the version that has added it."""
    types = types_of(cls)
    found = set(() if types is None else types.declarations())

    def describe(default: object) -> str:  # The repr of a sentinel would differ between processes.
        if types is not None and type(default) in types.immutable:
            return sha256(Writer(types).pack(default)).hexdigest()[:8]
        return type(default).__name__

    for name, command in commands_of(cls):
        found.add((command.version, f"the command {name}"))
        for position, (parameter, default) in enumerate(command.defaults.items(), 1):
            shown = json.dumps(default, default=describe, skipkeys=True)
            text = f"{parameter}={shown:.200}" if parameter in command.added else parameter
            version = max(command.version, command.added.get(parameter, 1))
            found.add((version, f"the parameter {text} of {name}"))
            if types is None:  # A ``Service`` recognizes a retry by the names of the arguments.
                found.add((version, f"a position {position} for {parameter} of {name}"))
            if default is not Parameter.empty and parameter not in command.added:
                found.add((version, f"a default {parameter}={shown:.200} of {name}"))
    return found
