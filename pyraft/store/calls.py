"""Methods that are called over a cluster: ``@command``, ``@query``, and calls as bytes.

A call is ``[1, name, arguments]`` in msgpack.  Defaults are filled in by the caller, so that servers with
other defaults do not differ.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import deepcopy
from functools import wraps
from inspect import Parameter
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar, cast

from ..errors import ConfigError
from .codec import pack, unpack
from .limits import check_limits

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])

VERSION = 1
MARK = "__pyraft_call__"

_HEAD, _QUERY = b"\x93\x01", b"\x93\xcc\x01"
"""How a call begins.  A query has the version in two bytes instead of one, which is the same number to who reads it."""


class UnknownCall(Exception):
    """This version of a class has no such method, or it takes other arguments."""


class Call:
    """What a server and a caller need to know of a method."""

    def __init__(self, kind: Literal["command", "query"], method: Callable[..., Any]) -> None:
        self.kind = kind
        self.name = method.__name__
        self.signature = inspect.signature(method)
        self.parameters = list(self.signature.parameters.values())[1:]
        self.positional = sum(one.kind is not Parameter.KEYWORD_ONLY for one in self.parameters)
        self._check(method)

    def _check(self, method: Callable[..., Any]) -> None:
        if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
            raise ConfigError(
                f"@{self.kind} {self.name} is no plain function: write it without async and yield"
            )
        if any(one.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD) for one in self.parameters):
            raise ConfigError(
                f"@{self.kind} {self.name} takes * or **: name its parameters, or take a list or dict"
            )

    def arguments(self, given: tuple[Any, ...], named: dict[str, Any]) -> list[Any]:
        """One for each parameter."""
        if not named and len(given) == len(self.parameters) == self.positional:
            return list(given)
        try:
            bound = self.signature.bind(None, *given, **named)
        except TypeError as error:
            raise ConfigError(f"{self.name}: {error}") from error
        bound.apply_defaults()
        return list(bound.arguments.values())[1:]

    def takes(self, count: int) -> bool:
        """Whether so many arguments are enough and not too many.  Older callers know fewer parameters."""
        missing = self.parameters[count:]
        return count <= len(self.parameters) and all(one.default is not Parameter.empty for one in missing)

    def run(self, owner: Any, arguments: list[Any]) -> Any:
        """Call the method of ``owner``.

        Raises:
            UnknownCall: it takes other arguments.
        """
        if not self.takes(len(arguments)):
            raise UnknownCall(f"{self.name} with {len(arguments)} arguments")
        arguments = arguments + [_new(one.default) for one in self.parameters[len(arguments) :]]
        named = {
            one.name: value
            for one, value in zip(
                self.parameters[self.positional :], arguments[self.positional :], strict=True
            )
        }
        return getattr(owner, self.name)(*arguments[: self.positional], **named)


def _new(default: Any) -> Any:
    """As from a caller who fills it in: one that commands had changed would be another one after the next start."""
    return deepcopy(default) if isinstance(default, list | dict | set) else default


def command(method: F) -> F:
    """Mark a method of a ``Replicated`` that changes its state: every server runs it, in the same order.

    What it raises is the caller's CommandFailedError.  It depends on the state and its arguments only.
    """
    call = Call("command", method)

    @wraps(method)
    def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        with self._replicated.changing(call.name):
            return method(self, *args, **kwargs)

    setattr(run, MARK, call)
    return cast(F, run)


def query(method: F) -> F:
    """Mark a method of a ``Replicated`` that reads its state, and changes nothing: one server runs it."""
    call = Call("query", method)

    @wraps(method)
    def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        with self._replicated.lock:
            return method(self, *args, **kwargs)

    setattr(run, MARK, call)
    return cast(F, run)


def encode_call(method: Callable[Concatenate[Any, P], Any], *args: P.args, **kwargs: P.kwargs) -> bytes:
    """A call of ``method``, as ``Accounts.deposit``, for ``Raft.apply`` if it is a command.

    Raises:
        ConfigError: it is neither a command nor a query, or the arguments do not fit or cannot be sent.
        CommandTooLargeError: The arguments contain too many values.
    """
    call = getattr(method, MARK, None)
    if not isinstance(call, Call):
        raise ConfigError(f"{str(method)[:200]} is neither a @command nor a @query: pass it as Class.method")
    if inspect.ismethod(method):
        raise ConfigError(
            f"{call.name} is the method of one object: pass it as {type(method.__self__).__name__}.{call.name}"
        )
    packed = pack([VERSION, call.name, call.arguments(args, kwargs)])
    check_limits(packed, f"the call of {call.name}")
    return packed if call.kind == "command" else _QUERY + packed.removeprefix(_HEAD)


def is_query(data: bytes) -> bool:
    """Whether ``data`` calls what is a query in the program that sent it."""
    return data.startswith(_QUERY)


def decode_call(data: bytes) -> tuple[str, list[Any]]:
    """The name and the arguments.

    Raises:
        ConfigError: ``data`` is no call.
    """
    match unpack(data):
        case [int(version), str(name), list(arguments)] if version == VERSION and version is not True:
            return name, arguments
    raise ConfigError(f"these {len(data)} bytes are no call of a method: make them with encode_call")
