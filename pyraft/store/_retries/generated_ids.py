"""Find the UUIDs and datetimes that pydantic has generated in the arguments of ``Client.call_once``.

A field such as ``id: UUID = Field(default_factory=uuid4)`` gets a new value at each attempt, which must not make a
retry look like another request. ``call_keys.py`` therefore compares these values separately.

In the encoded arguments, a *record* (a dataclass or model) is ``{"$Name": fields}``. From cluster version
``COMPARED_IDS`` on, every member decides with these functions whether a call is a retry, so their results must never
change or depend on the application's code.
"""

import re
from collections.abc import Iterator
from hashlib import sha256
from typing import Any

from .._encoding.codec import pack

UNSET = "(unset)"
"""The key of a record's *marks*: the names of omitted fields, and the positions of fields that equal their default."""

_UUID = re.compile(r"(urn:uuid:)?\{?(-*[0-9a-fA-F]){32}\}?")


def is_id_or_time(plain: Any) -> bool:
    """Return whether an encoded value is a UUID, the text of a UUID, or a datetime."""
    if type(plain) is str:
        return 32 <= len(plain) <= 64 and _UUID.fullmatch(plain) is not None
    return type(plain) is dict and len(plain) == 1 and ("$UUID" in plain or "$datetime" in plain)


def records_in(plain: Any) -> Iterator[tuple[dict[Any, Any], list[Any]]]:
    """Yield the fields and the marks (see ``UNSET``) of each record in an encoded value, at any depth."""
    pending = [plain]
    while pending:
        if type(item := pending.pop()) is list:
            pending += item
        elif type(item) is dict:
            pending += item.values()
            for tag, content in item.items() if len(item) == 1 else ():
                if type(content) is dict and type(tag) is str and tag.startswith("$") and tag != "$dict":
                    marks = content.get(UNSET)
                    yield content, marks if type(marks) is list else []


def hash_of_ids(arguments: list[Any]) -> tuple[bytes, bool]:
    """Return a hash of the UUID and datetime fields in the encoded arguments, and whether pydantic filled in any.

    A field that equals its default is skipped, because a retry from another release may lack that field.
    """
    parts, is_generated = [], False
    for content, marks in records_in(arguments):
        for position, (name, item) in enumerate(content.items()):
            if is_id_or_time(item) and position not in marks:
                value = item if type(item) is str else next(iter(item.values()))
                # Hash a datetime without its time zone, which a request that was saved as JSON does not preserve.
                parts.append(pack([name, value[:1] if type(value) is list else value]))
                is_generated |= name in marks  # The caller has omitted the field.
    return sha256(b"".join(sorted(parts))).digest(), is_generated
