"""Apply logs with whichever release of pyraft is on the path, and report every result and snapshot.

    PYTHONPATH=CHECKOUT python tests/released/replay.py < jobs.msgpack > outcomes.msgpack

This module may use only what release 3a9a34c has.
"""

import io
import random
import sys

import msgpack

from pyraft import CommandFailedError, ConflictError, Log, Replicated, Sessions, Store, command
from pyraft.store import pack_answer


class Ledger(Replicated):
    def __init__(self):
        self.values = {}
        self.history = []

    @command
    def put(self, key, value=None):
        self.values[key] = value
        self.history = [*self.history[-3:], (key, {len(self.values)})]
        return self.values

    @command
    def fail(self, how):
        self.history.append(how)
        if how == 0:
            self.values = object()
        if how == 1:
            return {1}
        raise [ValueError("é" * 3000), ConflictError({("a",): 1}), CommandFailedError("Mine", "no")][how % 3]


FACTORIES = {
    "store": Store,
    "sessions-store": lambda: Sessions(Store()),
    "sessions-replicated": lambda: Sessions(Ledger()),
}


def snapshot_bytes(fsm):
    captured = fsm.snapshot()
    if isinstance(captured, bytes):
        return captured
    sink = io.BytesIO()
    captured.persist(sink)
    return sink.getvalue()


def apply(fsm, logs):
    """Apply ``logs`` as one batch if ``fsm`` supports that, and return the encoded results."""
    if hasattr(fsm, "apply_batch"):
        results = fsm.apply_batch(logs)
    else:
        results = []
        for log in logs:
            try:
                results.append(fsm.apply(log))
            except Exception as error:
                results.append(error)
    # Only results that are already encoded are replicated state. The text of other errors may change.
    return [
        type(result).__name__ if isinstance(result, Exception) else pack_answer(result) for result in results
    ]


def replay(kind, entries, seed):
    """Return the results of ``entries``, with a snapshot after every tenth entry.

    ``seed`` decides the batch boundaries, and the snapshots from which a new state machine continues.
    """
    rng, fsm, outcomes = random.Random(seed), FACTORIES[kind](), []
    logs = [Log(index, term, data=data, extensions=extension) for index, term, data, extension in entries]
    for start in range(0, len(logs), 10):
        pending = logs[start : start + 10]
        while pending:
            size = rng.randint(1, 10)
            outcomes += apply(fsm, pending[:size])
            pending = pending[size:]
        outcomes.append(snapshot_bytes(fsm))
        if rng.random() < 0.3:
            fsm = FACTORIES[kind]()
            fsm.restore(io.BytesIO(outcomes[-1]))
    return outcomes


if __name__ == "__main__":
    jobs = msgpack.unpackb(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgpack.packb([replay(*job) for job in jobs]))
