"""What a call carries in place of a default that only means "not given", such as a ``sentinel`` or ``object()``.

The caller of a ``@command`` or ``@query`` encodes the default of each argument that it omits. A sentinel has no
value to encode, so the call has ``Omitted.ARGUMENT``, and each member puts its own object back before the method runs.
"""

from enum import Enum

OMITTED_TYPE = "(omitted)"
"""The stored name of ``Omitted``. No class of the application has such a name."""


class Omitted(Enum):
    """A stand-in for an omitted argument. It is registered like any enum, so the manifest tracks who can decode it."""

    ARGUMENT = None


def is_placeholder(default: object) -> bool:
    """Return whether a default only means "not given": a ``sentinel``, a bare ``object()`` or ``...``."""
    return type(default) in (sentinel, object) or default is ...
