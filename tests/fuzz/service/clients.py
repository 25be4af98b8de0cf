"""Real clients whose order of closing does not depend on memory addresses, which differ between runs."""

from collections.abc import Iterable, Iterator
from typing import Any
from weakref import WeakKeyDictionary

from pyraft.client import Client


class _OrderedWeakSet:
    """The part of ``WeakSet`` that a client uses, in the order of insertion."""

    def __init__(self) -> None:
        self._items: WeakKeyDictionary[object, None] = WeakKeyDictionary()

    def __iter__(self) -> Iterator[object]:
        return iter(self._items)

    def add(self, item: object) -> None:
        self._items[item] = None

    def difference_update(self, items: Iterable[object]) -> None:
        for item in items:
            self._items.pop(item, None)


def deterministic_client(*args: Any, **kwargs: Any) -> Client:
    """Call ``Client.over``, and make the client close its streams and await its operations in a fixed order."""
    client = Client.over(*args, **kwargs)
    context: Any = client._context
    context._streams, context._operations = _OrderedWeakSet(), _OrderedWeakSet()
    return client
