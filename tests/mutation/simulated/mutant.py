"""The definition of a mutant."""

from dataclasses import dataclass
from typing import NamedTuple


class Edit(NamedTuple):
    """A replacement of ``before``, which must occur exactly once in ``file``, with ``after``.

    Comments and the depth of the block do not count; see ``planting.replace_code``.
    """

    file: str
    before: str
    after: str


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, expressed as edits to the library's source.

    Attributes:
        file: The path of the file to edit, relative to ``pyraft/``.
        source: The rule, defect or risk that the mutant is based on.
        also: Further edits, for a bug that needs changes in several places.
        threads: Whether the bug appears only under certain thread interleavings.
        workload: The workload whose seeds can catch the bug, such as "core" or "service".
    """

    name: str
    file: str
    before: str
    after: str
    source: str
    also: tuple[Edit, ...] = ()
    threads: bool = False
    workload: str = "core"

    @property
    def edits(self) -> tuple[Edit, ...]:
        return (Edit(self.file, self.before, self.after), *self.also)
