"""The part of a ``Records`` snapshot for which commands wait.

It yields the values that cannot change as they are, in tuples, which the snapshot's thread encodes later. A list or
dict is copied for that thread if a copy is cheap, and is otherwise encoded at once. Each way gives the same bytes.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from gc import get_referents
from math import inf
from typing import Any

from .links import LinkFinder, places
from .record_format import CHUNK_ITEMS, Chunk, Encoder, Values, batches, write_chunk
from .sinks import can_take_long
from .values import CONTAINERS, MAPPINGS, MAX_DEPTH, MUTABLE, SCALARS, Types

_INSPECTED_ITEMS = 100_000  # They take a few milliseconds.
# The relative times of copying a container, and of encoding one of its items instead.
_COPY_COST, _RECORD_COST, _SCALAR_COST = 24, 4, 0.25
_COPY_BYTES = 1024  # It also takes less time and memory than encoding strings of this length.
_FIRST_COPIES = 3  # The containers that are copied on the way to one whose copy pays off.


class _CostlyCopyError(Exception):
    """Encoding the values takes less time than copying them."""


class _KeyEncoder(Encoder):
    def encode_chunk(self, batch: Values, chunk: Chunk) -> Iterator[bytes]:
        return write_chunk(chunk)


class Capture(Encoder):
    """An encoder of the attributes of one state, in order, on the thread that applies the commands."""

    def __init__(self, types: Types | None) -> None:
        super().__init__(types)
        self.links = LinkFinder(types)
        self._immutable = SCALARS if types is None else types.immutable
        self._uninspected, self._can_take_long = _INSPECTED_ITEMS, can_take_long.get()
        self._credit: float = 0

    def encode_batch(self, batch: Values, outer: Values) -> Iterator[bytes | Values]:
        if self._is_immutable(batch):
            yield batch
        elif (copy := self._copy_batch(batch, _FIRST_COPIES * _COPY_COST)) is not None:
            yield copy
        else:
            yield from super().encode_batch(batch, outer)

    def encode_chunk(self, batch: Values, chunk: Chunk) -> Iterator[bytes | Values]:
        has_long_strings = chunk.size > _COPY_BYTES * sum(map(len, chunk.levels))
        if has_long_strings and (copy := self._copy_batch(batch, inf)) is not None:
            return iter([copy])
        if chunk.has_mutable_record:
            self.links.add_places(batch, places(batch, self.types))
        else:
            self.links.add_levels(batch, chunk.levels)
        return write_chunk(chunk)

    def encode_container(self, container: Any, outer: Values) -> Iterator[bytes | Values]:
        with self.links.inside(container):
            yield from super().encode_container(container, outer)

    def encode_keys(self, keys: Iterable[Any]) -> Iterator[bytes | Values]:
        for batch in batches(keys):
            yield from _KeyEncoder(self.types).encode(batch) if self._has_mutable_key(batch) else [batch]

    def _has_mutable_key(self, keys: Iterable[Any]) -> bool:
        """A record can be a key although it holds a list, in a field that is not compared."""
        has_records = self.types is not None and bool(self.types.records)
        return has_records and self._must_inspect and not self._is_immutable(tuple(keys))

    @property
    def _must_inspect(self) -> bool:
        return self.types is not None and (self._can_take_long or self.types.has_mutable_records)

    def _copy_batch(self, batch: Values, credit: float) -> Values | None:
        self._credit, copied = credit, list[Any]()
        with suppress(_CostlyCopyError):
            copy = tuple([self._copy(each, copied, MAX_DEPTH) for each in batch])
            self.links.add_places(batch, copied)
            return copy
        return None

    def _copy(self, value: Any, copied: list[Any], depth: int) -> Any:
        """Return a copy that no command changes, and add each list and dict to ``copied``."""
        if (kind := type(value)) in SCALARS or (kind not in MUTABLE and self._is_immutable((value,))):
            return value
        self._credit -= _COPY_COST
        if kind not in CONTAINERS or len(value) > CHUNK_ITEMS or self._credit < 0 or not depth:
            raise _CostlyCopyError
        if kind in MAPPINGS and self._has_mutable_key(value):
            raise _CostlyCopyError
        if kind in MUTABLE:
            copied.append(value)
        contents = tuple(value.values() if kind in MAPPINGS else value)
        if kind in MUTABLE and self._is_immutable(contents):
            if contents:
                self._credit += len(contents) * (
                    _SCALAR_COST if type(contents[-1]) in SCALARS else _RECORD_COST
                )
            return value.copy()
        items = [self._copy(each, copied, depth - 1) for each in contents]
        return kind(zip(value, items, strict=True) if kind in MAPPINGS else items)

    def _is_immutable(self, values: Values) -> bool:
        """Return whether no part of any value can change."""
        if values and type(values[0]) in MUTABLE:
            return False
        must_inspect = self._must_inspect
        verdict = self._inspect(values) if must_inspect or self._uninspected > 0 else None
        if verdict is not None or must_inspect:
            return bool(verdict)
        if self._immutable.issuperset(map(type, values)):
            return True  # The hash of a record is slow. If one holds a list after all, ``Encoder`` notices.
        try:
            hash(values)  # Tuples and frozendicts cache it.
        except TypeError:
            return False
        return True

    def _inspect(self, level: Any) -> bool | None:
        """Look at every part of the values, or return None if there are too many.

        That is too slow for a large state. Unlike a hash, it finds a list in a record, and survives a chain of
        tuples that is deep enough to overflow the stack.
        """
        records = {} if self.types is None else self.types.records
        for _ in range(2 * MAX_DEPTH):
            self._uninspected -= len(level)
            kinds = set(map(type, level))
            if not kinds <= self._immutable | {tuple, frozendict}:
                return False
            containers = (
                [] if kinds <= self._immutable else [each for each in level if type(each) in CONTAINERS]
            )
            if sum(map(len, containers)) > CHUNK_ITEMS:
                return None
            inner = get_referents(*containers)
            for kind in kinds & records.keys():
                alike = [each for each in level if type(each) is kind]
                for get in records[kind].getters.values():
                    inner += map(get, alike)
            if not (level := inner):
                return True
            if len(level) > _INSPECTED_ITEMS:
                return None
        raise ValueError(f"it is nested more than {MAX_DEPTH} deep, or contains itself")
