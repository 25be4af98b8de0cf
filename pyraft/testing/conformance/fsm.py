"""Other worlds for a state machine: another clock, another chance, another process.

What a state machine answers must not depend on them.  In this process only the calling thread
sees another clock.  In a process of its own everything differs: clock, time zone, hash seed,
random numbers; that needs a factory which can be found there by its name.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from types import ModuleType
from typing import Any

from ...fsm import FSM, BatchingFSM, FSMSnapshot
from ...log import Log
from .common import MemorySink, _Broken, call_elsewhere, describe, short

FsmFactory = Callable[[], FSM]

_FIRST_INDEX = 3  # a log begins with a configuration and the first leader's entry
_APPENDED_AT = 1_700_000_000_000_000_000
_DAYS = 400.25  # another year, another day, another time of day
_CLOCKS = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")


@contextmanager
def other_clock_and_chance(modules: Sequence[ModuleType]) -> Iterator[None]:
    """The calling thread sees ``time`` 400 days ahead, and the rest of ``random``'s numbers.

    ``modules``: where the functions may be known by names of their own (``from time import time``).
    """
    state = random.getstate()
    shifted = {getattr(time, name): _ahead(name, threading.get_ident()) for name in _CLOCKS}
    changed: list[tuple[ModuleType, str, Any]] = []
    try:
        random.seed()
        for module in (time, *modules):
            for name, value in list(vars(module).items()):
                if callable(value) and getattr(value, "__module__", "") == "time" and value in shifted:
                    changed.append((module, name, value))
                    setattr(module, name, shifted[value])
        yield
    finally:
        for module, name, value in changed:
            setattr(module, name, value)
        random.setstate(state)


def _ahead(name: str, thread: int | None) -> Callable[[], float]:
    """The clock ``name`` of the time module, ahead for one thread; for all if that is None."""
    original = getattr(time, name)
    seconds = int(_DAYS * 86400)
    by = seconds * 1_000_000_000 if name.endswith("_ns") else seconds

    def clock() -> float:
        ahead = thread is None or threading.get_ident() == thread
        return original() + by if ahead else original()  # type: ignore[no-any-return]

    return clock


# ── another process ──


def live_elsewhere(
    factory: Callable[[], Any], commands: Sequence[tuple[bytes, bytes]], hash_seed: int
) -> tuple[list[str], bytes]:
    """What ``factory``'s state machine answers in a process of its own, and its snapshot at the end.

    Args:
        commands: data and extensions of each entry.

    Raises:
        NotReachable: the factory cannot be named or imported there.
        RuntimeError: the process failed otherwise.
    """
    environment = {"PYTHONHASHSEED": str(hash_seed), "TZ": "AAA-14" if hash_seed % 2 else "ZZZ+11"}
    texts = [[part.hex() for part in command] for command in commands]
    outcomes, snapshot = call_elsewhere(_replay_elsewhere, factory, texts, environment)
    return outcomes, bytes.fromhex(snapshot)


def _replay_elsewhere(load: Callable[[], Any], commands: list[list[str]]) -> tuple[list[str], str]:
    _shift_every_clock()
    entries = [Log(data=bytes.fromhex(data), extensions=bytes.fromhex(more)) for data, more in commands]
    outcomes, snapshot = replay(load(), entries)
    return outcomes, snapshot.hex()


def _shift_every_clock() -> None:
    """Before user code is imported, so that it finds nothing else."""
    import datetime

    original = datetime.datetime
    for name in _CLOCKS:
        setattr(time, name, _ahead(name, None))

    class Meta(type):
        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

    class Shifted(original, metaclass=Meta):  # type: ignore[misc, valid-type]
        @classmethod
        def now(cls, tz: Any = None) -> Any:
            return original.now(tz) + timedelta(days=_DAYS)

        @classmethod
        def utcnow(cls) -> Any:
            return original.now(datetime.UTC).replace(tzinfo=None) + timedelta(days=_DAYS)

        today = now

    Shifted.__name__ = Shifted.__qualname__ = "datetime"
    Shifted.__module__ = "datetime"
    datetime.datetime = Shifted  # type: ignore[misc]


def replay(factory: FsmFactory, commands: Sequence[bytes | Log]) -> tuple[list[str], bytes]:
    """What a new state machine does with each command, as text, and its snapshot at the end."""
    fsm = factory()
    return _feed(fsm, _logs_of(commands)), _persisted(fsm.snapshot())


def _logs_of(commands: Sequence[bytes | Log]) -> list[Log]:
    """Commands as entries: with gaps in the indexes where a new leader's entry is, and rising terms."""
    return [
        Log(
            index=_FIRST_INDEX + number + number // 7,
            term=1 + number // 7,
            data=data,
            extensions=extensions,
            appended_at=_APPENDED_AT + number * 1_000_000_007,
        )
        for number, (data, extensions) in enumerate(map(_parts, commands))
    ]


def _parts(command: bytes | Log) -> tuple[bytes, bytes]:
    return (command.data, command.extensions) if isinstance(command, Log) else (command, b"")


def _feed(fsm: FSM, logs: Sequence[Log]) -> list[str]:
    """Apply one by one; what became of each, as text."""
    return [_outcome(*_apply(fsm, log)) for log in logs]


def _apply(fsm: FSM, log: Log) -> tuple[str, Any]:
    if isinstance(fsm, BatchingFSM):
        return _sorted_out(fsm, log, _batch(fsm, [log])[0])
    try:
        result = fsm.apply(log)
    except BaseException as error:
        return _refused(fsm, log, error)
    return "returned", result


def _sorted_out(fsm: FSM, log: Log, result: Any) -> tuple[str, Any]:
    return _refused(fsm, log, result) if isinstance(result, BaseException) else ("returned", result)


def _batch(fsm: BatchingFSM, logs: Sequence[Log]) -> Sequence[Any]:
    try:
        results = fsm.apply_batch(logs)
        count = len(results)
    except BaseException as error:
        raise _Stops(
            f"apply_batch() raised {error!r} for {[short(repr(log.data), 60) for log in logs[:3]]}"
        ) from error
    if count != len(logs):
        raise _Stops(f"apply_batch() was given {len(logs)} commands and returned {count} results")
    return results


def _refused(fsm: FSM, log: Log, error: BaseException) -> tuple[str, Any]:
    if not isinstance(error, Exception):
        raise _Stops(
            f"apply() raised {error!r}, which is no Exception, for {short(repr(log.data))}"
        ) from error
    try:
        fatal = fsm.is_fatal(error)
    except BaseException as raised:
        raise _Stops(f"is_fatal({error!r}) raised {raised!r}") from raised
    if fatal:
        raise _Stops(
            f"apply() raised {error!r} for {short(repr(log.data))}, and is_fatal() is true of it"
        ) from error
    return "raised", error


class _Stops(_Broken):
    """A command would stop the server."""


def _outcome(what: str, value: Any) -> str:
    return f"{what} {describe(value)}"


def _on_another_thread(function: Callable[[], Any]) -> Any:
    outcome: list[tuple[Any, BaseException | None]] = []

    def run() -> None:
        try:
            outcome.append((function(), None))
        except BaseException as error:
            outcome.append((None, error))

    thread = threading.Thread(target=run, name="check-fsm")
    thread.start()
    thread.join()
    value, error = outcome[0]
    if error is not None:
        raise error
    return value


def _persisted(captured: Any) -> bytes:
    """The bytes of what ``snapshot`` returned; an FSMSnapshot is persisted and released."""
    if isinstance(captured, bytes):
        return captured
    if not isinstance(captured, FSMSnapshot):
        raise _Broken(
            f"snapshot() returned {short(repr(captured))}, which is neither bytes nor an FSMSnapshot"
        )
    sink = MemorySink()
    try:
        _on_another_thread(lambda: captured.persist(sink))
    except Exception as error:
        raise _Broken(f"persist() raised {error!r}") from error
    finally:
        captured.release()
    if sink.is_cancelled:
        raise _Broken("persist() cancelled the sink and raised nothing")
    return bytes(sink.data)
