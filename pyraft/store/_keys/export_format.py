"""The format of ``pyraft export``: JSON Lines, with one object for each key.

::

    {"key": "config/color", "revision": 7, "value": "red"}
    {"key": "cache/logo", "revision": 9, "value_base64": "iVBORw==", "ttl": 57.2}
    {"key": "workers/7", "revision": 12, "value": "ready", "ephemeral": true}

The output is ASCII, so it survives shells that recode what they redirect.
"""

import json
import re
from base64 import b64decode, b64encode
from typing import Any, NamedTuple

from ...errors import ConfigError
from ...runtime.durations import to_seconds
from ..changes import Cell
from ..commands import check_key
from ..extensions import LONGEST_TTL

MIN_TTL = 0.1  # Seconds.
_FIELDS = ("key", "value", "value_base64", "ttl", "ephemeral", "revision")
_EXAMPLE = '{"key": "a", "value": "1"}'
_FOREIGN_EXPORTS = (
    ({"flags"}, "Consul, whose values", '.[] | {key, value_base64: (.value // "")}'),
    ({"Flags"}, "Consul's HTTP API, whose values", '.[] | {key: .Key, value_base64: (.Value // "")}'),
    (
        {"kvs", "create_revision", "mod_revision"},
        "etcd, whose keys and values",
        '.kvs[] | {key: (.key | @base64d), value_base64: (.value // ""), ephemeral: has("lease")}',
    ),
)
"""The fields that identify another system's export, its description, and the jq program that converts it."""


class KeyLine(NamedTuple):
    """A parsed line. ``ttl`` is 0 for a key without one."""

    key: str
    value: bytes
    ttl: float
    is_ephemeral: bool


def encode_line(key: str, cell: Cell, ttl: float | None) -> bytes:
    """Return the line for a key. A key that belongs to a session is ephemeral unless it has a ``ttl``."""
    value, revision, session = cell
    fields: dict[str, Any] = {"key": key, "revision": revision}
    try:
        fields["value"] = value.decode()
    except UnicodeDecodeError:
        fields["value_base64"] = b64encode(value).decode()
    if ttl is not None:
        fields["ttl"] = max(round(ttl, 3), MIN_TTL)
    elif session:
        fields["ephemeral"] = True
    return json.dumps(fields).encode() + b"\n"


def parse_line(line: str) -> KeyLine:
    """Parse a line that is not blank.

    Raises:
        ConfigError: The line is invalid. The message omits the value, which may be a secret.
    """
    try:
        fields = _DECODER.decode(line)
    except ConfigError:
        raise
    except json.JSONDecodeError as error:
        raise ConfigError(
            f"invalid JSON at column {error.colno}: {error.msg.removesuffix(' at')}. Each line must be one "
            f"complete object, such as {_EXAMPLE}; `jq -c` converts indented JSON, and `jq -c '.[]'` an array"
        ) from error
    except (ValueError, RecursionError) as error:
        raise ConfigError("the JSON is nested too deeply, or has a number that is too long") from error
    _reject_foreign_export(fields[0] if isinstance(fields, list) and fields else fields)
    if not isinstance(fields, dict):
        raise ConfigError(f"expected an object such as {_EXAMPLE}; `jq -c '.[]'` converts an array")
    for name in fields:
        if name not in _FIELDS:
            raise ConfigError(f"unknown field {name!r:.80}; the fields are {', '.join(_FIELDS)}")
    fields = {name: value for name, value in fields.items() if value is not None}
    if "key" not in fields:
        raise ConfigError('the field "key" is missing')
    check_key("the key", fields["key"])
    is_ephemeral = fields.get("ephemeral", False)
    if not isinstance(is_ephemeral, bool):
        raise ConfigError(f"ephemeral must be true or false, got {is_ephemeral!r:.80}")
    if is_ephemeral and "ttl" in fields:
        raise ConfigError("a key cannot both be ephemeral and have a ttl")
    return KeyLine(
        fields["key"], _value(fields), _ttl(fields["ttl"]) if "ttl" in fields else 0.0, is_ephemeral
    )


def _reject_foreign_export(fields: object) -> None:
    # A user who is only told about an unknown field removes it, and then imports the base64 text as the value.
    for names, source, program in _FOREIGN_EXPORTS:
        if isinstance(fields, dict) and not names.isdisjoint(fields):
            raise ConfigError(
                f"this looks like an export from {source} are base64. Convert the original export with "
                f"`jq -c '{program}'`"
            )


def _value(fields: dict[str, Any]) -> bytes:
    if ("value" in fields) == ("value_base64" in fields):
        raise ConfigError('expected exactly one of the fields "value" and "value_base64"')
    text = fields.get("value", fields.get("value_base64"))
    if not isinstance(text, str):
        raise ConfigError("the value must be a JSON string; put it in quotes")
    try:
        return text.encode() if "value" in fields else b64decode(re.sub(r"\s", "", text), validate=True)
    except UnicodeEncodeError as error:
        raise ConfigError('the value is not valid Unicode; use "value_base64" for binary data') from error
    except ValueError as error:
        raise ConfigError(f"value_base64 is not valid base64: {error}") from error


def _ttl(value: object) -> float:
    seconds = to_seconds(value)
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not MIN_TTL <= seconds <= LONGEST_TTL
    ):
        raise ConfigError(
            f"ttl must be between {MIN_TTL:g} and {LONGEST_TTL:.10g} seconds, got {value!r:.80}"
        )
    return float(seconds)


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise ConfigError(f"the field {name!r:.80} appears twice")
        fields[name] = value
    return fields


_DECODER = json.JSONDecoder(object_pairs_hook=_without_repeats)
