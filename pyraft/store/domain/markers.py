"""Read the two *markers* that an application may put into a class body, and write the errors that suggest them.

A server refuses a class with data that a restart would reset, unless ``__transient__ = ["name"]`` says that the data is
not state. It refuses an edited command, unless ``__same_effect__`` lists the edit as harmless (``edits.py``).
"""

import json
from collections.abc import Iterable, Mapping

from ...fsm import UpdateNeededError

TRANSIENT, SAME_EFFECT = "__transient__", "__same_effect__"


def listed_names(cls: type, marker: str = TRANSIENT) -> set[str]:
    """Return what the class and its bases list under ``marker``, or raise UpdateNeededError if it is malformed."""
    found: set[str] = set()
    for base in cls.__mro__:
        value = vars(base).get(marker, ())
        names = [value] if isinstance(value, str) else value
        if not isinstance(names, list | tuple | set | frozenset) or any(
            type(each) is not str for each in names
        ):
            raise UpdateNeededError(f"{base.__name__}.{marker} must be a list of strings, got {value!r:.80}")
        found.update(names)
    return found


def marker_line(marker: str, names: Iterable[str]) -> str:
    return f"`{marker} = {json.dumps(sorted({*names}), ensure_ascii=False)}`"


def transient_advice(cls: type, names: Iterable[str], remedy: str) -> str:
    """Say how to keep the data in ``names``, and how to declare that it is not state."""
    line = marker_line(TRANSIENT, {*names, *listed_names(cls)})
    return (
        f"If that is state, {remedy}. If it is only a constant, a cache or a resource, put {line} in the body of "
        f"{cls.__module__}.{cls.__name__}"
    )


def refuse_transient_state(cls: type, stored: Iterable[str]) -> None:
    """Raise UpdateNeededError if ``cls`` itself lists as transient an attribute that ``__init__`` sets (``stored``).

    A base class may list such a name, so that a later class version can turn a cache into state.
    """
    inherited = {name for base in cls.__bases__ for name in listed_names(base)}
    if names := sorted((listed_names(cls) - inherited).intersection(stored)):
        raise UpdateNeededError(
            f"{cls.__name__}.{TRANSIENT} lists {', '.join(names)}, but every attribute that __init__ sets is "
            "replicated state, so a query that changes it makes the members differ. Define a cache in the class "
            f"body instead. If it is state, remove it from {TRANSIENT}"
        )


def refuse_unless_transient(findings: Mapping[type, Mapping[str, str]], remedy: str) -> None:
    """Raise one UpdateNeededError for all data that a restart would reset, so that one edit is enough.

    Args:
        findings: For each class version, oldest first, the names of such data, each with the reason why it is reset.
    """
    texts: list[str] = []
    reported: dict[type, list[str]] = {}
    for cls, reasons in findings.items():
        inherited = {name for base in cls.__mro__ for name in reported.get(base, ())}
        if names := sorted(reasons.keys() - listed_names(cls) - inherited):
            reported[cls] = names
            described = "; ".join(f"{name} {reasons[name]}" for name in names)
            texts.append(
                f"a restart would reset data of {cls.__name__}: {described}. {transient_advice(cls, names, remedy)}"
            )
    if texts:
        raise UpdateNeededError(". Also, ".join(texts))
