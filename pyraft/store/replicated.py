"""``Replicated``, a base class whose attributes are the replicated state and whose methods are the commands."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial, wraps
from itertools import count
from threading import RLock
from types import EllipsisType, FrameType, FunctionType
from typing import Any, BinaryIO, ClassVar, Self

from ..configuration import Configuration
from ..errors import (
    CommandFailedError,
    CommandTooLargeError,
    ConfigError,
    CorruptStoreError,
    ReadTimeoutError,
)
from ..fsm import FSM, Capabilities, ConfigurationStore, Digest, OnDiskFSM
from ..log import Log
from ..runtime.introspection import annotated_names, assigned_attributes
from . import extensions
from .calls import (
    MARK,
    MIGRATE,
    MIGRATION_PENDING,
    Call,
    MethodSpec,
    UnknownCallError,
    decode_call,
    is_query,
    pack_migration,
    pack_typed,
)
from .codec import (
    DIRECT_CALL,
    UNSUPPORTED_ASSIGNMENT,
    command_error,
    is_applying,
    pack,
    pack_answer,
    pack_refusal,
    unpack,
)
from .domain.context import CommandContext, current_context
from .domain.exceptions import for_local_caller
from .domain.schema import Schema, Types
from .domain.snapshot import add_header, split_header
from .domain.values import TypeTable, UnknownTypeError, is_model_type
from .formats.digests import replicated_digest
from .formats.outcomes import comparable_call
from .limits import check_limits
from .replicated_state import (
    SUPPORTED_TYPES,
    Attributes,
    describe_drift,
    has_domain_values,
    is_method,
    unpack_state,
)

_log = logging.getLogger(__name__)

_ATOMS = (type(None), bool, int, float, str, bytes)
_direct_calls = count(1)
_in_override: ContextVar[bool] = ContextVar("pyraft_in_override", default=False)


class UpdateNeededError(Exception):
    """The log or a snapshot contains something that this server's version of the class cannot apply."""


class _Bookkeeping:
    """The bookkeeping of a ``Replicated`` object, kept apart from its replicated state.

    Attributes:
        lock: Held while a command or query runs.
        state: The tracker of the object's attributes, or None until a server uses the object.
        previous: The object of the preceding class version, once a server uses this one.
        older: The object of an older class version that holds the state until it is migrated, or None.
        clock: The latest time that a command has seen, in nanoseconds, or 0.
        is_plain_call: Whether the running command has the plain encoding.
        has_history: Whether the object has applied a command or restored a snapshot.
        has_domain_attribute: Whether ``__init__`` has assigned a domain value.
    """

    def __init__(self) -> None:
        self.lock = RLock()
        self.state: Attributes | None = None
        self.is_applying = False
        self.previous: Replicated | None = None
        self.older: Replicated | None = None
        self.clock = 0
        self.is_plain_call = False
        self.has_history = False
        self.has_domain_attribute = False

    def older_query(self, name: str) -> Any:
        """Return the query ``name`` of the object that holds the state until it is migrated."""
        if self.older is None or _find_method(self.older, name, "query") is None:
            raise CommandFailedError(MIGRATION_PENDING, f"{name} needs a state that is not migrated yet")
        return getattr(self.older, name)

    def run_command(self, name: str, call: Callable[[], Any]) -> Any:
        """Run a command under the lock, and reject a direct call once a server uses the object.

        Direct calls are allowed on an object that belongs to no server, as in a unit test. This avoids
        ``contextmanager``, which assigns to the traceback of an exception and fails if that is a frozen dataclass.
        """
        with self.lock:
            if self.state is not None and not self.is_applying:
                raise ConfigError(DIRECT_CALL.format(name, name))
            if self.is_applying or current_context.get() is not None:
                return call()
            context = CommandContext(Log(next(_direct_calls), appended_at=time.time_ns()), self.clock)
            token = current_context.set(context)
            try:
                return call()
            finally:
                current_context.reset(token)
                self.clock = context._clock


class Replicated(FSM):
    """A base class for state machines written as ordinary Python classes.

    Set the initial state as attributes in ``__init__``, and mark methods with ``@command`` and ``@query``.

    Arguments, results and attributes may be None, bool, int, float, str, bytes, list, dict, tuple, set,
    ``datetime``, ``date``, ``time``, ``timedelta``, ``Decimal`` and ``UUID``. They may also be the dataclasses,
    enums, named tuples and pydantic models that the class declares in ``types``, in the signature of a command or
    query, or in an annotation in its body. A type or exception that only the code of a method names may be found
    too, but the server then logs a warning with the declaration to add. Other values raise ConfigError.

    The class statement accepts these keyword arguments:

    - ``types``: Further types and exceptions, as a list, or as a dict by the names under which to store them.
    - ``version``: The class version, which is 1 by default. The first call of a higher version migrates the
      state, at the same log index on every server.
    - ``previous``: The class of the preceding version, or a function that creates an instance of it. It applies
      the log up to the migration, and is then passed to the method ``migrate(self, old)``. By then, ``self`` has
      the attributes that both versions define. It may be None once no log, snapshot or backup is that old.
    - ``compatible_with``: The lowest version whose calls mean the same as those of this version. Callers of
      these versions keep working throughout an upgrade. The default is ``version``.

    Snapshots include every attribute. If the class gains an attribute without a new version, restoring an older
    snapshot gives it the value set by ``__init__``. If an attribute is renamed or removed or changes its type,
    the stored value is restored unchanged, and a warning is logged.

    Upgrade all servers before using a new command or type. A server that finds an unknown one in the log stops
    with an error.
    """

    __slots__ = ("_replicated",)
    _replicated: _Bookkeeping
    __pyraft_schema__: ClassVar[Schema]

    def __new__(cls, *_: Any, **__: Any) -> Self:
        """Set up the bookkeeping here, so that subclasses need not call ``super().__init__()``."""
        instance = super().__new__(cls)
        object.__setattr__(instance, "_replicated", _Bookkeeping())
        return instance

    def __init_subclass__(
        cls,
        *,
        types: Types | None = None,
        version: int | None = None,
        previous: Callable[[], Replicated] | EllipsisType | None = ...,
        compatible_with: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Record the class arguments, and reject commands and queries that are declared incorrectly."""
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
        if "__pyraft_schema__" in vars(cls):  # @dataclass(slots=True) has created the class again.
            return
        schemas = [base.__pyraft_schema__ for base in cls.__bases__ if issubclass(base, Replicated)]
        base = max(schemas, key=lambda schema: (schema.version, schema.is_declared))
        cls.__pyraft_schema__ = schema = Schema(cls, base, _local_classes(sys._getframe(1)))
        if types is not None:
            schema.register(types)
        if version is not None or previous is not ... or compatible_with is not None:
            schema.declare_version(version, previous, compatible_with)
        _adopt_methods(cls, schema)
        if schema.previous is not None and base.previous is None:
            _forward_reads(cls)

    def __setattr__(self, name: str, value: Any) -> None:
        """Reject values that a snapshot cannot store, because they would be lost or altered by a restart."""
        if type(value) not in SUPPORTED_TYPES and not is_method(self, name):
            _check_assignment(self, name, type(value))
        object.__setattr__(self, name, value)

    def apply(self, log: Log) -> Any:
        """Run the command in ``log`` and return its result.

        An exception that the command raises is reported to the client that sent it.
        """
        try:
            call = decode_call(log.data)
        except ConfigError:
            raise command_error("BadCommand") from None
        # Trust the sender's marker rather than the local class. Otherwise servers with different versions of
        # the class could disagree, and a server without such a command would stop.
        if is_query(log.data):
            raise command_error("IsQuery")
        bookkeeping = self._replicated
        with bookkeeping.lock:
            context = CommandContext(log, bookkeeping.clock)
            applying = is_applying.set(True)
            try:
                if bookkeeping.state is None:
                    self._attach()
                running = current_context.set(context)
                try:
                    return _apply_call(self, call, log)
                finally:
                    current_context.reset(running)
                    bookkeeping.clock = context._clock
            finally:
                is_applying.reset(applying)

    def snapshot(self) -> bytes:
        """Return all attributes, serialized."""
        with self._replicated.lock:
            self._attach()
            holder = _holder(self)
            packed = holder._attach().pack(holder)
            return add_header(packed, class_version(self), self._replicated.clock, has_domain_values(packed))

    def restore(self, source: BinaryIO) -> None:
        """Replace all attributes with those in the snapshot."""
        version, clock, data = split_header(_read_all(source))
        bookkeeping = self._replicated
        with bookkeeping.lock:
            self._attach()
            holder = _object_for(self, version, "the snapshot")
            try:
                state = unpack_state(data, holder.__pyraft_schema__.types)
            except UnknownTypeError as error:
                raise UpdateNeededError(f"cannot restore the snapshot: {error}. {_TYPE_ADVICE}") from None
            except (ValueError, TypeError) as error:
                raise CorruptStoreError(f"the snapshot is truncated or corrupt: {error}") from error
            attributes = holder._attach()
            if holder is not self and bookkeeping.older is None:
                self._attach().replace(self, {})  # Reads must not find the state that this one replaces.
            _set_holder(self, holder)
            attributes.replace(holder, state)
            bookkeeping.clock, bookkeeping.has_history = clock, True
            drift = describe_drift(type(holder), attributes.initial_types, state)
        if drift:
            _log.warning(
                "the snapshot does not match this version of %s: %s. The stored values were restored unchanged. "
                "If this server runs an older version, upgrade it. Otherwise keep the old attributes, or add a "
                "@command that converts or deletes them and call it once all servers are upgraded",
                type(holder).__name__,
                "; ".join(drift),
            )

    def digest(self) -> Digest:
        """Serialize all attributes, and return a function that hashes them.

        A subclass may use the name ``digest`` for an attribute or method of its own. State verification always
        uses this implementation, because it covers the entire state.
        """
        with self._replicated.lock:
            # Do not attach: an object that belongs to no server must still accept direct calls afterwards.
            if self.__pyraft_schema__.previous is not None:
                self._attach()  # The state starts in the oldest version.
            holder = _holder(self)
            attributes = holder._replicated.state or Attributes(holder, holder.__pyraft_schema__)
            packed, version = attributes.pack_for_digest(holder), holder.__pyraft_schema__.version
            if version > 1 or self._replicated.clock:
                packed = add_header(packed, version, self._replicated.clock, True)
            return partial(replicated_digest, packed)

    def _pyraft_capabilities(self, declared: Capabilities) -> Capabilities:
        def schema() -> Schema:
            return _holder(self).__pyraft_schema__

        return replace(
            declared,
            find_digest=lambda: partial(Replicated.digest, self),
            digest_schema=self._digest_schema,
            encode_result=partial(comparable_call, schema),
            schema=schema,
        )

    def _digest_schema(self) -> str:
        # A new version of the class may add an attribute, which the members that run the old one lack.
        with self._replicated.lock:
            self._attach()
            holder = _holder(self)
            return " ".join([*sorted(holder._attach().initial_types), *holder.__pyraft_schema__.layout()])

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        """Mark the object as used by a server, which rejects direct calls even before the first command."""
        # If the state cannot be serialized, apply() reports that to the sender of each command.
        with self._replicated.lock, suppress(ConfigError):
            self._attach()

    def is_fatal(self, error: Exception) -> bool:
        """Return whether ``error`` must stop this server, as an unknown command does."""
        return isinstance(error, UpdateNeededError) or super().is_fatal(error)

    def _attach(self) -> Attributes:
        """Mark the object as used by a server, and return the tracker of its attributes."""
        bookkeeping = self._replicated
        if bookkeeping.state is None:
            schema = self.__pyraft_schema__
            if schema.previous is not None:
                bookkeeping.previous = _create_previous(schema, schema.previous)
            attributes = Attributes(self, schema)  # Before reads are forwarded to the older object.
            if bookkeeping.previous is not None:
                bookkeeping.older = _holder(bookkeeping.previous)
            bookkeeping.state = attributes
            schema.warn_of_undeclared_types()
        return bookkeeping.state


Replicated.__pyraft_schema__ = Schema(Replicated)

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


def _local_classes(frame: FrameType | None) -> dict[str, type]:
    """Return the classes that are local to the function in which a class statement runs."""
    while frame is not None and frame.f_code.co_name in ("__new__", "__init_subclass__"):
        frame = frame.f_back
    if frame is None or frame.f_locals is frame.f_globals:
        return {}
    return {name: value for name, value in frame.f_locals.items() if isinstance(value, type)}


def _adopt_methods(cls: type[Replicated], schema: Schema) -> None:
    """Tie the commands and queries to ``schema``, because ``encode_call`` is given only the method."""
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    for name, member in members.items():
        spec = getattr(member, MARK, None)
        if not isinstance(spec, MethodSpec):
            continue
        schema.methods.append(spec.method)
        if spec.kind == "command":
            schema.commands.append(spec.method)
        if name in vars(cls) and not spec.is_adopted:
            spec.schema, spec.is_adopted = schema, True
        elif schema.is_declared and name not in vars(cls):
            # An inherited method gets a copy, which is called with this class's version and types.
            copy = _redeclare(member, spec)
            getattr(copy, MARK).schema, getattr(copy, MARK).is_adopted = schema, True
            setattr(cls, name, copy)


def _redeclare(member: Callable[..., Any], spec: MethodSpec) -> Callable[..., Any]:
    @wraps(member)
    def inherited(*args: Any, **kwargs: Any) -> Any:
        return member(*args, **kwargs)

    setattr(inherited, MARK, MethodSpec(spec.kind, spec.method))
    return inherited


def _check_assignment(owner: Replicated, name: str, kind: type) -> None:
    """Raise ConfigError unless the attribute ``name`` may get a value of ``kind``, which is not a plain type."""
    bookkeeping, schema, context = owner._replicated, owner.__pyraft_schema__, current_context.get()
    # A plain call must fail as it does on older releases, unless those cannot run this class at all.
    may_be_typed = (
        not bookkeeping.is_plain_call
        or schema.is_declared
        or bookkeeping.has_domain_attribute
        or (context is not None and context._is_used)
    )
    attribute = f"{type(owner).__name__}.{name}"
    if may_be_typed and schema.types.supports(kind):
        bookkeeping.has_domain_attribute |= bookkeeping.state is None and context is None
    elif may_be_typed and is_model_type(kind):
        raise ConfigError(f"cannot set {attribute}: add {kind.__name__} to the types argument of the class")
    else:
        raise ConfigError(UNSUPPORTED_ASSIGNMENT.format(attribute, kind.__name__))


# Class versions


def class_version(owner: Replicated) -> int:
    """Return the class version of the state, which is lower than that of the class until it is migrated."""
    if owner._replicated.state is None and owner.__pyraft_schema__.previous is not None:
        with owner._replicated.lock:
            owner._attach()
    return _holder(owner).__pyraft_schema__.version


def encode_migration(cls: type[Replicated]) -> bytes:
    """Encode a command that only migrates the state to the version of ``cls``, and returns the state's version.

    Any other command of that version also migrates the state before it runs.
    """
    if Replicated not in getattr(cls, "__mro__", ()):
        raise ConfigError(f"expected a subclass of Replicated, got {cls!r:.200}")
    return pack_migration(cls.__pyraft_schema__.version)


def without_migration(owner: Replicated, data: bytes) -> bytes | None:
    """Return the command ``data`` as a call of the state's class version, or None if it needs the newer one."""
    try:
        call, current = decode_call(data), class_version(owner)
        if call.compatible_with > current:
            return None
        older = pack_typed(call._replace(version=current))
        check_call(owner, older)
    except ConfigError:
        return None
    return older


def _holder(owner: Replicated) -> Replicated:
    """Return the object that holds the state."""
    older = owner._replicated.older
    return owner if older is None else older


def _set_holder(owner: Replicated, holder: Replicated) -> None:
    owner._replicated.older = None if holder is owner else holder
    holder._replicated.older = None


def _create_previous(schema: Schema, factory: Callable[[], Any]) -> Replicated:
    try:
        previous = factory()
        if not isinstance(previous, Replicated) or previous.__pyraft_schema__.version != schema.version - 1:
            raise TypeError(f"{type(previous).__name__} is not a Replicated class of that version")
        previous._attach()
    except Exception as error:
        raise UpdateNeededError(
            f"cannot create version {schema.version - 1} of {schema.cls.__name__} from its previous argument: "
            f"{error}"
        ) from error
    return previous


def _object_for(owner: Replicated, version: int, source: str) -> Replicated:
    """Return the object of a class version, or raise UpdateNeededError. ``source`` is for the message."""
    found: Replicated | None = owner
    while found is not None and found.__pyraft_schema__.version != version:
        found = found._replicated.previous
    if found is not None:
        return found
    own = owner.__pyraft_schema__.version
    advice = "Upgrade the application on this server" if version > own else "Pass that class as previous="
    raise UpdateNeededError(
        f"{source} has class version {version}, but this server runs version {own} of {type(owner).__name__}. "
        f"{advice}"
    )


def _reach_version(owner: Replicated, version: int) -> None:
    """Migrate the state for a command of class version ``version``, or reject a command that is too old."""
    bookkeeping, current = owner._replicated, class_version(owner)
    if version > current or not bookkeeping.has_history:
        # Without history, an older command is not a late one: this server lacks the class that applied it.
        _object_for(owner, version, "the log")
    bookkeeping.has_history = True
    for step in range(current + 1, version + 1):
        new = _object_for(owner, step, "the log")
        _migrate(_holder(owner), new)
        _set_holder(owner, new)
    if version < current:
        _check_caller(_holder(owner), version)


def _migrate(old: Replicated, new: Replicated) -> None:
    """Move the state from ``old`` to ``new``.

    A failure is fatal. If it only failed the command, a server that replays the log with a corrected
    ``migrate`` would migrate at an earlier index than the others.
    """
    attributes, version = new._attach(), new.__pyraft_schema__.version
    new._replicated.older, new._replicated.is_applying = None, True
    try:
        attributes.replace(new, old._attach().shared_with(old, attributes))
        getattr(new, "migrate")(old)  # noqa: B009  (only a subclass defines it)
        attributes.pack(new)  # Fail now if no snapshot could be taken.
    except Exception as error:
        new._replicated.older = old
        raise UpdateNeededError(
            f"{type(new).__name__}.migrate failed to migrate the state to version {version}: {error!r}. Correct "
            "it and restart the server, whose log and snapshots are intact"
        ) from error
    finally:
        new._replicated.is_applying = False
    old._attach().replace(old, {})


def _check_caller(holder: Replicated, version: int) -> None:
    schema = holder.__pyraft_schema__
    if version < schema.compatible_with:
        # Never change this text, because sessions store it.
        raise CommandFailedError(
            "ClassVersionTooOld",
            f"the caller uses class version {version}, but the state has version {schema.version}. Nothing was "
            "changed. Upgrade the caller",
        )


# Reads and hooks before the migration

_OWN_NAMES = frozenset(dir(Replicated)) - {"digest", "__dict__"}
_OVERRIDABLE = frozenset({"apply", "snapshot", "restore", "is_fatal"})
_OPTIONAL_HOOKS = frozenset({"session_ended", "set_limit"})


def find_hook(fsm: FSM, name: str) -> Any:
    """Return the optional method ``name`` of the object that holds the state of ``fsm``, or None."""
    if isinstance(fsm, Replicated) and class_version(fsm) < fsm.__pyraft_schema__.version:
        fsm = _holder(fsm)
    return getattr(fsm, name, None)


def _forward_reads(cls: type[Replicated]) -> None:
    """Make the instances of ``cls`` show the state while an older object holds it.

    This slows down every attribute access, so only classes with a previous version get it. ``__getattr__``
    would miss the attributes that have a default in the class body.
    """
    lookup: Callable[[Any, str], Any] = cls.__getattribute__

    def forward(self: Replicated, name: str) -> Any:
        if name not in _OWN_NAMES:
            bookkeeping = lookup(self, "_replicated")
            if bookkeeping.older is not None and not _in_override.get():
                with bookkeeping.lock:
                    holder = _holder(self)
                    if holder is not self and _is_forwarded(self, holder, name):
                        # A copy, because cached_property writes to it.
                        return dict(vars(holder)) if name == "__dict__" else getattr(holder, name)
                    return lookup(self, name)
        elif name == "store_configuration":
            return partial(_store_configuration, self, lookup(self, name))
        elif name in _OVERRIDABLE and getattr(type(self), name) is not getattr(Replicated, name):
            return partial(_run_override, lookup(self, name))
        return lookup(self, name)

    setattr(cls, "__getattribute__", forward)  # noqa: B010


def _run_override(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run ``method`` on its own object, because new code must not change the state before the migration."""
    token = _in_override.set(True)
    try:
        return method(*args, **kwargs)
    finally:
        _in_override.reset(token)


def _store_configuration(
    owner: Replicated, own: Callable[..., Any], index: int, configuration: Configuration
) -> None:
    Replicated.store_configuration(owner, index, configuration)
    older = owner._replicated.older
    if older is None or type(older).store_configuration is Replicated.store_configuration:
        _run_override(own, index, configuration)
    else:
        older.store_configuration(index, configuration)


def _is_forwarded(owner: Replicated, holder: Replicated, name: str) -> bool:
    """Return whether the older ``holder`` answers a read of ``name``, or raise an error if neither object can."""
    if name == "__dict__" or name in _OPTIONAL_HOOKS:  # An application's wrapper may call the hooks.
        return hasattr(holder, name)
    kind, version = type(owner), holder.__pyraft_schema__.version
    is_compatible = owner.__pyraft_schema__.compatible_with <= version
    member = getattr(kind, name, None)
    if isinstance(member, FunctionType | property):
        # As with queries, the older code is the one that understands the older state.
        is_shared = type(getattr(type(holder), name, None)) is type(member)
        return is_compatible and is_shared and not hasattr(member, MARK) and member is not Replicated.digest
    is_old_state = holder._attach().is_state(holder, name)
    if is_old_state and is_compatible:
        return True
    if owner._replicated.has_history and (is_old_state or name in owner._attach().initial_types):
        raise CommandFailedError(
            MIGRATION_PENDING,
            f"cannot read {kind.__name__}.{name}: the state still has class version {version}. Upgrade all "
            f"members, and then submit encode_migration({kind.__name__}) or any command of that class",
        )
    return False


# Running calls

_TYPE_ADVICE = (
    "Upgrade the application on this server. If this is the newer code, keep the old types in the previous "
    "class version"
)


def _apply_call(owner: Replicated, call: Call, log: Log) -> Any:
    bookkeeping = owner._replicated
    is_current = bookkeeping.older is None and call.version == owner.__pyraft_schema__.version
    if is_current and bookkeeping.has_history:
        holder = owner
    else:
        _reach_version(owner, call.version)
        holder = _holder(owner)
    if not call.is_typed:
        return _copy_result(_run_command(owner, holder, call, log))
    if call.name == MIGRATE:
        return class_version(owner)
    result = _run_command(owner, holder, call, log)
    return _copy_typed_result(result, holder.__pyraft_schema__.types, keep_plain=_is_remote(log))


def _is_remote(log: Log) -> bool:
    """Return whether ``Sessions`` encodes the outcome of the entry for a remote caller."""
    return log.extensions.startswith(extensions.MARK)


def _run_command(owner: Replicated, holder: Replicated, call: Call, log: Log) -> Any:
    bookkeeping = holder._replicated
    try:
        arguments = _arguments(holder, call)
    except UnknownTypeError as error:
        raise UpdateNeededError(f"cannot apply {call.name[:200]!r}: {error}. {_TYPE_ADVICE}") from None
    except ValueError:
        raise command_error("BadCommand") from None
    spec = _find_method(holder, call.name, "command")
    bookkeeping.is_applying, bookkeeping.is_plain_call = True, not call.is_typed
    try:
        if spec is None:
            raise UnknownCallError(call.name)
        return spec.run(holder, arguments)
    except UnknownCallError as unknown:
        raise UpdateNeededError(
            f"{type(holder).__name__} has no command {str(unknown)[:200]!r} on this server, but the "
            "log contains it. Upgrade the application on this server, or restore the method if a "
            "newer version removed it"
        ) from None
    except Exception as error:
        # The stored result of a plain call is the same for the original exception, which is much cheaper.
        if owner.is_fatal(error) or (not call.is_typed and _is_remote(log)):
            raise
        failure = for_local_caller(error, holder.__pyraft_schema__.types if call.is_typed else None)
    finally:
        bookkeeping.is_applying = bookkeeping.is_plain_call = False
    try:
        raise failure  # Outside the handler, so that the original does not become its context.
    finally:
        del failure  # The traceback refers to this frame.


def _arguments(holder: Replicated, call: Call) -> list[Any]:
    arguments: list[Any] = (
        holder.__pyraft_schema__.types.decode(call.arguments) if call.is_typed else call.arguments
    )
    return arguments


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
        call = decode_call(data)
    except ConfigError:
        return pack_refusal(command_error("UnknownQuery"))
    if isinstance(owner, OnDiskFSM):
        return _answer_query(owner, call)
    with owner._replicated.lock:  # Encode under the lock: the result may refer to the state.
        try:
            holder = _holder_for_query(owner, call)
        except (CommandFailedError, ConfigError) as error:
            return pack_refusal(error)
        return _answer_query(holder, call)


def _holder_for_query(owner: Replicated, call: Call) -> Replicated:
    current, holder = class_version(owner), _holder(owner)
    _check_caller(holder, call.version)
    if call.version > current:
        spec = _find_method(holder, call.name, "query")
        if call.compatible_with > current or spec is None or not spec.accepts(len(call.arguments)):
            text = f"the caller uses class version {call.version}, but the state still has version {current}"
            raise CommandFailedError(MIGRATION_PENDING, text)
    return holder


def _answer_query(owner: Replicated | OnDiskFSM, call: Call) -> bytes:
    spec = _find_method(owner, call.name, "query")
    if spec is None:
        return pack_refusal(command_error("UnknownQuery"))
    types = (owner.__pyraft_schema__ if isinstance(owner, Replicated) else spec.schema).types
    try:
        arguments = types.decode(call.arguments) if call.is_typed else call.arguments
    except (UnknownTypeError, ValueError) as error:
        return pack_refusal(_undecodable(call, error))
    try:
        result = spec.run(owner, arguments)
        return pack_answer(_copy_typed_result(result, types, keep_plain=True) if call.is_typed else result)
    except UnknownCallError:
        return pack_refusal(command_error("UnknownQuery"))
    except Exception as error:
        if isinstance(owner, OnDiskFSM) and owner.is_fatal(error):
            raise ReadTimeoutError(f"this member failed to read its state: {error!r}") from error
        return pack_refusal(for_local_caller(error, types) if call.is_typed else error)


def _undecodable(call: Call, error: Exception) -> ConfigError:
    return ConfigError(
        f"cannot decode the arguments of {call.name[:80]}: {error}. Upgrade the servers before their clients"
    )


def check_call(owner: Replicated, data: bytes) -> None:
    """Raise ConfigError unless ``data`` is a valid call of one of ``owner``'s commands."""
    check_limits(data)
    call = decode_call(data)
    name, given = call.name[:80], len(call.arguments)
    if is_query(data):
        raise ConfigError(f"{name}: {command_error('IsQuery').text}")
    current = class_version(owner)
    if call.version > owner.__pyraft_schema__.version and without_migration(owner, data) is not None:
        return
    try:
        if not owner._replicated.has_history:
            _object_for(owner, call.version, "the call")
        holder = _object_for(owner, max(call.version, current), "the call")
    except UpdateNeededError as error:
        raise ConfigError(str(error)) from None
    # Every member rejects an outdated call when it applies it, with an error that the caller can recognize.
    if (call.name == MIGRATE and call.is_typed) or call.version < holder.__pyraft_schema__.compatible_with:
        return
    spec = _find_method(holder, call.name, "command")
    if spec is None or not spec.accepts(given):
        raise ConfigError(
            f"{type(holder).__name__} has no command {name!r} that takes {given} arguments. "
            "Upgrade the servers before their clients"
        )
    try:
        _arguments(holder, call)
    except (UnknownTypeError, ValueError) as error:
        raise _undecodable(call, error) from error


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


def _copy_typed_result(result: Any, types: TypeTable, keep_plain: bool) -> Any:
    """Copy the result of a typed call, either in its plain form or with its types."""
    try:
        plain = unpack(pack(types.encode(result)))
        return plain if keep_plain else types.decode(plain)
    except (UnknownTypeError, ValueError, ConfigError) as error:
        name = error.type_name if isinstance(error, UnknownTypeError) else ""
        raise command_error("ResultNotSendable", (name or type(result).__name__)[:200]) from None


def _read_all(source: BinaryIO) -> bytes:
    parts = []
    while part := source.read(1 << 20):
        parts.append(part)
    return b"".join(parts)
