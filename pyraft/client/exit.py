"""Flush the writes and end the sessions of clients that are still open when the interpreter exits.

A client's threads are daemon threads, so its pending writes would otherwise be dropped, and its locks would
stay held until the session expires. The clients are not closed, because that would raise exceptions in the
application's own daemon threads.
"""

import atexit
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Protocol
from weakref import ref
lazy from multiprocessing.util import Finalize

lazy from ..runtime import Runtime

Wait = Callable[[], str]
"""A function that waits for a flush or a session close. It returns a warning, or an empty string on success."""


class OpenClient(Protocol):
    """The part of a client's context that the exit hooks use."""

    runtime: Runtime

    def start_flush(self) -> Wait:
        """Return a function that waits for the pending writes."""

    def start_exit(self) -> Wait:
        """Start closing the session, and return a function that waits for that."""


# Unlike a WeakSet, a plain set can be copied atomically while other threads change it.
_contexts: set[ref[OpenClient]] = set()


def register(context: OpenClient) -> None:
    """Flush the client's writes and end its session at exit, unless ``unregister`` is called first."""
    _contexts.add(ref(context, _contexts.discard))
    _install_hooks(os.getpid())


def unregister(context: OpenClient) -> None:
    """Forget a client that has finished closing."""
    _contexts.discard(ref(context))


@cache
def _install_hooks(pid: int) -> None:
    """Install the exit hooks once per process. ``pid`` is only the cache key, which differs after a fork."""
    atexit.register(_ExitHook().run)
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        # A forked worker exits without running atexit handlers. Its other threads may still be running at
        # this point, so their locks must not be released.
        Finalize(None, _flush, exitpriority=0)


class _ExitHook:
    """An ``atexit`` handler that flushes when it is called, and ends the sessions after the last handler.

    The application's handlers may run later than this one and still use a client. ``atexit`` drops its
    references only after it has called all handlers, so ``__del__`` runs last.
    """

    _has_run = False

    def run(self) -> None:
        _flush()
        self._has_run = True

    def __del__(self) -> None:
        if self._has_run:
            _flush()
            _wait_for_all([context.start_exit() for context in _open_contexts()])


def _open_contexts() -> list[OpenClient]:
    """Return the open clients, except those that a forked child inherited from its parent."""
    contexts = [reference() for reference in _contexts.copy()]
    return [context for context in contexts if context is not None and not context.runtime.is_forked()]


def _flush() -> None:
    _wait_for_all([context.start_flush() for context in _open_contexts()])


def _wait_for_all(waits: list[Wait]) -> None:
    """Wait for steps that were all started beforehand, so that their timeouts overlap."""
    for wait in waits:
        if (problem := wait()) and sys.stderr is not None:
            with suppress(OSError, ValueError):  # Logging may already be shut down, so write directly.
                print(f"pyraft: {problem}", file=sys.stderr, flush=True)
