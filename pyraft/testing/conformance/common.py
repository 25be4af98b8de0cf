"""The bytes of a state that a state machine has captured, without a store of snapshots.

Call user code in a process of its own, which can differ in everything, and end at any moment.

What is called there must be found by its name: a function or class at the top of a module other
than the program itself.

Any value as text, the same text wherever and in whatever order equal values were built.

``repr`` will not do: it shows addresses, and a set in the order of its hashes.
"""

from __future__ import annotations

import datetime
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from enum import Enum
from functools import reduce
from pathlib import Path
from typing import Any

from ...fsm import FSMSnapshot
from ...snapshots.base import SnapshotSink

_TIMEOUT = 120.0  # seconds
_INSIDE = "PYRAFT_TESTING_INSIDE_A_PROCESS"
_PROGRAM = "from pyraft.testing.conformance.common import _live; _live()"

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_ATOMS = (int, float, complex, str, bytes, bytearray, type(None), Enum)
_DEEP = 60


class _Broken(Exception):
    """A promise is broken; the text says what was seen."""


@contextmanager
def checking(subject: str, promise: Callable[..., None]) -> Iterator[None]:
    """Turn any error in the block into an AssertionError that names ``promise`` and quotes its docstring."""
    try:
        yield
    except Exception as error:
        finding = str(error) if isinstance(error, _Broken) else f"it raised {error!r}"
        reason = " ".join((promise.__doc__ or "").split())
        raise AssertionError(
            f"the {subject} breaks the promise {promise.__name__}: {finding}. Promised: {reason}"
        ) from error


class MemorySink(SnapshotSink):
    """Keeps what is written; has nothing that a SnapshotSink does not promise."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.is_closed = self.is_cancelled = False

    @property
    def id(self) -> str:
        return "in memory"

    def write(self, data: bytes) -> int:
        if self.is_closed or self.is_cancelled:
            raise ValueError("write() after close() or cancel()")
        if not isinstance(data, bytes | bytearray | memoryview):
            raise TypeError(f"write() takes bytes, not {type(data).__name__}")
        self.data += data
        return len(data)

    def close(self) -> None:
        self.is_closed = not self.is_cancelled

    def cancel(self) -> None:
        self.is_cancelled = not self.is_closed


def captured_bytes(captured: Any) -> bytes:
    """What ``FSM.snapshot`` returned, as bytes; an FSMSnapshot is persisted, here, and released."""
    if not isinstance(captured, FSMSnapshot):
        return bytes(captured)
    sink = MemorySink()
    try:
        captured.persist(sink)
    finally:
        captured.release()
    return bytes(sink.data)


class NotReachable(Exception):
    """The function cannot be named or imported in another process; the text says why."""


def call_elsewhere(
    work: Callable[[Callable[[], Any], Any], Any],
    user_code: Any,
    argument: Any,
    environment: Mapping[str, str] | None = None,
) -> Any:
    """``work(load, argument)`` in a new process, where ``load()`` imports ``user_code``.

    The process ends at once afterwards, without closing or flushing anything.

    Args:
        work: a function of pyraft.testing, which runs before any user code is imported.
        argument: for ``work``, and its answer: what JSON can carry.

    Raises:
        NotReachable: ``user_code`` cannot be named or imported there, or this is such a process.
        RuntimeError: the process failed.
    """
    if os.environ.get(_INSIDE):
        raise NotReachable("this is such a process already")
    order = {
        "path": [os.path.abspath(entry) for entry in sys.path],
        "work": _name_of(work),
        "user_code": _name_of(user_code),
        "argument": argument,
    }
    package = str(Path(__file__).parents[3])
    path = os.pathsep.join(filter(None, [package, os.environ.get("PYTHONPATH", "")]))
    try:
        done = subprocess.run(  # noqa: S603  (this interpreter, this package)
            [sys.executable, "-c", _PROGRAM],
            input=json.dumps(order),
            env={**os.environ, **(environment or {}), "PYTHONPATH": path, _INSIDE: "1"},
            capture_output=True,
            text=True,
            timeout=_TIMEOUT,
        )
    except subprocess.TimeoutExpired as late:
        raise RuntimeError(f"a process of its own was not done after {_TIMEOUT:g} s") from late
    if done.returncode != 0:
        raise RuntimeError(f"a process of its own ended with {done.returncode}: {done.stderr[-2000:]}")
    answer = json.loads(done.stdout)
    if "unreachable" in answer:
        raise NotReachable(answer["unreachable"])
    return answer["answer"]


def _name_of(value: Any) -> tuple[str, str]:
    module, name = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
    if not isinstance(module, str) or not isinstance(name, str) or module == "__main__":
        raise NotReachable(f"{value!r} has no name in a module that can be imported")
    found: Any = sys.modules.get(module)
    with suppress(AttributeError):
        found = reduce(getattr, name.split("."), found)
    if found is not value:
        raise NotReachable(f"{module}.{name} is not {value!r}: define it at the top of a module")
    return module, name


class _Unreachable(Exception):
    pass


def _live() -> None:
    """The life of the other process: an order on standard input, an answer on standard output."""
    answer_to = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what user code prints is no answer
    order = json.load(sys.stdin)
    sys.path[:] = order["path"]

    def load() -> Any:
        module, name = order["user_code"]
        try:
            return _import(module, name)
        except Exception as error:
            raise _Unreachable(f"{module}.{name} cannot be imported there: {error!r}") from error

    try:
        answer = {"answer": _import(*order["work"])(load, order["argument"])}
    except _Unreachable as error:
        answer = {"unreachable": str(error)}
    json.dump(answer, answer_to)
    answer_to.flush()
    os._exit(0)


def _import(module: str, name: str) -> Any:
    __import__(module)
    return reduce(getattr, name.split("."), sys.modules[module])


def describe(value: Any, depth: int = 0) -> str:
    """``value`` as text: equal for equal content, whatever the order of sets and dicts.

    An object without a ``repr`` of its own is described by its attributes, an exception by its
    arguments, and what has neither (a lock, a generator) by its type alone.
    """
    if depth > _DEEP:
        return "…"  # it contains itself
    if isinstance(value, _ATOMS):
        return repr(value)
    deeper = depth + 1
    name = type(value).__name__
    if isinstance(value, list | tuple):
        return f"{name}({', '.join(describe(item, deeper) for item in value)})"
    if isinstance(value, Set):
        return f"{name}({', '.join(sorted(describe(item, deeper) for item in value))})"
    if isinstance(value, Mapping):
        items = (f"{describe(key, deeper)}: {describe(item, deeper)}" for key, item in value.items())
        return f"{name}({', '.join(sorted(items))})"
    if isinstance(value, datetime.date | datetime.time):
        return f"{name}({value.isoformat()})"
    if isinstance(value, BaseException):
        return f"{name}{describe(value.args, deeper)}"
    if getattr(type(value), "__repr__", None) is object.__repr__:
        return f"{name}{describe(_attributes(value), deeper)}"
    return _ADDRESS.sub("", repr(value))


def _attributes(value: Any) -> dict[str, Any]:
    found = dict(getattr(value, "__dict__", {}))
    for kind in type(value).__mro__:
        slots = getattr(kind, "__slots__", ())
        for slot in [slots] if isinstance(slots, str) else slots:
            if slot not in ("__dict__", "__weakref__") and hasattr(value, slot):
                found[slot] = getattr(value, slot)
    return found


def short(text: str, limit: int = 160) -> str:
    """``text``, or its beginning and its length."""
    return text if len(text) <= limit else f"{text[:limit]}… ({len(text)} characters)"
