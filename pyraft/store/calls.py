"""The ``@command`` and ``@query`` decorators, and the encoding of method calls.

A call is encoded as the msgpack array ``[1, name, arguments]``. The caller fills in default arguments, so
that servers whose code has different defaults still apply the same call.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextvars import ContextVar
from copy import deepcopy
from functools import wraps
from inspect import Parameter
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar, cast

from ..errors import ConfigError
from ..fsm import OnDiskFSM
from ..runtime.introspection import signature
from .codec import pack, unpack
from .limits import check_limits

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])

VERSION = 1
MARK = "__pyraft_call__"

_COMMAND_PREFIX, _QUERY_PREFIX = b"\x93\x01", b"\x93\xcc\x01"
"""The first bytes of a command and of a query. A query encodes the version in two bytes instead of one, which
marks it as a query without changing the decoded value.
"""

IN_DISK_QUERY = ContextVar("IN_DISK_QUERY", default=False)
"""Whether the caller is a query of an ``OnDiskFSM``, which must not touch the uncommitted state."""


class UnknownCallError(Exception):
    """This version of the class has no such method, or the method takes different arguments."""


class MethodSpec:
    """The kind, name and signature of a ``@command`` or ``@query`` method."""

    def __init__(self, kind: Literal["command", "query"], method: Callable[..., Any]) -> None:
        self.kind = kind
        self.name = method.__name__
        self.signature = signature(method)
        self.parameters = list(self.signature.parameters.values())[1:]
        self.positional = sum(parameter.kind is not Parameter.KEYWORD_ONLY for parameter in self.parameters)
        self._check(method)

    def _check(self, method: Callable[..., Any]) -> None:
        if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
            raise ConfigError(
                f"@{self.kind} {self.name} must be a regular function, not a coroutine or generator. Remove "
                "async and yield"
            )
        if any(
            parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
            for parameter in self.parameters
        ):
            raise ConfigError(
                f"@{self.kind} {self.name} cannot take *args or **kwargs. Name each parameter, or take a "
                "list or dict"
            )

    def bind_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any]:
        """Return one value for each parameter, in order, with the defaults filled in."""
        if not kwargs and len(args) == len(self.parameters) == self.positional:
            return list(args)
        try:
            bound = self.signature.bind(None, *args, **kwargs)
        except TypeError as error:
            raise ConfigError(f"{self.name}: {error}") from error
        bound.apply_defaults()
        return list(bound.arguments.values())[1:]

    def accepts(self, count: int) -> bool:
        """Return whether the method accepts ``count`` arguments.

        An older caller may omit parameters that have defaults.
        """
        missing = self.parameters[count:]
        return count <= len(self.parameters) and all(
            parameter.default is not Parameter.empty for parameter in missing
        )

    def run(self, owner: Any, arguments: list[Any]) -> Any:
        """Call the method on ``owner`` and return its result.

        Raises:
            UnknownCallError: The method does not accept this number of arguments.
        """
        if not self.accepts(len(arguments)):
            raise UnknownCallError(f"{self.name} with {len(arguments)} arguments")
        arguments = arguments + [
            _copy_default(parameter.default) for parameter in self.parameters[len(arguments) :]
        ]
        named = {
            parameter.name: value
            for parameter, value in zip(
                self.parameters[self.positional :], arguments[self.positional :], strict=True
            )
        }
        return getattr(owner, self.name)(*arguments[: self.positional], **named)


def _copy_default(default: Any) -> Any:
    """Copy a mutable default, as if the caller had sent it.

    If commands shared and modified the default, a restart would reset it on one server only.
    """
    return deepcopy(default) if isinstance(default, list | dict | set) else default


def command(method: F) -> F:
    """Mark a method of a ``Replicated`` subclass as a command, which may change the state.

    Every server runs the same commands in the same order, so the method must be deterministic: it may depend
    only on the state and its arguments. If it raises an exception, the client receives a CommandFailedError.
    """
    spec = MethodSpec("command", method)

    @wraps(method)
    def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        with self._replicated.guard_command(spec.name):
            return method(self, *args, **kwargs)

    setattr(run, MARK, spec)
    return cast(F, run)


def query(method: F) -> F:
    """Mark a method of a ``Replicated`` or ``OnDiskFSM`` subclass as a query.

    A query runs on one server only and must not change the state. A query of an ``OnDiskFSM`` runs
    concurrently with commands and other queries, so it must read only committed data, as
    ``SqliteFSM.reader`` does.
    """
    spec = MethodSpec("query", method)

    @wraps(method)
    def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(self, OnDiskFSM):
            token = IN_DISK_QUERY.set(True)
            try:
                return method(self, *args, **kwargs)
            finally:
                IN_DISK_QUERY.reset(token)
        with self._replicated.lock:
            return method(self, *args, **kwargs)

    setattr(run, MARK, spec)
    return cast(F, run)


def encode_call(method: Callable[Concatenate[Any, P], Any], *args: P.args, **kwargs: P.kwargs) -> bytes:
    """Encode a call of ``method``. If the method is a command, the result can be passed to ``Raft.apply``.

    Args:
        method: A ``@command`` or ``@query`` method, taken from the class, such as ``Accounts.deposit``.

    Raises:
        ConfigError: The method is not a command or query, or the arguments do not match its signature or
            cannot be encoded.
        CommandTooLargeError: The arguments contain too many values.
    """
    spec = getattr(method, MARK, None)
    if not isinstance(spec, MethodSpec):
        raise ConfigError(
            f"expected a @command or @query method, got {str(method)[:200]}. Pass it as Class.method"
        )
    if inspect.ismethod(method):
        raise ConfigError(
            f"{spec.name} is a bound method. Pass it as {type(method.__self__).__name__}.{spec.name}"
        )
    packed = pack([VERSION, spec.name, spec.bind_arguments(args, kwargs)])
    check_limits(packed, f"the call of {spec.name}")
    return packed if spec.kind == "command" else _QUERY_PREFIX + packed.removeprefix(_COMMAND_PREFIX)


def is_query(data: bytes) -> bool:
    """Return whether the sender encoded ``data`` as a call of a query."""
    return data.startswith(_QUERY_PREFIX)


def decode_call(data: bytes) -> tuple[str, list[Any]]:
    """Return the method name and the arguments of an encoded call.

    Raises:
        ConfigError: ``data`` is not an encoded call.
    """
    match unpack(data):
        case [int(version), str(name), list(arguments)] if version == VERSION and version is not True:
            return name, arguments
    raise ConfigError(f"the data ({len(data)} bytes) is not a method call. Create it with encode_call")
