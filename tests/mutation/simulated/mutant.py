"""A planted bug as a value."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class Edit(NamedTuple):
    """Replace ``before``, which occurs exactly once in ``file``, by ``after``."""

    file: str
    before: str
    after: str


@dataclass(frozen=True)
class Mutant:
    """A planted bug.

    Attributes:
        file: below ``pyraft/``.
        source: which rule, defect or danger it is drawn from.
        also: more edits, where one place does not make the bug.
        threads: whether it shows only in some order of the threads.
    """

    name: str
    file: str
    before: str
    after: str
    source: str
    also: tuple[Edit, ...] = ()
    threads: bool = False

    @property
    def edits(self) -> tuple[Edit, ...]:
        return (Edit(self.file, self.before, self.after), *self.also)
