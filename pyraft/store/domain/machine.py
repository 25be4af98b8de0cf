"""Commands, queries and class versions, which ``Replicated`` and ``SqliteFSM`` share.

An *owner* is the object that a server was given. It has an object for each earlier class version, and the one of
the state's version is the *holder*, whose methods run. A ``Bookkeeping`` subclass supplies whatever depends on
where the state is kept.
"""

from __future__ import annotations

import decimal
import logging
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from functools import partial, wraps
from itertools import count
from threading import RLock
from types import FrameType
from typing import Any, ClassVar, Protocol

from ...errors import CommandFailedError, CommandTooLargeError, ConfigError, ReadTimeoutError
from ...fsm import OnDiskFSM
from ...fsm import UpdateNeededError as UpdateNeededError
from ...log import Log
from .. import extensions
from ..calls import (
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
from ..codec import TOO_EARLY, TOO_LATE, command_error, is_applying, pack, pack_answer, pack_refusal, unpack
from ..limits import check_limits
from ..versions import DECIMAL_CONTEXTS, MAX_VERSION
from .context import CommandContext, current_context
from .exceptions import for_local_caller
from .fit import (
    Difference,
    Severity,
    class_facts,
    class_terms,
    find_method,
    lacking_terms,
    manifest_differences,
    unversioned_migration,
)
from .manifest import Manifest, Term, is_default, missing_terms, unpack_manifests
from .schema import Schema, Types
from .validated_defaults import decode_at
from .values import TypeTable, UnknownTypeError

_log = logging.getLogger(__name__)

_ATOMS = (type(None), bool, int, float, str, bytes)
_direct_calls = count(1)
_MAX_CHECKED_CALLS, _MAX_CHECKED_BYTES = 1024, 16 * 1024  # At most 16 MiB in all.


class Machine(Protocol):
    """A ``Replicated`` or a ``SqliteFSM``."""

    __pyraft_schema__: ClassVar[Schema]

    @property
    def _replicated(self) -> Bookkeeping: ...

    def is_fatal(self, error: Exception) -> bool: ...


class Bookkeeping(ABC):
    """The bookkeeping of one object, kept apart from its replicated state.

    Attributes:
        lock: Held while a command, or a query of a state in memory, runs.
        previous: The object of the preceding class version, once a server uses this one.
        older: The object of an older class version that holds the state until it is migrated, or None.
        clock: The latest time that a command has seen, in nanoseconds, or 0.
        is_plain_call: Whether the running command has the plain encoding.
        has_history: Whether the state results from a command or a snapshot.
        cluster_version: The version that ``Sessions`` has applied. Without that, there is no cluster version.
        has_executed: Whether ``execute`` of a version above 1 has applied an entry, which names no version.
        manifests: The manifests that ``Sessions`` has applied, by class version.
        usable: The active terms that this code has, for the class version of the state if that has a manifest.
        checked: Encoded calls that are on their way to the log, each with a set that has all of its terms.
        differences: How this code does not fit the state.
    """

    def __init__(self) -> None:
        self.lock = RLock()
        self.is_applying = False
        self.previous: Any = None
        self.older: Any = None
        self.clock = 0
        self.is_plain_call = False
        self.has_history = False
        self.cluster_version = MAX_VERSION
        self.has_executed = False
        self.manifests: dict[int, Manifest] = {}
        self.usable: dict[int, frozenset[Term]] = {}
        self.checked: dict[bytes, frozenset[Term]] = {}
        self.differences: list[Difference] = []

    @abstractmethod
    def stored_differences(self, holder: Any, manifest: Manifest | None) -> Iterable[Difference]:
        """Return how the stored attributes or tables differ from those of the class."""

    def attribute_names(self, owner: Any) -> list[str]:
        """Return the sorted attributes of the initial state, if the state consists of attributes."""
        return []

    def initial_values(self) -> dict[str, bytes]:
        """Return what the manifest records about the values of those attributes."""
        return {}

    def review(self, owner: Machine) -> None:
        """Compare the code with the state, and log what is new. Call this on the FSM thread when either changes."""
        schema = holder_of(owner).__pyraft_schema__
        manifest, usable = self.manifests.get(schema.version), {}
        found = [*self.stored_differences(holder_of(owner), manifest)]
        for each in all_versions(owner):
            own = each.__pyraft_schema__
            _ = own.sources, own.uses
            found += unversioned_migration(own, manifest if own is schema else None)
        if manifest is not None:
            found += manifest_differences(schema, manifest)
            lacking = lacking_terms(schema, manifest.active)
            # ``checked`` saves a walk only if this is the manifest's own set.
            usable[schema.version] = manifest.active.difference(lacking) if lacking else manifest.active
        for difference in found:
            if difference.text not in (known.text for known in self.differences):
                _log.warning("%s", difference.text)
        self.differences, self.usable = found, usable
        self.checked.clear()

    def problems(self) -> list[str]:
        """Return the differences that the status reports. Thread-safe."""
        return [difference.text for difference in self.differences if difference.is_problem]

    @abstractmethod
    def attach(self, owner: Any) -> None:
        """Create the objects of the earlier class versions, unless that has been done."""

    @abstractmethod
    def run_command(self, owner: Any, name: str, call: Callable[[], Any]) -> Any:
        """Run the body of a command, and reject a direct call once a server uses the object.

        Direct calls are allowed on an object that belongs to no server, as in a unit test.
        """

    @abstractmethod
    def read(self, owner: Any, function: Callable[[Any], Any]) -> Any:
        """Call ``function`` with the holder of a state that does not change during the call. Thread-safe."""

    @abstractmethod
    def migrate(self, owner: Any, steps: list[Any], is_trial: bool) -> list[Difference]:
        """Run the migration of each object in ``steps``, and return what it discards without saying so.

        The last object becomes the holder, except in a trial.
        """

    def atomically(self, command: Callable[[], Any]) -> Any:
        """Run a command from the log. If it raises, undo its changes where the storage can."""
        return command()

    def set_clock(self, owner: Any, clock: int) -> None:
        """Change ``clock`` outside a command."""
        self.clock = clock

    def in_context(self, log: Log, call: Callable[[], Any]) -> Any:
        """Call ``call`` with the ``command_context`` of ``log``.

        This avoids ``contextmanager``, which assigns to the traceback of an exception and fails if that is a
        frozen dataclass.
        """
        context = CommandContext(log, self.clock)
        token = current_context.set(context)
        try:
            if self.cluster_version < DECIMAL_CONTEXTS:
                return call()
            # The thread's own decimal context would carry changes from command to command until a restart.
            with decimal.localcontext(decimal.DefaultContext):
                return call()
        finally:
            current_context.reset(token)
            self.clock = context._clock


def is_machine(fsm: object) -> bool:
    """Return whether ``fsm`` itself is a ``Replicated`` or a ``SqliteFSM``, rather than a wrapper around one."""
    return hasattr(type(fsm), "__pyraft_schema__")


def replace_clock(fsm: Any, old: int, new: int) -> bool:
    """Set the time of commands to ``new`` if it is still ``old``, and return whether it was."""
    if is_current := is_machine(fsm) and fsm._replicated.clock == old:
        fsm._replicated.set_clock(fsm, new)
    return is_current


def local_entry() -> Log:
    """Return a stand-in for the entry of a call that is not in the log."""
    return Log(next(_direct_calls), appended_at=time.time_ns())


# The class statement


def declare(
    cls: Any, root: type, types: Types | None, version: int | None, previous: Any, compatible_with: int | None
) -> Schema:
    """Check the methods of a new subclass of ``root``, give it a schema, and return the schema that it extends."""
    for name, value in vars(cls).items():
        is_marked = isinstance(getattr(value, MARK, None), MethodSpec)
        if is_marked and (name != "digest" or issubclass(root, OnDiskFSM)) and hasattr(root, name):
            raise ConfigError(
                f"{cls.__name__}.{name} shadows a method that the state machine needs. Rename it"
            )
        if callable(value) and not is_marked and hasattr(getattr(super(cls, cls), name, None), MARK):
            raise ConfigError(
                f"{cls.__name__}.{name} overrides a command or query, so it also needs @command or @query"
            )
    schemas: list[Schema] = [
        vars(base)["__pyraft_schema__"] for base in cls.__bases__ if issubclass(base, root)
    ]
    base = max(schemas, key=lambda schema: (schema.version, schema.is_declared))
    cls.__pyraft_schema__ = schema = Schema(cls, base, _local_classes(sys._getframe(1)))
    if types is not None:
        schema.register(types)
    if version is not None or previous is not ... or compatible_with is not None:
        schema.declare_version(version, previous, compatible_with)
    _adopt_methods(cls, schema)
    return base


def _local_classes(frame: FrameType | None) -> dict[str, type]:
    """Return the classes that are local to the function in which a class statement runs."""
    while frame is not None and frame.f_code.co_name in ("__new__", "__init_subclass__"):
        frame = frame.f_back
    if frame is None or frame.f_locals is frame.f_globals:
        return {}
    return {name: value for name, value in frame.f_locals.items() if isinstance(value, type)}


def _adopt_methods(cls: type, schema: Schema) -> None:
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


# Class versions


def class_version(owner: Machine) -> int:
    """Return the class version of the state, which is lower than that of the class until it is migrated."""
    if owner.__pyraft_schema__.previous is not None:
        owner._replicated.attach(owner)
    return int(holder_of(owner).__pyraft_schema__.version)


def encode_migration(cls: type[Machine]) -> bytes:
    """Encode a command that only migrates the state to the version of ``cls``, and returns the state's version.

    Any other command of that version also migrates the state before it runs.
    """
    if not any("__pyraft_schema__" in vars(base) for base in getattr(cls, "__mro__", ())):
        raise ConfigError(f"expected a subclass of Replicated or SqliteFSM, got {cls!r:.200}")
    return pack_migration(cls.__pyraft_schema__.version)


def without_migration(owner: Machine, data: bytes) -> bytes | None:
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


def holder_of(owner: Machine) -> Any:
    """Return the object that holds the state."""
    older = owner._replicated.older
    return owner if older is None else older


def all_versions(owner: Any) -> list[Any]:
    """Return ``owner`` and the objects of its earlier class versions, newest first."""
    return [] if owner is None else [owner, *all_versions(owner._replicated.previous)]


def set_holder(owner: Machine, holder: Machine) -> None:
    """Record that ``holder`` has the state."""
    owner._replicated.older = None if holder is owner else holder
    holder._replicated.older = None


def create_previous(schema: Schema, root: type[Machine]) -> Any:
    """Create and attach the object of the preceding class version, which must be an instance of ``root``."""
    assert schema.previous is not None
    try:
        previous = schema.previous()
        if not isinstance(previous, root) or previous.__pyraft_schema__.version != schema.version - 1:
            raise TypeError(f"{type(previous).__name__} is not a {root.__name__} class of that version")
        previous._replicated.attach(previous)
    except Exception as error:
        raise UpdateNeededError(
            f"cannot create version {schema.version - 1} of {schema.cls.__name__} from its previous argument: "
            f"{error}"
        ) from error
    return previous


def object_for(owner: Machine, version: int, source: str) -> Any:
    """Return the object of a class version, or raise UpdateNeededError. ``source`` is for the message."""
    found: Machine | None = owner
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


def _reach_version(owner: Machine, version: int) -> None:
    """Migrate the state for a command of class version ``version``, or reject a command that is too old."""
    bookkeeping, current = owner._replicated, class_version(owner)
    if version > current or not bookkeeping.has_history:
        # Without history, an older command is not a late one: this server lacks the class that applied it.
        object_for(owner, version, "the log")
    bookkeeping.has_history = True
    _migrate(owner, version)
    if version < current:
        _check_caller(holder_of(owner), version)


def _check_not_skipped(owner: Machine, call: Call) -> None:
    """Stop at a leader's migration if the entries before it were applied as if it had already run."""
    bookkeeping = owner._replicated
    is_skipped = call.name == MIGRATE and call.arguments and call.version == class_version(owner) > 1
    if is_skipped and bookkeeping.has_executed and not bookkeeping.has_history:
        raise UpdateNeededError(
            f"the log migrates the state to class version {call.version}, but this server has applied the earlier "
            "entries with that version, because it had previous=None. Pass the older class as previous=, empty "
            "this server's data directory, and let it rejoin the cluster"
        )


def _migrate(owner: Machine, version: int, is_trial: bool = False) -> list[Difference]:
    steps = [object_for(owner, step, "the log") for step in range(class_version(owner) + 1, version + 1)]
    discarded = owner._replicated.migrate(owner, steps, is_trial) if steps else []
    if steps and not is_trial:
        _log.info("migrated the state from class version %d to %d", version - len(steps), version)
        for difference in discarded:
            _log.warning("%s", difference.text)
        owner._replicated.review(owner)
    return discarded


def try_migration(owner: Machine, version: int, log: Log) -> list[Difference]:
    """Run the migrations up to ``version`` as the entry ``log`` would, and change nothing. FSM thread only.

    Returns:
        What they discard without saying so.

    Raises:
        UpdateNeededError: A migration failed. Its exception is the cause.
    """
    bookkeeping = owner._replicated
    with bookkeeping.lock:
        clock = bookkeeping.clock
        try:
            return list(bookkeeping.in_context(log, partial(_migrate, owner, version, True)))
        finally:
            bookkeeping.clock = clock


def migration_failure(new: Machine, error: Exception) -> UpdateNeededError:
    """Return the error for a migration that raised ``error``.

    It is fatal outside a trial. If it only failed the command, a server that replays the log with a corrected
    ``migrate`` would migrate at an earlier index than the others.
    """
    return UpdateNeededError(
        f"{type(new).__name__}.migrate failed to migrate the state to version {new.__pyraft_schema__.version}: "
        f"{error!r}. Correct it and restart the server, whose log and snapshots are intact"
    )


def _check_caller(holder: Machine, version: int) -> None:
    schema = holder.__pyraft_schema__
    if version < schema.compatible_with:
        raise _outdated_call(schema, version)


def _outdated_call(schema: Schema, version: int) -> CommandFailedError:
    # Never change this text, because sessions store it.
    return CommandFailedError(
        TOO_LATE,
        f"the caller uses class version {version}, but the state has version {schema.version}. Nothing was "
        "changed. Upgrade the caller",
    )


def _cannot_run(owner: Machine, call: Call, reason: str) -> Exception:
    """Return the error for a call in the log that this code lacks a command, parameter or type for.

    The other members may have run it, so this one stops. Without a manifest, a call of an older class version is
    the exception: it may have been checked before the migration that precedes it, so every member rejects it.
    """
    schema = holder_of(owner).__pyraft_schema__
    if call.version < schema.version and schema.version not in owner._replicated.manifests:
        return _outdated_call(schema, call.version)
    return UpdateNeededError(reason)


def find_hook(fsm: Any, name: str) -> Any:
    """Return the optional method ``name`` of the object that holds the state of ``fsm``, or None."""
    if is_machine(fsm) and class_version(fsm) < fsm.__pyraft_schema__.version:
        fsm = holder_of(fsm)
    return getattr(fsm, name, None)


# The manifest


def adopt_manifests(fsm: Any, packed: bytes) -> None:
    """Give a state machine the manifests that are now part of its state."""
    if is_machine(fsm):
        class_version(fsm)
        fsm._replicated.manifests = unpack_manifests(packed)
        fsm._replicated.review(fsm)


def manifest_of(owner: Machine, version: int = 0) -> Manifest | None:
    """Return the manifest of ``version``, by default the state's class version, if it has one. Thread-safe."""
    return owner._replicated.manifests.get(version or class_version(owner))


def describe_code(owner: Machine, version: int, terms: list[Term]) -> dict[str, Any]:
    """Describe the class of a version for the other members, with those of ``terms`` that it lacks. Thread-safe."""
    owner._replicated.attach(owner)
    for each in all_versions(owner):
        if (schema := each.__pyraft_schema__).version == version:
            declared = {*class_terms(schema), *_later_defaults(owner, schema)}
            is_first = version > class_version(owner) or manifest_of(owner, version) is None
            sources = class_facts(schema, is_first) | each._replicated.initial_values()
            return {
                "terms": sorted(declared, key=pack),
                "lacks": lacking_terms(schema, terms),
                "attributes": each._replicated.attribute_names(each),
                "sources": dict(sorted(sources.items())),
            }
    return {"lacks": terms}


def _later_defaults(owner: Machine, schema: Schema) -> Iterator[Term]:
    """Yield the defaults of the parameters that compatible later versions add, whose callers already send them."""
    for each in all_versions(owner):
        if (later := each.__pyraft_schema__).compatible_with <= schema.version < later.version:
            for term in class_terms(later):
                spec = find_method(schema.cls, term[1], "command")
                if term[0] == "argument" and spec is not None and term[2] >= len(spec.parameters):
                    yield term


def check_data_is_visible(fsm: Any) -> None:
    """Raise UpdateNeededError if the code would serve the state that it has loaded without some of its data."""
    for difference in fsm._replicated.differences if is_machine(fsm) else ():
        if difference.severity is Severity.HIDES_DATA and not difference.is_guess:
            raise UpdateNeededError(difference.text)


def unusable_terms(owner: Machine, call: Call, data: bytes = b"") -> Iterator[Term]:
    """Yield what ``call`` uses that is not active or that this code lacks. Thread-safe.

    Nothing is yielded without a manifest, or if the class version alone decides about the call. With ``data``,
    its encoding, a call that passes is not checked again when this member applies it under the same manifest.
    """
    schema = holder_of(owner).__pyraft_schema__
    usable = owner._replicated.usable.get(schema.version)
    is_migration = call.name == MIGRATE and call.is_typed
    if usable is not None and not is_migration and schema.compatible_with <= call.version <= schema.version:
        term, checked = None, owner._replicated.checked
        for term in missing_terms(call, usable):
            yield term
        if term is None and call.is_typed and 0 < len(data) <= _MAX_CHECKED_BYTES:
            if len(checked) >= _MAX_CHECKED_CALLS:
                checked.clear()  # Some calls never reach the log.
            checked[bytes(data)] = usable


def _check_manifest(manifest: Manifest, version: int, call: Call, log: Log) -> None:
    """Reject a call that uses something outside the manifest, as every member does at this entry."""
    for term in missing_terms(call, manifest.active):
        refusal = manifest.refusal(call, version, term)
        # Without a gateway, nothing would ever activate a new command for ``Raft.apply``.
        if _is_remote(log) or refusal.kind != TOO_EARLY:
            raise refusal


def _without_defaults(call: Call, spec: MethodSpec | None, manifest: Manifest | None) -> Call:
    """Drop the last arguments if this code has no parameters for them, and they are the defaults of newer code."""
    if spec is None or manifest is None or len(call.arguments) <= (count := len(spec.parameters)):
        return call
    if all(is_default(call, position, manifest.active) for position in range(count, len(call.arguments))):
        return call._replace(arguments=call.arguments[:count])
    return call


# Running calls

TYPE_ADVICE = (
    "Upgrade the application on this server. If this is the newer code, keep the old types in the previous "
    "class version"
)


def apply_call(owner: Machine, log: Log) -> Any:
    """Run the command in ``log``, after any migration that it requires, and return its result."""
    try:
        call = decode_call(log.data)
    except ConfigError:
        raise command_error("BadCommand") from None
    # Trust the sender's marker rather than the local class. Otherwise servers with different versions of
    # the class could disagree, and a server without such a command would stop.
    if is_query(log.data):
        raise command_error("IsQuery")
    bookkeeping = owner._replicated
    with bookkeeping.lock:
        applying = is_applying.set(True)
        try:
            bookkeeping.attach(owner)
            return bookkeeping.in_context(log, partial(_apply_call, owner, call, log))
        finally:
            is_applying.reset(applying)


def _apply_call(owner: Machine, call: Call, log: Log) -> Any:
    if call.name == MIGRATE and call.is_typed and call.arguments not in ([], [log.index]):
        return class_version(owner)  # The migration was tried on another state than this one.
    bookkeeping = owner._replicated
    is_current = bookkeeping.older is None and call.version == owner.__pyraft_schema__.version
    if is_current and bookkeeping.has_history:
        holder = owner
    else:
        _check_not_skipped(owner, call)
        _reach_version(owner, call.version)
        holder = holder_of(owner)
    if not call.is_typed:
        return _copy_result(_run_command(owner, holder, call, log))
    if call.name == MIGRATE:
        return class_version(owner)
    result = _run_command(owner, holder, call, log)
    return _copy_typed_result(result, holder.__pyraft_schema__.types, keep_plain=_is_remote(log))


def _is_remote(log: Log) -> bool:
    """Return whether ``Sessions`` encodes the outcome of the entry for a remote caller."""
    return log.extensions.startswith(extensions.MARK)


def _run_command(owner: Machine, holder: Machine, call: Call, log: Log) -> Any:
    bookkeeping, version = holder._replicated, holder.__pyraft_schema__.version
    spec = find_method(type(holder), call.name, "command")
    if (manifest := owner._replicated.manifests.get(version)) is not None:
        checked = owner._replicated.checked
        if not checked or checked.pop(bytes(log.data), None) is not manifest.active:
            _check_manifest(manifest, version, call, log)
        call = _without_defaults(call, spec, manifest)
    try:
        arguments = decode_at(owner._replicated.cluster_version, partial(_arguments, holder), call)
    except UnknownTypeError as error:
        raise _cannot_run(owner, call, f"cannot apply {call.name[:200]!r}: {error}. {TYPE_ADVICE}") from None
    except ValueError:
        raise command_error("BadCommand") from None
    bookkeeping.is_applying, bookkeeping.is_plain_call = True, not call.is_typed
    try:
        if spec is None:
            raise UnknownCallError(call.name)
        return owner._replicated.atomically(partial(spec.run, holder, arguments))
    except UnknownCallError as unknown:
        raise _cannot_run(
            owner,
            call,
            f"{type(holder).__name__} has no command {str(unknown)[:200]!r} on this server, but the "
            "log contains it. Upgrade the application on this server, or restore the method if a "
            "newer version removed it",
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


def _arguments(holder: Machine, call: Call) -> list[Any]:
    arguments: list[Any] = (
        holder.__pyraft_schema__.types.decode(call.arguments) if call.is_typed else call.arguments
    )
    return arguments


def run_query(owner: Any, data: bytes) -> bytes:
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
    if isinstance(owner, OnDiskFSM) and not is_machine(owner):
        return _answer_query(owner, call)
    try:
        class_version(owner)  # The state starts in the oldest version.
        # Encode within the read: the result may refer to the state.
        answer: bytes = owner._replicated.read(
            owner, lambda holder: _answer_query(_check_query(holder, call), call)
        )
    except (CommandFailedError, ConfigError) as error:
        return pack_refusal(error)
    return answer


def _check_query(holder: Machine, call: Call) -> Machine:
    current = holder.__pyraft_schema__.version
    _check_caller(holder, call.version)
    if call.version > current:
        spec = find_method(type(holder), call.name, "query")
        if call.compatible_with > current or spec is None or not spec.accepts(len(call.arguments)):
            text = f"the caller uses class version {call.version}, but the state still has version {current}"
            raise CommandFailedError(MIGRATION_PENDING, text)
    return holder


def _answer_query(owner: Any, call: Call) -> bytes:
    spec = find_method(type(owner), call.name, "query")
    if spec is None:
        return pack_refusal(command_error("UnknownQuery"))
    types = (
        owner.__pyraft_schema__ if is_machine(owner) and owner.__pyraft_schema__.methods else spec.schema
    ).types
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


def check_call(owner: Machine, data: bytes) -> None:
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
            object_for(owner, call.version, "the call")
        holder = object_for(owner, max(call.version, current), "the call")
    except UpdateNeededError as error:
        raise ConfigError(str(error)) from None
    is_migration = call.name == MIGRATE and call.is_typed and not given  # Only the leader may add an index.
    # Every member rejects an outdated call when it applies it, with an error that the caller can recognize.
    if is_migration or call.version < holder.__pyraft_schema__.compatible_with:
        return
    spec = find_method(type(holder), call.name, "command")
    call = _without_defaults(call, spec, owner._replicated.manifests.get(holder.__pyraft_schema__.version))
    if spec is None or not spec.accepts(len(call.arguments)):
        advice = (
            "Upgrade the caller" if call.version < current else "Upgrade the servers before their clients"
        )
        raise ConfigError(
            f"{type(holder).__name__} has no command {name!r} that takes {given} arguments. {advice}"
        )
    try:
        _arguments(holder, call)
    except (UnknownTypeError, ValueError) as error:
        raise _undecodable(call, error) from error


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
