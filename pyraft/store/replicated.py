"""A class of one's own as a state machine: its attributes are the state, its methods the commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import RLock
from typing import Any, BinaryIO, Self

from ..configuration import Configuration
from ..errors import CommandTooLargeError, ConfigError, CorruptStoreError
from ..fsm import FSM, ConfigurationStore
from ..log import Log
from .calls import MARK, Call, UnknownCall, decode_call, is_query
from .codec import (
    DIRECT_CALL,
    UNSUPPORTED_ASSIGNMENT,
    applying,
    pack,
    pack_answer,
    pack_refusal,
    refusal,
    unpack,
)
from .limits import check_limits
from .replicated_state import PLAIN, Attributes, is_method, unpack_state

_MAGIC = b"pyraft-replicated-1\n"
_ATOMS = (type(None), bool, int, float, str, bytes)


class UpdateNeededError(Exception):
    """The log has a command that this server's version of the class does not have."""


class _Inside:
    """What a ``Replicated`` has beside its state.

    Attributes:
        lock: held by whoever runs a method.
        state: None until a server uses the object.
    """

    def __init__(self) -> None:
        self.lock = RLock()
        self.state: Attributes | None = None
        self.is_applying = False

    @contextmanager
    def changing(self, name: str) -> Iterator[None]:
        """Around a command: of a cluster, or of an object that belongs to none, as in a test."""
        with self.lock:
            if self.state is not None and not self.is_applying:
                raise ConfigError(DIRECT_CALL.format(name, name))
            yield


class Replicated(FSM):
    """Subclass it, set attributes in ``__init__``, and mark methods with ``@command`` and ``@query``.

    Attributes hold None, bool, int, float, str, bytes, list, dict, tuple and set; other values are refused.
    Snapshots have all of them.  An attribute that a new version of the class adds has the value of its
    ``__init__`` where a snapshot is older.

    New commands need new servers first: one that does not know a command in the log stops and says so.
    """

    __slots__ = ("_replicated",)
    _replicated: _Inside

    def __new__(cls, *_: Any, **__: Any) -> Self:
        """An object whose ``__init__`` need not call this class's."""
        made = super().__new__(cls)
        object.__setattr__(made, "_replicated", _Inside())
        return made

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Refuse methods that would hide what a state machine needs, or lose their mark."""
        super().__init_subclass__(**kwargs)
        for name, value in vars(cls).items():
            is_marked = isinstance(getattr(value, MARK, None), Call)
            if is_marked and hasattr(Replicated, name):
                raise ConfigError(
                    f"{cls.__name__}.{name} has a name that state machines need: choose another one"
                )
            if callable(value) and not is_marked and hasattr(getattr(super(cls, cls), name, None), MARK):
                raise ConfigError(f"{cls.__name__}.{name} replaces a command or query: mark it as one, too")

    def __setattr__(self, name: str, value: Any) -> None:
        """Take plain values only: any other would be missing, or something else, after a restart."""
        if type(value) not in PLAIN and not is_method(self, name):
            raise ConfigError(
                UNSUPPORTED_ASSIGNMENT.format(f"{type(self).__name__}.{name}", type(value).__name__)
            )
        object.__setattr__(self, name, value)

    def apply(self, log: Log) -> Any:
        """Run the command that the entry names; what it raises is its answer."""
        try:
            name, arguments = decode_call(log.data)
        except ConfigError:
            raise refusal("BadCommand") from None
        if is_query(log.data):  # whatever it is here, so that all servers agree; and it must stop none
            raise refusal("IsQuery")
        inside = self._replicated
        with inside.lock, applying():
            self._take_part()
            call = _find(self, name, "command")
            inside.is_applying = True
            try:
                if call is None:
                    raise UnknownCall(name)
                result = call.run(self, arguments)
            except UnknownCall as unknown:
                raise UpdateNeededError(
                    f"{type(self).__name__} has no command {str(unknown)[:200]!r} here, and who sent it has: update "
                    f"this server's program; or give it the method back, if a newer one is without it"
                ) from None
            finally:
                inside.is_applying = False
            return _detached(result)

    def snapshot(self) -> bytes:
        """All attributes."""
        with self._replicated.lock:
            return _MAGIC + self._take_part().pack(self)

    def restore(self, source: BinaryIO) -> None:
        """Set all attributes as they were."""
        data = _read_all(source)
        if not data.startswith(_MAGIC):
            raise CorruptStoreError(f"the snapshot is of another state machine: it begins with {data[:40]!r}")
        try:
            state = unpack_state(data[len(_MAGIC) :])
        except (ValueError, TypeError) as error:
            raise CorruptStoreError(f"the snapshot is not whole: {error}") from error
        with self._replicated.lock:
            self._take_part().replace(self, state)

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        """A server has the object, though there may be no command yet."""
        with self._replicated.lock, suppress(ConfigError):  # apply() tells that to whoever sends a command
            self._take_part()

    def is_fatal(self, error: Exception) -> bool:
        """Whether this server alone cannot go on; a command that it does not know is such a reason."""
        return isinstance(error, UpdateNeededError) or super().is_fatal(error)

    def _take_part(self) -> Attributes:
        """From now on the state is the cluster's."""
        inside = self._replicated
        if inside.state is None:
            inside.state = Attributes(self)
        return inside.state


# No base class: programs have classes of both, in either order.
ConfigurationStore.register(Replicated)


def run_query(owner: Replicated, question: bytes) -> bytes:
    """The stored answer to a call of a ``@query``.  On any thread."""
    try:
        check_limits(question, "the query")
    except (ConfigError, CommandTooLargeError) as error:
        return pack_refusal(error)
    try:
        name, arguments = decode_call(question)
    except ConfigError:
        return pack_refusal(refusal("UnknownQuery"))
    call = _find(owner, name, "query")
    if call is None:
        return pack_refusal(refusal("UnknownQuery"))
    try:
        with owner._replicated.lock:  # the answer may be a part of the state
            return pack_answer(call.run(owner, arguments))
    except UnknownCall:
        return pack_refusal(refusal("UnknownQuery"))
    except Exception as error:
        return pack_refusal(error)


def check_call(owner: Replicated, data: bytes) -> None:
    """Raise ConfigError unless ``data`` calls a command that ``owner`` knows."""
    check_limits(data)
    name, arguments = decode_call(data)
    if is_query(data):
        raise ConfigError(f"{name[:80]}: {refusal('IsQuery').text}")
    call = _find(owner, name, "command")
    if call is None or not call.takes(len(arguments)):
        raise ConfigError(
            f"{type(owner).__name__} has no command {name[:80]!r} with {len(arguments)} arguments: update the servers "
            f"first, then what calls them"
        )


def _find(owner: Replicated, name: str, kind: str) -> Call | None:
    call = getattr(getattr(type(owner), name, None), MARK, None)
    return call if isinstance(call, Call) and call.kind == kind else None


def _detached(result: Any) -> Any:
    """As it arrives elsewhere: the caller looks at it while the state changes."""
    if type(result) in _ATOMS:
        return result
    try:
        return unpack(pack(result))
    except ConfigError:
        raise refusal("ResultNotSendable", type(result).__name__[:200]) from None


def _read_all(source: BinaryIO) -> bytes:
    parts = []
    while part := source.read(1 << 20):
        parts.append(part)
    return b"".join(parts)
