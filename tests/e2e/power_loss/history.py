"""What the client has observed, and whether a member's state agrees with it.

Each write has a unique number and must run only once. A state is a list of rows: the position that the state machine
gave to a write, the write's number, and whether its payload is intact.
"""

from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any

Row = tuple[int, int, bool]


class ViolationError(Exception):
    """The code under test has broken a guarantee."""


def payload(number: int) -> bytes:
    """Return the data of a write. A few are too large for the journal, and go directly into LMDB."""
    random = Random(number)
    return number.to_bytes(4) + random.randbytes(66_000 if number % 40 == 20 else random.randrange(5000))


def row(position: int, data: bytes) -> Row:
    number = int.from_bytes(data[:4])
    return position, number, data == payload(number)


@dataclass
class History:
    sent: int = 0
    """The number of the latest write."""
    positions: dict[int, int] = field(default_factory=dict)
    """The position of each write that was acknowledged or read."""
    is_formed: bool = False
    """Whether every member has served a read as a voter. From then on, any quorum must be enough."""

    def observe(self, topic: str, value: Any) -> None:
        if topic == "acknowledged":
            self.positions.update(value)
        elif topic == "sent":
            self.sent = value
        else:
            self.is_formed = value

    def check(self, id: str, rows: list[Row]) -> None:
        """Raise ViolationError unless ``rows`` is a possible result of a linearizable read."""
        found = {number: position for position, number, _ in rows}
        problems = {
            "lost acknowledged": [n for n in self.positions if n not in found],
            "duplicated": [n for n, count in Counter(n for _, n, _ in rows).items() if count > 1],
            "reordered": [n for n, position in found.items() if self.positions.get(n, position) != position],
            "corrupted": [n for _, n, is_intact in rows if not is_intact or n > self.sent],
        }
        for problem, numbers in problems.items():
            if numbers:
                raise ViolationError(f"{id} {problem} writes: {len(numbers)}, from number {min(numbers)}")
