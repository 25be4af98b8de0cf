"""Record which test reaches a mutant's place, and whether the mutant would have made a difference there.

Each copy of the project has this file as ``mutation_probe.py``. The tests' subprocesses load it too, and
inherit the name of the test. Code that runs outside any test, as at an import, is recorded without a name.
"""

import operator
from collections.abc import Callable
from os import O_APPEND, O_CREAT, O_WRONLY, close, environ, open, write  # Tests replace these in ``os``.
from typing import Any

_HITS = __file__.removesuffix(".py") + ".hits"
_recorded: set[tuple[int, bool, str]] = set()


def hit(number: int, differs: bool = True) -> None:
    test = environ.get("PYTEST_CURRENT_TEST", "")
    if (number, differs, test) not in _recorded:
        _recorded.add((number, differs, test))
        file = open(_HITS, O_WRONLY | O_APPEND | O_CREAT, 0o666)
        write(file, f"{number} {differs:d} {test.rpartition(' (')[0]}\n".encode())
        close(file)


def condition[T](number: int, fixed: bool, value: T) -> T:
    hit(number, value is not fixed)
    return value


def choice(number: int, position: int, function: Callable[..., Any]) -> Callable[..., Any]:
    def choose(*both: Any) -> Any:
        result = function(*both)
        hit(number, result is not both[position])
        return result

    return choose


def _comparison(compare: Callable[[Any, Any], Any]) -> Callable[[LeftSide, Any], Any]:
    def method(self: LeftSide, other: Any) -> Any:
        hit(self.number, bool(self.value == other))
        return compare(self.value, other)

    return method


class LeftSide:
    """The left side of a comparison. Moving the boundary makes a difference only if both sides are equal."""

    def __init__(self, number: int, value: Any) -> None:
        self.number, self.value = number, value

    __lt__, __le__, __gt__, __ge__ = map(_comparison, (operator.lt, operator.le, operator.gt, operator.ge))
