"""Sample values that are derived from a class's fields, and their comparison field by field.

The conformance suites send these samples of ``Log``, ``SnapshotMeta`` and the messages through a custom store or
transport, and report each field that comes back changed. A field that is added to a class is covered automatically.
"""

from collections.abc import Iterator, Sequence
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from functools import cache
from typing import Any, get_args, get_origin, get_type_hints
from zlib import crc32

from ...log import Log
from ...messages import ASKS_FOR_LEASE, GIVES_LEASE_BACK, OLDEST_ACCEPTED_PROTOCOL_VERSION
from .common import _ContractViolation, short

_RESTRICTED: dict[str, list[Any]] = {
    "protocol_version": [OLDEST_ACCEPTED_PROTOCOL_VERSION],
    "lease": [ASKS_FOR_LEASE, GIVES_LEASE_BACK],
    "promised_ms": [70_001],
    "to": ["b"],
}
"""The values for fields that cannot hold every value of their type."""


def _has_fields(kind: type) -> bool:
    return kind is Log or is_dataclass(kind)


@cache
def field_types(kind: Any) -> dict[str, Any]:
    """Return the type of each field of a dataclass or of ``Log``, by name."""
    if kind is not Log:
        return get_type_hints(kind)
    state = Log().__getstate__()[1]
    return {name.lstrip("_"): type(value) for name, value in state.items() if name != "encoded"}


def samples(kind: Any, seed: str = "", /, **fixed: Any) -> list[Any]:
    """Return values of the type ``kind`` that differ for each ``seed``, so that swapped fields show.

    For a class with fields, the first value has every field set. The others have no optional field, or just
    one, which tells flags apart and exercises a codec's shortcuts. ``fixed`` sets fields in all of them.
    """
    if get_origin(kind) in (Sequence, tuple):
        return [tuple(samples(get_args(kind)[0], seed))]
    if get_origin(kind):  # An optional value.
        return samples(get_args(kind)[0], seed)
    if issubclass(kind, Enum):
        return list(reversed(kind))
    if not _has_fields(kind):
        number = 2**60 + crc32(seed.encode())  # It fits a signed 64-bit column, but a float rounds it.
        plain = {int: number, float: number / 7, str: f"é{number}:1", bytes: b"\xff%d\x00" % number}
        return [True, False] if kind is bool else [plain[kind]]

    types = {name: hint for name, hint in field_types(kind).items() if name not in fixed}
    required = ["index", "term"] if kind is Log else [f.name for f in fields(kind) if f.default is MISSING]

    def values(name: str, variant: object) -> list[Any]:
        return _RESTRICTED.get(name) or samples(types[name], f"{seed} {kind.__name__} {name} {variant}")

    def build(names: Any, **given: Any) -> Any:
        return kind(
            **{name: values(name, (names, given))[0] for name in types if name in names} | given | fixed
        )

    # hint_term has no meaning without hint_index, so a codec may omit it.
    optional = [name for name in types if name not in (*required, "hint_term")]
    alone = [build(required, **{name: value}) for name in optional for value in values(name, "alone")]
    return [build(list(types)), build(required), *alone]


def expect_intact(actual: object, expected: object, description: str) -> None:
    """Raise a contract violation that names each field in which ``actual`` differs from ``expected``."""
    if found := differences(actual, expected):
        raise _ContractViolation(f"{description}: {found}")


def differences(actual: object, expected: object) -> str:
    """Describe each differing field once, however many entries have it. Return "" if there is none."""
    found = dict(
        _differences(actual, expected, type(expected).__name__ if _has_fields(type(expected)) else "result")
    )
    return "; ".join(f"{path} {text}" for path, text in found.items())


def _differences(actual: Any, expected: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(actual, type(expected)) and _has_fields(type(expected)):
        names = [*field_types(Log), "encoded"] if isinstance(expected, Log) else field_types(type(expected))  # type: ignore[arg-type]
        for name in names:
            yield from _differences(getattr(actual, name), getattr(expected, name), f"{path}.{name}")
    elif isinstance(expected, list | tuple) and isinstance(actual, Sequence) and len(actual) == len(expected):
        for items in zip(actual, expected, strict=True):
            yield from _differences(*items, path)
    elif actual != expected:
        yield path, f"is {short(repr(actual))} instead of {short(repr(expected))}"
