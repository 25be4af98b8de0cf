"""Let a caller catch the exception of a command both by its own class and as ``CommandFailedError``.

The caller receives an instance of a generated subclass of the two, whose constructor does not run. A *local* caller is
in the member's process. A *remote* caller is a client, which finds the class by the name (``kind``) in the encoded
result. That name never causes an import: the class must be in ``builtins``, ``decimal`` or ``sqlite3``, or among the
``types`` of the state machine.
"""

import builtins
import decimal
from contextlib import suppress
from typing import Any

from ...errors import CommandFailedError, ConfigError, RaftError
from .._encoding.codec import ERROR_DETAILS, is_library_kind, pack, pack_refusal, unpack
from ..codec import StoredError
from .values import TypeTable, UnknownTypeError, constant_defaults, default_name, own_attributes

_MAX_DETAIL_BYTES = 16 << 10
"""The size limit for the arguments of an exception, and for each attribute. A larger one is left out."""

_DECIMAL_ERRORS: dict[str, type] = {kind.__name__: kind for kind in decimal.DefaultContext.traps}

_subclasses: dict[type, type[Any]] = {}


class _Combined(StoredError):
    """The first base of each generated class."""

    _own_class: type[Exception]
    _message: str

    def __str__(self) -> str:
        return self._message

    def __reduce__(self) -> Any:
        return _combine, (self._own_class, self.args, own_attributes(self))


def for_local_caller(error: Exception, types: TypeTable | None) -> Exception:
    """Return the exception that ``apply`` raises if a command has raised ``error``.

    Args:
        types: The types of the class if the call has the typed encoding. The stored result then includes the
            exception's base classes, arguments and attributes.
    """
    kind = type(error)
    if not _can_combine(kind):
        return error
    _, name, text, _ = unpack(pack_refusal(error))
    if isinstance(error, CommandFailedError) and (types is None or is_library_kind(name)):
        return error
    stored = [name, text, None if types is None else _encode_details(error, types)]
    try:
        attributes = {"kind": name, "text": text, "value": None, **_attributes(error)}
        combined = _combine(kind, error.args, {**attributes, "_stored": stored, "_message": str(error)})
    except Exception:  # The class cannot be subclassed, or its __str__ has raised.
        return error
    combined.__cause__, combined.__context__ = error.__cause__, error.__context__
    combined.__suppress_context__ = error.__suppress_context__
    for note in getattr(error, "__notes__", ()):
        combined.add_note(note)
    return combined.with_traceback(error.__traceback__)


def for_remote_caller(error: BaseException, types: TypeTable) -> BaseException:
    """Return a decoded ``CommandFailedError`` as an instance of the nearest known class that was raised."""
    if type(error) is not CommandFailedError or is_library_kind(error.kind):
        return error
    names, args, attributes = [error.kind], (error.text,) if error.text else (), {}
    packed: dict[str, bytes] = {}
    match error.value:
        case [str(marker), list(names), packed_args, dict(packed)] if marker == ERROR_DETAILS:
            error.value = None
            with suppress(UnknownTypeError, ValueError, TypeError, ConfigError):
                args = tuple(types.decode(unpack(packed_args), is_result=True))
            for name, item in packed.items():
                with suppress(UnknownTypeError, ValueError, ConfigError):
                    attributes[name] = types.decode(unpack(item), is_result=True)
    fields = {"kind": error.kind, "text": error.text, "value": None, **attributes, "_message": str(error)}
    fields["_stored"] = [error.kind, error.text, None]
    for name in names:
        kind = _find(name, types)
        if kind is None and "DecimalException" in names:
            kind = _DECIMAL_ERRORS.get(name)
        if kind is None and "sqlite_errorcode" in attributes and name.endswith("Error"):
            with suppress(ImportError):  # Python may be built without it.
                import sqlite3  # The application may have imported it lazily.

                kind = getattr(sqlite3, name, None)
        if kind is not None and _can_combine(kind):
            with suppress(Exception):  # The class cannot be subclassed, so try its base.
                added = {key: item for key, item in constant_defaults(kind).items() if key not in packed}
                return _combine(kind, args, added | fields)
    return error


def _find(name: str, types: TypeTable) -> type | None:
    known = [kind for kind, stored in types.names.items() if stored == name]
    known = known or [kind for kind in types.names if kind.__name__ == name]
    found = known[0] if len(known) == 1 else None if known else getattr(builtins, name, None)
    return found if isinstance(found, type) and issubclass(found, Exception) else None


def _can_combine(kind: type) -> bool:
    # pyraft's own errors tell the caller whether to retry, and StopIteration cannot be set on an asyncio future.
    if kind is CommandFailedError or issubclass(kind, StopIteration | StopAsyncIteration):
        return False
    return not any(
        base not in (RaftError, CommandFailedError)
        and issubclass(base, RaftError)
        and base.__module__.startswith("pyraft.")
        for base in kind.__mro__
    )


def _attributes(error: Exception) -> dict[str, Any]:
    # A built-in field that is unset reads as None, and assigning None would change the message of an OSError.
    return {
        name: value
        for name, value in own_attributes(error).items()
        if value is not None or name in vars(error) or name in getattr(error, "__slots__", ())
    }


def _encode_details(error: Exception, types: TypeTable) -> list[Any]:
    """Return a marker, the names of the exception's classes, its packed arguments and its packed attributes."""

    def encode(value: Any) -> bytes | None:
        with suppress(Exception):
            packed = pack(types.encode(value))
            return packed if len(packed) <= _MAX_DETAIL_BYTES else None
        return None

    bases = [kind for kind in type(error).__mro__ if issubclass(kind, Exception)]
    attributes = {name: encode(value) for name, value in _attributes(error).items()}
    return [
        ERROR_DETAILS,
        [types.names.get(kind) or default_name(kind) for kind in bases],
        encode(list(error.args)),
        {name: packed for name, packed in attributes.items() if packed is not None},
    ]


def _combine(kind: type[Any], args: tuple[Any, ...], attributes: dict[str, Any]) -> Exception:
    if kind not in _subclasses:
        # Members compare the name of the class, so it must stay the same.
        namespace = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "_own_class": kind}
        bases = (_Combined,) if issubclass(_Combined, kind) else (_Combined, kind)
        _subclasses.setdefault(kind, type(kind.__name__, bases, namespace))
    native: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    error: Exception = native.__new__(_subclasses[kind], *args)
    for name, value in {"args": args, **attributes}.items():
        if not name.startswith("__"):
            with suppress(AttributeError):  # A read-only property, or a field that __new__ has set.
                object.__setattr__(error, name, value)
    return error
