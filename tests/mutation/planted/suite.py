"""The form of the catalogue."""

from __future__ import annotations

from typing import NamedTuple

from tests.mutation.simulated.mutant import Mutant


class Suite(NamedTuple):
    """Bugs in one part, and the tests that are to find them.

    Attributes:
        bugs: (name, file below ``pyraft/``, text before, text after).
    """

    promise: str
    tests: tuple[str, ...]
    bugs: tuple[tuple[str, str, str, str], ...]

    @property
    def mutants(self) -> list[Mutant]:
        """The bugs in the simulator's form."""
        return [Mutant(name, file, before, after, self.promise) for name, file, before, after in self.bugs]
