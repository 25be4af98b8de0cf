"""A list by log index, in which the checkers keep their copies of the logs.

A user restore may move the log far ahead, as from index 7 to 2**40. The list does not store the skipped indexes.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import overload

from ...log import Log


class ByIndex[T]:
    """A list in which a skipped index has the same item as the index before it.

    ``len`` counts the skipped indexes. Iteration and slices leave them out.
    """

    __slots__ = ("_indexes", "_items", "_length")

    def __init__(self, *items: T) -> None:
        self._items = list(items)
        self._indexes = list(range(len(items)))
        self._length = len(items)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> list[T]: ...

    def __getitem__(self, index: int | slice) -> T | list[T]:
        if self._length == len(self._items):
            return self._items[index]
        if isinstance(index, slice):
            start, stop, _ = index.indices(self._length)
            return self._items[bisect_left(self._indexes, start) : bisect_left(self._indexes, stop)]
        return self._items[bisect_right(self._indexes, range(self._length)[index]) - 1]

    @property
    def has_gaps(self) -> bool:
        return self._length > len(self._items)

    def put(self, index: int, item: T) -> None:
        """Append ``item`` at ``index``, or at the end of the list if that is later."""
        index = max(index, self._length)
        self._items.append(item)
        self._indexes.append(index)
        self._length = index + 1

    def append(self, item: T) -> None:
        self.put(self._length, item)

    def pop(self) -> T:
        item = self[-1]
        self.truncate(self._length - 1)
        return item

    def truncate(self, first: int) -> None:
        """Drop the items from index ``first`` onward."""
        kept = bisect_left(self._indexes, first)
        del self._items[kept:], self._indexes[kept:]
        self._length = min(self._length, first)

    def copy(self) -> ByIndex[T]:
        copy: ByIndex[T] = ByIndex()
        copy._items, copy._indexes, copy._length = self._items[:], self._indexes[:], self._length
        return copy

    def before(self, index: int) -> int:
        """Return the last index before those that share the item at ``index``."""
        return self._indexes[bisect_right(self._indexes, index) - 1] - 1

    def after(self, index: int) -> int:
        """Return the first index after those that share the item at ``index``."""
        position = bisect_right(self._indexes, index)
        return self._indexes[position] if position < len(self._indexes) else self._length


def last_common_index(logs: ByIndex[Log], others: ByIndex[Log], up_to: int | None = None) -> int:
    """Return the last index at which both logs have an entry of the same term, or 0 if there is none."""
    index = min(len(logs), len(others), len(logs) if up_to is None else up_to + 1) - 1
    while index > 0 and logs[index].term != others[index].term:
        index = max(logs.before(index), others.before(index))
    return index
