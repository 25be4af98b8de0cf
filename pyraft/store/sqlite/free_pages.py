"""Blank the free pages in a copy of a database, because they still contain deleted rows.

The database's header names the first *trunk* page of the free list, and the number of free pages. A trunk
page has the number of the next trunk, a count, and the numbers of that many *leaf* pages. SQLite never reads
a leaf, or the rest of a trunk. See https://www.sqlite.org/fileformat2.html#the_freelist.

The file numbers its pages from 1. The arguments in this module count from 0, like offsets.
"""

import struct
from collections.abc import Callable
from pathlib import Path

from ...runtime.logs import GuardedLogger

_log = GuardedLogger(__name__)

_HEADER = struct.Struct(">32xII")  # The first trunk, and the number of trunks and leaves.
_TRUNK = struct.Struct(">II")  # The next trunk or 0, and the number of leaves.
_NUMBER_BYTES = 4
_IS_TRUNK, _IS_LEAF = 1, 2


class FreePages:
    """The free pages of one version of a database. It takes a byte for each page, if any page is free.

    A free list that contradicts itself may name pages that are in use, so nothing is blanked then. Only a
    check of the whole database could reveal a consistent list that names such a page. The copy keeps the
    list, so the check of a restore finds the page's second use, and rejects the copy.
    """

    def __init__(self, path: Path, pages: int, page_bytes: int, read_page: Callable[[int], bytes]) -> None:
        """Read the free list of the database at ``path``, which has ``pages`` pages."""
        self._page_bytes = page_bytes
        try:
            self._kinds = _read_list(read_page, pages)
        except (ValueError, struct.error) as error:
            self._kinds = bytearray()
            _log.warning(
                "the list of free pages is corrupt path=%s error=%r. The snapshot keeps the deleted rows, "
                "and a restore will reject it. Replace this member's data",
                path,
                str(error),
            )

    def blank(self, chunk: bytes, first: int) -> bytes:
        """Return ``chunk``, which has whole pages from page ``first`` on, with zeros in its free space."""
        size = self._page_bytes
        kinds = self._kinds[first : first + len(chunk) // size]
        if _IS_LEAF not in kinds and _IS_TRUNK not in kinds:
            return chunk
        view, zeros = memoryview(chunk), memoryview(bytes(size))
        parts: list[memoryview] = []
        for start, kind in zip(range(0, len(chunk), size), kinds, strict=True):
            used = 0 if kind == _IS_LEAF else size
            if kind == _IS_TRUNK:
                used = _TRUNK.size + _NUMBER_BYTES * _TRUNK.unpack_from(chunk, start)[1]
            parts += view[start : start + used], zeros[used:]
        return b"".join(parts)


def _read_list(read_page: Callable[[int], bytes], pages: int) -> bytearray:
    """Return the kind of each page, which is 0 for a page in use. The result is empty if no page is free.

    Raises:
        ValueError: The list is inconsistent.
        struct.error: A trunk is truncated, or has more leaves than fit.
    """
    trunk, expected = _HEADER.unpack_from(read_page(0))
    kinds, found = bytearray(pages if trunk else 0), 0

    def mark(numbers: tuple[int, ...], kind: int) -> None:
        for number in numbers:
            if not 1 < number <= pages or kinds[number - 1]:  # This also ends a cycle of trunks.
                raise ValueError(f"page {number} cannot be free, or is listed twice")
            kinds[number - 1] = kind

    while trunk:
        mark((trunk,), _IS_TRUNK)
        data = read_page(trunk - 1)
        trunk, count = _TRUNK.unpack_from(data)
        mark(struct.unpack_from(f">{count}I", data, _TRUNK.size), _IS_LEAF)
        found += 1 + count
    if found != expected:
        raise ValueError(f"it has {found} pages, but the header counts {expected}")
    return kinds
