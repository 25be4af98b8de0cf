"""Thread helpers that capture the return value or exception of a function."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from pyraft import Raft, RaftFuture
from pyraft.runtime.threads import ThreadRuntime
from tests.support.clusters import WAIT_TIMEOUT


def in_thread(run: Callable[[], Any]) -> Callable[[], Any]:
    """Start ``run`` on a new thread. Return a function that joins it and returns the result or exception."""
    outcome: list[Any] = []
    thread = threading.Thread(target=_capture_outcome(run, outcome), daemon=True)
    thread.start()

    def joined() -> Any:
        thread.join(WAIT_TIMEOUT)
        assert outcome, "the thread did not finish in time"
        return outcome[0]

    return joined


def in_loop(run: Callable[..., Any]) -> Callable[..., Any]:
    """Turn a coroutine function into a plain function that runs it on a new event loop."""

    @wraps(run)
    def plain(*arguments: Any, **options: Any) -> Any:
        return asyncio.run(asyncio.wait_for(run(*arguments, **options), WAIT_TIMEOUT))

    return plain


def on_pyraft_thread(run: Callable[[], Any]) -> Any:
    """Call ``run`` on a pyraft runtime thread and return its result or exception."""
    outcome: list[Any] = []
    assert ThreadRuntime().spawn("pyraft-n1-fsm", _capture_outcome(run, outcome)).join(WAIT_TIMEOUT)
    return outcome[0]


@contextmanager
def held_notify_thread(raft: Raft) -> Iterator[None]:
    """Keep the notify thread of ``raft`` in a callback until the block ends."""
    inside, gate = threading.Event(), threading.Event()

    def block(_: object) -> None:
        inside.set()
        gate.wait(WAIT_TIMEOUT)

    future = RaftFuture[None](raft._runtime)
    future.add_done_callback(block)
    raft._node.context.notifier.resolve(future)
    try:
        assert inside.wait(WAIT_TIMEOUT)
        yield
    finally:
        gate.set()


def _capture_outcome(run: Callable[[], Any], outcome: list[Any]) -> Callable[[], None]:
    def keep() -> None:
        try:
            outcome.append(run())
        except BaseException as error:
            outcome.append(error)

    return keep
