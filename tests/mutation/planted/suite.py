"""The structure of the mutant catalogue."""

from typing import NamedTuple

from tests.mutation.simulated.mutant import Mutant


class Suite(NamedTuple):
    """The mutants for one component, and the tests that must catch them.

    Attributes:
        guarantee: The behavior that the mutants break.
        tests: The test files to run, relative to the project root.
        bugs: Tuples of name, path relative to ``pyraft/``, original text and replacement text.
    """

    guarantee: str
    tests: tuple[str, ...]
    bugs: tuple[tuple[str, str, str, str], ...]

    @property
    def mutants(self) -> list[Mutant]:
        """The bugs as ``Mutant`` objects."""
        return [Mutant(name, file, before, after, self.guarantee) for name, file, before, after in self.bugs]
