"""``Replicated``, a base class whose attributes are the replicated state and whose methods are the commands."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from threading import RLock
from typing import Any, BinaryIO, Self

from ..configuration import Configuration
from ..errors import CommandTooLargeError, ConfigError, CorruptStoreError, ReadTimeoutError
from ..fsm import FSM, ConfigurationStore, Digest, OnDiskFSM
from ..log import Log
from ..runtime.introspection import annotated_names, assigned_attributes
from .calls import MARK, MethodSpec, UnknownCallError, decode_call, is_query
from .codec import (
    DIRECT_CALL,
    UNSUPPORTED_ASSIGNMENT,
    applying,
    command_error,
    pack,
    pack_answer,
    pack_refusal,
    unpack,
)
from .formats.digests import replicated_digest
from .formats.outcomes import comparable_value
from .limits import check_limits
from .replicated_state import SUPPORTED_TYPES, Attributes, describe_drift, is_method, unpack_state

_log = logging.getLogger(__name__)

_MAGIC = b"pyraft-replicated-1\n"
_ATOMS = (type(None), bool, int, float, str, bytes)


class UpdateNeededError(Exception):
    """The log contains a command that this server's version of the class does not define."""


class _Bookkeeping:
    """The bookkeeping of a ``Replicated`` object, kept apart from its replicated state.

    Attributes:
        lock: Held while a command or query runs.
        state: The tracker of the object's attributes, or None until a server uses the object.
    """

    def __init__(self) -> None:
        self.lock = RLock()
        self.state: Attributes | None = None
        self.is_applying = False

    @contextmanager
    def guard_command(self, name: str) -> Iterator[None]:
        """Hold the lock while a command runs, and reject a direct call once a server uses the object.

        Direct calls are allowed on an object that belongs to no server, as in a unit test.
        """
        with self.lock:
            if self.state is not None and not self.is_applying:
                raise ConfigError(DIRECT_CALL.format(name, name))
            yield


class Replicated(FSM):
    """A base class for state machines written as ordinary Python classes.

    Set the initial state as attributes in ``__init__``, and mark methods with ``@command`` and ``@query``.

    Attributes may hold None, bool, int, float, str, bytes, list, dict, tuple and set. Other values raise
    ConfigError. Snapshots include every attribute. If a new version of the class adds an attribute, restoring
    an older snapshot gives it the value set by ``__init__``. If it renames or removes an attribute or changes
    its type, the stored value is restored unchanged, and a warning is logged.

    Upgrade all servers before using a new command. A server that finds an unknown command in the log stops
    with an error.
    """

    __slots__ = ("_replicated",)
    _replicated: _Bookkeeping

    def __new__(cls, *_: Any, **__: Any) -> Self:
        """Set up the bookkeeping here, so that subclasses need not call ``super().__init__()``."""
        instance = super().__new__(cls)
        object.__setattr__(instance, "_replicated", _Bookkeeping())
        return instance

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Reject a command or query that shadows an ``FSM`` method, and an override that omits the decorator."""
        super().__init_subclass__(**kwargs)
        for name, value in vars(cls).items():
            is_marked = isinstance(getattr(value, MARK, None), MethodSpec)
            if is_marked and name != "digest" and hasattr(Replicated, name):
                raise ConfigError(
                    f"{cls.__name__}.{name} shadows a method that the state machine needs. Rename it"
                )
            if callable(value) and not is_marked and hasattr(getattr(super(cls, cls), name, None), MARK):
                raise ConfigError(
                    f"{cls.__name__}.{name} overrides a command or query, so it also needs @command or @query"
                )
        _release_digest_name(cls)

    def __setattr__(self, name: str, value: Any) -> None:
        """Reject values that a snapshot cannot store, because they would be lost or altered by a restart."""
        if type(value) not in SUPPORTED_TYPES and not is_method(self, name):
            raise ConfigError(
                UNSUPPORTED_ASSIGNMENT.format(f"{type(self).__name__}.{name}", type(value).__name__)
            )
        object.__setattr__(self, name, value)

    def apply(self, log: Log) -> Any:
        """Run the command in ``log`` and return its result.

        An exception that the command raises is reported to the client that sent it.
        """
        try:
            name, arguments = decode_call(log.data)
        except ConfigError:
            raise command_error("BadCommand") from None
        # Trust the sender's marker rather than the local class. Otherwise servers with different versions of
        # the class could disagree, and a server without such a command would stop.
        if is_query(log.data):
            raise command_error("IsQuery")
        bookkeeping = self._replicated
        with bookkeeping.lock, applying():
            self._attach()
            spec = _find_method(self, name, "command")
            bookkeeping.is_applying = True
            try:
                if spec is None:
                    raise UnknownCallError(name)
                result = spec.run(self, arguments)
            except UnknownCallError as unknown:
                raise UpdateNeededError(
                    f"{type(self).__name__} has no command {str(unknown)[:200]!r} on this server, but the "
                    "log contains it. Upgrade the application on this server, or restore the method if a "
                    "newer version removed it"
                ) from None
            finally:
                bookkeeping.is_applying = False
            return _copy_result(result)

    def snapshot(self) -> bytes:
        """Return all attributes, serialized."""
        with self._replicated.lock:
            return _MAGIC + self._attach().pack(self)

    def restore(self, source: BinaryIO) -> None:
        """Replace all attributes with those in the snapshot."""
        data = _read_all(source)
        if not data.startswith(_MAGIC):
            raise CorruptStoreError(
                f"the snapshot belongs to a different state machine: it starts with {data[:40]!r}"
            )
        try:
            state = unpack_state(data[len(_MAGIC) :])
        except (ValueError, TypeError) as error:
            raise CorruptStoreError(f"the snapshot is truncated or corrupt: {error}") from error
        with self._replicated.lock:
            attributes = self._attach()
            attributes.replace(self, state)
            drift = describe_drift(type(self), attributes.initial_types, state)
        if drift:
            _log.warning(
                "the snapshot does not match this version of %s: %s. The stored values were restored unchanged. "
                "If this server runs an older version, upgrade it. Otherwise keep the old attributes, or add a "
                "@command that converts or deletes them and call it once all servers are upgraded",
                type(self).__name__,
                "; ".join(drift),
            )

    def digest(self) -> Digest:
        """Serialize all attributes, and return a function that hashes them.

        A subclass may use the name ``digest`` for an attribute or method of its own. State verification always
        uses this implementation, because it covers the entire state.
        """
        with self._replicated.lock:
            # Do not attach: an object that belongs to no server must still accept direct calls afterwards.
            attributes = self._replicated.state or Attributes(self)
            return partial(replicated_digest, attributes.pack_for_digest(self))

    def _find_digest_method(self) -> Callable[[], Digest]:
        return partial(Replicated.digest, self)

    def _digest_schema(self) -> str:
        # A new version of the class may add an attribute, which the members that run the old one lack.
        with self._replicated.lock:
            return " ".join(sorted(self._attach().initial_types))

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        """Mark the object as used by a server, which rejects direct calls even before the first command."""
        # If the state cannot be serialized, apply() reports that to the sender of each command.
        with self._replicated.lock, suppress(ConfigError):
            self._attach()

    def is_fatal(self, error: Exception) -> bool:
        """Return whether ``error`` must stop this server, as an unknown command does."""
        return isinstance(error, UpdateNeededError) or super().is_fatal(error)

    def _comparable_result(self, log: Log, result: Any) -> bytes:
        """Return the form of a command's result that members compare. The FSM thread calls this."""
        return comparable_value(result)

    def _attach(self) -> Attributes:
        """Mark the object as used by a server, and return the tracker of its attributes."""
        bookkeeping = self._replicated
        if bookkeeping.state is None:
            bookkeeping.state = Attributes(self)
        return bookkeeping.state


# Registered rather than inherited, so that a subclass can list both classes as bases in either order.
ConfigurationStore.register(Replicated)


class _Absent:
    """A class attribute that hides an inherited one, until the instance gets an attribute of the same name."""

    def __get__(self, instance: object, owner: type) -> Any:
        raise AttributeError(f"{owner.__name__!r} object has no attribute 'digest'")


def _release_digest_name(cls: type[Replicated]) -> None:
    """Keep ``Replicated.digest`` out of the way of a subclass that uses the name for something else.

    The method would otherwise hide the definition in a mixin, become the default of a dataclass field, or make
    ``hasattr(self, "digest")`` true before the attribute is set.
    """
    inherited = Replicated.digest
    found = [vars(base)["digest"] for base in cls.__mro__ if "digest" in vars(base)]
    own = [value for value in found if value is not inherited and not isinstance(value, _Absent)]
    if own:
        if own[0] is not found[0]:
            setattr(cls, "digest", own[0])  # noqa: B010  (mypy rejects an assignment to a method)
        return
    members = [member for base in cls.__mro__ for member in vars(base).values()]
    if "digest" in assigned_attributes(members)[0] or any(
        "digest" in annotated_names(base) for base in cls.__mro__
    ):
        setattr(cls, "digest", _Absent())  # noqa: B010


def run_query(owner: Replicated | OnDiskFSM, data: bytes) -> bytes:
    """Run an encoded ``@query`` call on ``owner`` and return the encoded result. Thread-safe.

    Raises:
        ReadTimeoutError: The on-disk state of this server cannot be read, so the client should try another.
    """
    try:
        check_limits(data, "the query")
    except (ConfigError, CommandTooLargeError) as error:
        return pack_refusal(error)
    try:
        name, arguments = decode_call(data)
    except ConfigError:
        return pack_refusal(command_error("UnknownQuery"))
    spec = _find_method(owner, name, "query")
    if spec is None:
        return pack_refusal(command_error("UnknownQuery"))
    try:
        if isinstance(owner, OnDiskFSM):
            return pack_answer(spec.run(owner, arguments))
        with owner._replicated.lock:  # Encode under the lock: the result may refer to the state.
            return pack_answer(spec.run(owner, arguments))
    except UnknownCallError:
        return pack_refusal(command_error("UnknownQuery"))
    except Exception as error:
        if isinstance(owner, OnDiskFSM) and owner.is_fatal(error):
            raise ReadTimeoutError(f"this member failed to read its state: {error!r}") from error
        return pack_refusal(error)


def check_call(owner: Replicated, data: bytes) -> None:
    """Raise ConfigError unless ``data`` is a valid call of one of ``owner``'s commands."""
    check_limits(data)
    name, arguments = decode_call(data)
    if is_query(data):
        raise ConfigError(f"{name[:80]}: {command_error('IsQuery').text}")
    spec = _find_method(owner, name, "command")
    if spec is None or not spec.accepts(len(arguments)):
        raise ConfigError(
            f"{type(owner).__name__} has no command {name[:80]!r} that takes {len(arguments)} arguments. "
            "Upgrade the servers before their clients"
        )


def _find_method(owner: FSM, name: str, kind: str) -> MethodSpec | None:
    spec = getattr(getattr(type(owner), name, None), MARK, None)
    return spec if isinstance(spec, MethodSpec) and spec.kind == kind else None


def _copy_result(result: Any) -> Any:
    """Copy ``result`` as a remote client would receive it, so that later commands cannot change it."""
    if type(result) in _ATOMS:
        return result
    try:
        return unpack(pack(result))
    except ConfigError:
        raise command_error("ResultNotSendable", type(result).__name__[:200]) from None


def _read_all(source: BinaryIO) -> bytes:
    parts = []
    while part := source.read(1 << 20):
        parts.append(part)
    return b"".join(parts)
