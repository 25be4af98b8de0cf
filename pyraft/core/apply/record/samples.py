"""Detect that edited code gives an old command of a plain ``FSM`` another effect in a replay. FSM thread only.

A release may reword the results of such a class, and its snapshots may be slow, so neither is compared. Instead, the
server sometimes takes a sample: it notes where the state holds a number that the latest command has returned. A replay
with edited source files counts as changed if that command now stores another number there, and returns that number.

For example, a command returns ``{"total": 12}``, and the state then has 12 at ``orders["a"].total``. That path is the
*place*. ``ReplayCheck`` calls ``take`` in the original run, and ``prepare`` and ``is_contradicted`` in a replay.

The search uses only the methods of built-in types, so no code of the application runs. See docs/design/divergence.md.
"""

import re
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any
from zlib import crc32

from ...._util.introspection import is_library
from ....log import Log

type Sample = dict[int, int]
"""Maps each place (a path into the state) to its number, and each module's name to its source, all as checksums."""

_PLACE, _SOURCE = 0b10 << 62, 0b11 << 62
"""The two ranges of a sample's keys. Both are above every log index."""
_MAX_VALUES, _MAX_ITEMS, _MAX_TEXT = 256, 16, 256
"""Limits on the values that one search reads, the items that it takes from a container's end, and a text's length."""
_MAX_SOURCES, _MAX_COMPARED = 32, 64
_BURST, _PAUSE_ENTRIES, _PAUSE_NS = 16, 1024, 10**9
"""The first results after a start are all searched. Later searches are this many entries and nanoseconds apart."""
_WORD = re.compile(r"-?\w(?:[\w.@-]*\w)?")
_NUMBER = re.compile(r"(?!.*\d{9})(?=.*\d)[\w.-]{1,16}")
"""What counts as a *number*: an amount, or a short ID such as ``ord-7`` or ``10.0.0.5``. Times and UUIDs are longer."""
_IMPORT = re.compile(r"^(?:lazy )?(?:from|import) (\.*)([\w.]*)", re.MULTILINE)


class Samples:
    """The samples that one server takes, and those that it compares in its replay.

    Attributes:
        wanted: The samples that predate an edit of the source, by ascending index, until this replay has compared them.
    """

    def __init__(self, fsm: object) -> None:
        self.wanted: dict[int, Sample] = {}
        self._fsm = fsm
        self._modules = _modules_of(type(fsm))
        sources = ((name, _source_of(name)) for name in islice(self._modules, _MAX_SOURCES))
        self._sources = {_SOURCE | _checksum(name): crc32(source) for name, source in sources if source}
        self._taken = self._due_at = self._due_index = 0
        self._before: dict[int, str] | None = None

    def take(self, log: Log, result: object) -> Sample:
        """Return the sample of the command that has just been applied. It is empty unless a sample is due."""
        if log.index < self._due_index or log.appended_at < self._due_at or not self._sources:
            return {}
        self._taken += 1
        if self._taken >= _BURST:
            self._due_index, self._due_at = log.index + _PAUSE_ENTRIES, log.appended_at + _PAUSE_NS
        returned = self._returned(result)
        # The first search skips attributes that hold the result object itself, which may only serve a status page.
        for skipped in (result, None) if returned else ():
            stored = self._stored(log, skipped) or {}
            if found := [(place, _checksum(each)) for place, each in stored.items() if each in returned]:
                return dict(found[:_MAX_ITEMS]) | self._sources
        return {}

    def expect(self, index: int, sample: Sample) -> None:
        """Add a recorded sample to ``wanted`` if a source file has changed since. Only the latest samples stay."""
        if any(sample.get(module, own) != own for module, own in self._sources.items()):
            self.wanted[index] = sample
            if len(self.wanted) > _MAX_COMPARED:
                del self.wanted[next(iter(self.wanted))]

    def prepare(self, log: Log) -> None:
        """Note the numbers in the state before a command in ``wanted``, to ignore those that it leaves unchanged."""
        self._before = self._stored(log)

    def is_contradicted(self, log: Log, result: object) -> bool:
        """Return whether ``log``, a command in ``wanted``, has stored and returned another number than its sample."""
        sample, before, self._before = self.wanted.pop(log.index), self._before, None
        returned = self._returned(result)
        checksums = set(map(_checksum, returned))
        return before is not None and any(
            number != before.get(place) and number in returned and sample[place] not in checksums
            for place, number in (self._stored(log) or {}).items()
            if place in sample
        )

    def _returned(self, result: object) -> set[str]:
        """Return the numbers in a result, including those inside its texts."""
        texts = (self._search(result, []) or {}).values()
        return {number for text in texts for word in _WORD.findall(text) if (number := _number(word))}

    def _stored(self, log: Log, skipped: object = None) -> dict[int, str] | None:
        """Return the numbers in the state by their places, or None if the state cannot be read."""
        words = _WORD.findall(log.data[:_MAX_TEXT].decode(errors="replace"))[:_MAX_ITEMS]
        keys = [*words, *map(str.encode, words), *(int(word) for word in words if word.isdecimal())]
        if (texts := self._search(self._fsm, keys, skipped)) is None:
            return None
        return {_PLACE | place: number for place, text in texts.items() if (number := _number(text))}

    def _search(self, root: object, keys: list[Any], skipped: object = None) -> dict[int, str] | None:
        """Return the plain values nearest to ``root`` as text, by the checksums of their paths, or None on failure.

        A direct part of ``root`` is left out if it is the object ``skipped``.
        """
        found, room = {}, _MAX_VALUES - 1
        queue: deque[tuple[int, object]] = deque([(0, root)])
        try:
            while queue:
                place, value = queue.popleft()
                if (text := _text_of(value)) is not None:
                    found[place] = text
                    continue
                for key, part in islice(self._parts(value, keys), room):
                    if part is not skipped or value is not root:
                        queue.append((_checksum(key, place), part))
                    room -= 1
        except Exception:  # Another thread may be changing a cache, which must not stop the server.
            return None
        return found

    def _parts(self, value: Any, keys: list[Any]) -> Iterator[tuple[object, object]]:
        """Yield the attributes of an object, or the newest items of a container and those that have the ``keys``."""
        kind = type(value)  # isinstance() would ask a proxy for its class.
        if issubclass(kind, dict):
            # A lookup compares keys, so it would call the ``__eq__`` of the application's own type of key.
            key_type = type(next(reversed(dict.keys(value)), None))
            named = [key for key in keys if type(key) is key_type and dict.__contains__(value, key)]
            yield from ((key, dict.get(value, key)) for key in named)
            newest = islice(reversed(dict.items(value)), _MAX_ITEMS)
            yield from (item for item in newest if type(item[0]) in (str, int, bytes))
        elif issubclass(kind, list | tuple):
            base: Any = list if issubclass(kind, list) else tuple
            yield from ((i, base.__getitem__(value, i)) for i in range(base.__len__(value))[-_MAX_ITEMS:])
        elif kind.__module__ in self._modules:
            with suppress(AttributeError):
                yield from dict.items(object.__getattribute__(value, "__dict__"))
            for name, slot in vars(kind).copy().items():
                if type(slot) is MemberDescriptorType:
                    with suppress(AttributeError):  # The slot is empty.
                        yield name, slot.__get__(value)


def _text_of(value: Any) -> str | None:
    """Return the start of a string or the digits of a numeric value, or None for a value of any other type."""
    kind = type(value)
    if kind is str or kind is bytes:
        return str(value[:_MAX_TEXT] if kind is str else value[:_MAX_TEXT].decode(errors="replace"))
    if kind is int:
        return str(value) if value.bit_length() < 64 else ""
    # Arithmetic on a Decimal would set flags in the context that the commands use. A conversion does not.
    is_real = kind is float or (kind.__module__, kind.__name__) == ("decimal", "Decimal")
    return repr(float(value)) if is_real else None


def _number(text: str) -> str:
    """Return the number in a form that is the same for ``5``, ``5.0`` and ``5.00``, or "" if ``text`` is no number."""
    if not _NUMBER.fullmatch(text):
        return ""
    try:
        return repr(float(text) or 0.0)
    except ValueError:
        return text


def _checksum(value: object, seed: int = 0) -> int:
    return crc32(ascii(value[:_MAX_TEXT] if isinstance(value, str | bytes) else value).encode(), seed)


def _modules_of(kind: type) -> dict[str, None]:
    """Return the names of the modules that define ``kind``, and then of those that they import directly."""
    names = dict.fromkeys(base.__module__ for base in kind.__mro__ if not is_library(base.__module__))
    for name in list(names):
        scope = _scope_of(name)
        for value in list(scope.values()):
            if type(value) is ModuleType:
                names[vars(value).get("__name__", "")] = None
            elif issubclass(type(value), type | FunctionType):
                names[str(getattr(value, "__module__", ""))] = None
        # An imported constant does not name its module, so the statements are read too.
        for dots, imported in _IMPORT.findall(_source_of(name).decode(errors="replace")):
            package = str(scope.get("__package__")).rsplit(".", len(dots) - 1)[0] if dots else ""
            names[f"{package}.{imported}".strip(".")] = None
    return {name: None for name in names if not is_library(name)}


def _scope_of(name: str) -> dict[str, Any]:
    module = sys.modules.get(name)
    return vars(module) if type(module) is ModuleType else {}  # A subclass may load itself at any access.


def _source_of(name: str) -> bytes:
    with suppress(OSError):
        if (path := Path(_scope_of(name).get("__file__") or "")).suffix == ".py":
            return path.read_bytes()
    return b""
