"""Durations as people write them: seconds, a ``timedelta``, or text such as ``1h30m``."""

import re
from datetime import timedelta
from typing import TYPE_CHECKING

type Duration = float | timedelta | str
"""A number of seconds, a ``timedelta``, or text with units, such as "500ms", "10s", "5m" or "1h30m"."""

if TYPE_CHECKING:

    class DurationField(float):
        """A dataclass field that accepts a ``Duration`` and holds seconds. ``__post_init__`` must convert it.

        Type checkers take the type of the constructor's argument from ``__set__``, and the type of the
        attribute from ``__get__``. At run time, the field is a plain float.
        """

        def __get__(self, instance: object, owner: type | None = None) -> float: ...
        def __set__(self, instance: object, value: Duration) -> None: ...

else:
    DurationField = float

EXAMPLES = "such as 500ms, 10s, 5m or 1h30m"

_UNIT_NANOSECONDS = {
    name: nanoseconds
    for names, nanoseconds in {
        "ns": 1,
        "us \u00b5s \u03bcs": 10**3,
        "ms": 10**6,
        "s sec secs second seconds": 10**9,
        "m min mins minute minutes": 60 * 10**9,
        "h hr hrs hour hours": 3600 * 10**9,
        "d day days": 86_400 * 10**9,
    }.items()
    for name in names.split()
}
_MAX_LENGTH = 100
_PART = r"\s*([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*([a-z\u00b5\u03bc]+)"  # One number and its unit.


def to_seconds(value: object) -> object:
    """Convert a ``timedelta`` or text with units to seconds. Return anything else for the caller to validate.

    Units are lowercase, because "1M" means a month in some tools.
    """
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, str) and len(value) <= _MAX_LENGTH and re.fullmatch(rf"(?:{_PART})+\s*", value):
        parts = re.findall(_PART, value)
        if all(unit in _UNIT_NANOSECONDS for _, unit in parts):
            return sum(float(number) * _UNIT_NANOSECONDS[unit] for number, unit in parts) / 10**9
    return value


def parse_seconds(text: str) -> float:
    """Parse a command-line argument or a query parameter, in which a number without a unit means seconds.

    Raises:
        ValueError: The text is neither a number nor a duration.
    """
    seconds = None if text[-1:].isdigit() else to_seconds(text)  # Most requests give a plain number.
    return seconds if isinstance(seconds, float) else float(text)
