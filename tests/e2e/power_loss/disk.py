"""A model of Linux's page cache above a disk, which tells what a power cut can leave of a trace.

A *tree* is the bytes of a file, or a dict from names to trees.
"""

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.e2e.power_loss.recorder import Kind, Record

PAGE = 4096
SECTOR = 512

Tree = bytes | dict[str, "Tree"]


class Loss(NamedTuple):
    """Each unsynced size, directory change and piece of ``unit`` bytes survives with probability ``survival``."""

    survival: float
    unit: int = PAGE


def _resize(content: bytearray, size: int) -> None:
    content[size:] = bytes(max(0, size - len(content)))


def _overwrite(content: bytearray, offset: int, data: bytes) -> None:
    """Write the part of ``data`` that lies within ``content``."""
    data = data[: max(0, len(content) - offset)]
    content[offset : offset + len(data)] = data


class File:
    def __init__(self, content: bytes = b"") -> None:
        self.cached = bytearray(content)
        self.stored = bytearray(content)
        self.sizes: list[int] = []
        """The sizes since the last sync."""
        self.dirty: dict[int, list[bytes]] = {}
        """The unsynced versions of each page, by offset. The kernel may have written any of them."""
        self.dropped: set[int] = set()
        """The offsets of the pages that a failed sync has kept from the disk."""

    def write(self, offset: int, data: bytes) -> None:
        end = offset + len(data)
        if end > len(self.cached):
            self.truncate(end)
        self.cached[offset:end] = data
        for page in range(offset - offset % PAGE, end, PAGE):
            self.dirty.setdefault(page, []).append(bytes(self.cached[page : page + PAGE]))

    def truncate(self, size: int) -> None:
        if size < len(self.cached):
            self.dropped = {page for page in self.dropped if page < size}
            self.dirty = {
                page: [version[: size - page] for version in versions]
                for page, versions in self.dirty.items()
                if page < size
            }
        _resize(self.cached, size)
        self.sizes.append(size)

    def sync(self, record: Record) -> None:
        for size in self.sizes:
            _resize(self.stored, size)
        self.sizes.clear()
        for page in self._covered(record):
            _overwrite(self.stored, page, self.dirty.pop(page)[-1])
            self.dropped.discard(page)

    def fail_sync(self, record: Record) -> None:
        """Mark the pages clean. They stay readable, but no sync stores them until they are written again."""
        for page in self._covered(record):
            del self.dirty[page]
            self.dropped.add(page)

    def _covered(self, sync: Record) -> list[int]:
        return [page for page in self.dirty if not sync.length or -PAGE < page - sync.offset < sync.length]

    def cut(self, loss: Loss, random: Random) -> Tree:
        content, sizes = self.stored.copy(), self.sizes.copy()
        while sizes and random.random() >= loss.survival:
            del sizes[random.randrange(len(sizes)) :]
        for size in sizes:
            _resize(content, size)
        for page, versions in self.dirty.items():
            for start in range(0, PAGE, loss.unit):
                if random.random() < loss.survival:
                    version = versions[-1] if random.random() < loss.survival else random.choice(versions)
                    _overwrite(content, page + start, version[start : start + loss.unit])
        return bytes(content)

    def visible(self) -> Tree:
        return bytes(self.cached)


class Directory:
    def __init__(self, tree: dict[str, Tree]) -> None:
        self.cached = {
            name: Directory(child) if isinstance(child, dict) else File(child) for name, child in tree.items()
        }
        self.stored = dict(self.cached)
        self.changes: list[dict[str, File | Directory | None]] = []
        """The unsynced changes. Each is atomic, but POSIX promises no order among them."""

    def change(self, entries: dict[str, File | Directory | None]) -> None:
        self.cached = {name: node for name, node in (self.cached | entries).items() if node}
        self.changes.append(entries)

    def sync(self, record: Record) -> None:
        self.stored = dict(self.cached)
        self.changes.clear()

    def fail_sync(self, record: Record) -> None:
        """Leave the changes unsynced. A journaling file system does not drop them and carry on."""

    def cut(self, loss: Loss, random: Random) -> Tree:
        entries = dict(self.stored)
        for change in self.changes:
            if random.random() < loss.survival:
                entries |= change
        return {name: node.cut(loss, random) for name, node in entries.items() if node}

    def visible(self) -> Tree:
        return {name: node.visible() for name, node in self.cached.items()}


class Disk(Directory):
    """The recorded directory. The tree from which it starts is durable."""

    def play(self, record: Record) -> None:
        parent, _, name = record.path.rpartition("/")
        match record.kind:
            case Kind.WRITE if record.data:
                self._find(record.path).write(record.offset, record.data)
            case Kind.TRUNCATE:
                self._find(record.path).truncate(record.offset)
            case Kind.SYNC:
                self._find(record.path).sync(record)
            case Kind.FAILED_SYNC:
                self._find(record.path).fail_sync(record)
            case Kind.CREATE:
                self._find(parent).change({name: File()})
            case Kind.MKDIR:
                self._find(parent).change({name: Directory({})})
            case Kind.REMOVE:
                self._find(parent).change({name: None})
            case Kind.RENAME:
                source = record.data.decode()
                old_parent, _, old_name = source.rpartition("/")
                assert old_parent == parent, f"the model lacks renames between directories: {record}"
                self._find(parent).change({old_name: None, name: self._find(source)})

    def has_dropped_pages(self, path: str) -> bool:
        """Return whether a file at or below ``path`` has pages that a failed sync has kept from the disk."""
        node = self._find(path)
        if isinstance(node, File):
            return bool(node.dropped)
        return any(self.has_dropped_pages(f"{path}/{name}") for name in node.cached)

    def _find(self, path: str) -> File | Directory:
        node = self
        for name in path.split("/")[1:]:
            node = node.cached[name]
        return node


def read_tree(path: Path) -> Tree:
    if not path.is_dir():
        return path.read_bytes()
    return {child.name: read_tree(child) for child in path.iterdir() if not child.is_socket()}


def write_tree(path: Path, tree: Tree) -> None:
    if isinstance(tree, bytes):
        path.write_bytes(tree)
        return
    path.mkdir()
    for name, child in tree.items():
        write_tree(path / name, child)


def differences(first: Tree | None, second: Tree | None, path: str = "") -> Iterator[str]:
    """Yield the paths that differ, except for the lock tables that LMDB and SQLite write through mmap."""
    if isinstance(first, dict) and isinstance(second, dict):
        for name in sorted(first | second):
            yield from differences(first.get(name), second.get(name), f"{path}/{name}")
    elif first != second and not path.endswith(("/lock.mdb", "-shm")):
        yield path
