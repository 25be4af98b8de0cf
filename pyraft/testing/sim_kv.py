"""The simulator's built-in key-value state machines, with their model and command helpers."""

import hashlib
import json
import os
import random
from collections.abc import Hashable, Mapping
from functools import lru_cache
from json.encoder import encode_basestring_ascii
from pathlib import Path
from typing import Any, BinaryIO

from ..fsm import FSM, OnDiskFSM
from ..log import Log
from ..store._sessions.sessions import Sessions


class CommandRefused(Exception):
    """An error that a fault makes the state machine raise for a command, identically on every server.

    Attributes:
        command: The bytes of the command.
        has_applied: Whether the command was applied before the error was raised.
    """

    def __init__(self, command: bytes, has_applied: bool) -> None:
        super().__init__(f"{command!r} {'was applied, and then ' if has_applied else ''}failed")
        self.command = command
        self.has_applied = has_applied


@lru_cache(maxsize=4096)
def _decode_command(command: bytes) -> tuple[str, tuple[str, ...]]:
    """Decode a command into ``(key, operation)``. Cached, because every server applies each command."""
    key, operation = json.loads(command)
    return key, tuple(operation)


def _apply(data: dict[str, str], log: Log) -> Any:
    key, operation = _decode_command(bytes(log.data))
    state, result = _MODEL.step(data.get(key), operation)
    if state is not None:
        data[key] = state
    return result


class KvFsm(FSM):
    """A state machine that maps strings to strings, with get, put, append and cas (compare-and-set) commands."""

    def __init__(self) -> None:
        self.data: dict[str, str] = {}

    def apply(self, log: Log) -> Any:
        return _apply(self.data, log)

    def snapshot(self) -> bytes:
        return json.dumps(self.data, sort_keys=True).encode()

    def restore(self, source: BinaryIO) -> None:
        self.data = json.loads(source.read())

    def digest(self) -> bytes:
        """Return a hash of the keys and values."""
        return hashlib.sha256(json.dumps(self.data, sort_keys=True).encode()).digest()


class OnDiskKvFsm(KvFsm, OnDiskFSM):
    """A ``KvFsm`` that keeps its state in a file. Readers of ``data`` see only what is committed."""

    def open(self, directory: str) -> Mapping[bytes, bytes]:
        self._file = Path(directory, "state.json")
        stored: Any = json.loads(self._file.read_bytes()) if self._file.exists() else ({}, {})
        self.data = stored[0]
        self._uncommitted = dict(self.data)
        self._metadata: dict[str, str] = stored[1]  # in hexadecimal
        return {bytes.fromhex(key): bytes.fromhex(value) for key, value in self._metadata.items()}

    def apply(self, log: Log) -> Any:
        return _apply(self._uncommitted, log)

    def restore(self, source: BinaryIO) -> None:
        self._uncommitted, self._metadata = json.loads(source.read()), {}

    def commit(self, metadata: Mapping[bytes, bytes | None]) -> None:
        for key, value in metadata.items():
            if value is None:
                self._metadata.pop(key.hex(), None)
            else:
                self._metadata[key.hex()] = value.hex()
        self.data = dict(self._uncommitted)
        # A simulated crash cannot interrupt this write. Truncating the file would make ext4 flush it, so the
        # old content is overwritten and padded instead.
        file = os.open(self._file, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(file, json.dumps((self.data, self._metadata)).encode().ljust(os.fstat(file).st_size))
        finally:
            os.close(file)

    def sync(self) -> None:
        """Do nothing, because the simulator decides what a power loss keeps."""

    def close(self) -> None:
        """Do nothing, because only ``commit`` touches the file."""


def on_disk_with_sessions() -> FSM:
    """Return the state machine of the on-disk workload."""
    return Sessions(OnDiskKvFsm())


def kv_inside(fsm: FSM | None) -> KvFsm | None:
    """Return the ``KvFsm`` that ``fsm`` is or wraps, or None. Return None too if ``Sessions`` has added a ``Store``."""
    inner = fsm.fsm if isinstance(fsm, Sessions) and fsm.store is None else fsm
    return inner if isinstance(inner, KvFsm) else None


class KvModel:
    """The sequential model of a single ``KvFsm`` key. The state is the key's value, or None."""

    def initial(self) -> Hashable:
        """Return the state before any operation."""
        return None

    def step(self, state: Any, input: Any) -> tuple[Any, Any]:
        """Apply one operation to ``state``, as ``Model.step`` specifies."""
        match input:
            case ("put", value):
                return value, state
            case ("append", value):
                text = (state or "") + value
                return text, text
            case ("cas", expected, value):
                return (value, True) if state == expected else (state, False)
            case ("restore", value):  # models a user restore; never sent as a command
                return value, None
            case _:
                return state, state


_MODEL = KvModel()


def encode_command(key: str, operation: tuple[str, ...]) -> bytes:
    """Encode an operation on ``key``, such as ``("put", "blue")``, as a ``KvFsm`` command."""
    # Produces the same bytes as json.dumps in a third of the time.
    fields = ", ".join(map(encode_basestring_ascii, operation))
    return f"[{encode_basestring_ascii(key)}, [{fields}]]".encode()


def draw_operation(rng: random.Random, name: str, known: str | None) -> tuple[str, ...]:
    """Draw a random ``KvFsm`` operation.

    Args:
        rng: The source of randomness.
        name: A unique string, used as the value to write.
        known: A value that the key may have, used as the expected value of a compare-and-set.
    """
    kind = rng.random()
    if kind < 0.4:
        return ("get",)
    if kind < 0.7:
        return ("put", name)
    if kind < 0.85:
        return ("append", "+" + name) if known is None or len(known) < 80 else ("put", name)
    return ("cas", known or "", name)
