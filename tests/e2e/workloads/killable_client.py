"""Client processes that can be killed or paused at any time, and record their results in a journal.

Run as ``python -m tests.e2e.workloads.killable_client KIND SERVERS JOURNAL NAME``. A restarted client appends
to the same journal.
"""

import json
import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pyraft import (
    Client,
    ConflictError,
    LockLostError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
)

TTL = 3.0
TIMEOUT = 60.0
ACCOUNTS = 5
_EXPECTED_ERRORS = (NotAppliedError, OutcomeUnknownError, LockLostError, ReadTimeoutError)


class Journal:
    """A JSON Lines file. A record survives a kill of the process once ``record`` has returned."""

    def __init__(self, path: Path) -> None:
        lines = path.read_text().splitlines() if path.exists() else []
        self.last: dict[str, Any] = json.loads(lines[-1]) if lines else {}
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def record(self, **fields: Any) -> None:
        os.write(self._file, json.dumps(fields).encode() + b"\n")


def process_job(client: Client, journal: Journal, rng: random.Random, name: str) -> None:
    """Take a queue item, check repeatedly that it is still held, and acknowledge it."""
    job = client.queue("mails").take().result()
    assert job is not None
    turn = {"item": job.item.decode(), "attempt": job.attempt, "token": job.token}
    since, end = None, time.monotonic() + rng.choice([0.0, 0.2, 1.0])
    while True:
        now = time.monotonic()
        job.check()
        since = since or now
        journal.record(**turn, since=since, seen=now, was_done=False)
        if now >= end:
            break
        time.sleep(0.02)
    turn |= {"since": since, "seen": now}
    journal.record(**turn, was_done=None)  # If the process dies now, the outcome is unknown.
    job.done().result()
    journal.record(**turn, was_done=True)


def transfer(client: Client, journal: Journal, rng: random.Random, name: str) -> None:
    """Record a transfer in two accounts atomically, provided that neither has changed since it was read."""
    month = int(time.monotonic()) // 10
    keys = [f"accounts/{month}/{number}" for number in rng.sample(range(ACCOUNTS), 2)]
    found = [client.get(key).result() for key in keys]
    id = f"{name}.{time.monotonic_ns()}"
    puts = {
        key: (entry.value if entry else b"") + f"{id} ".encode()
        for key, entry in zip(keys, found, strict=True)
    }
    expect = {key: entry.revision if entry else 0 for key, entry in zip(keys, found, strict=True)}
    journal.record(transfer=id, was_done=None)
    try:
        client.write(puts, expect=expect).result()
    except ConflictError, NotAppliedError:
        journal.record(transfer=id, was_done=False)
    else:
        journal.record(transfer=id, was_done=True)


def follow(client: Client, journal: Journal, rng: random.Random, name: str) -> None:
    """Resume the watch from the last cursor in the journal."""
    with client.watch("followed/", after=journal.last.get("cursor")) as watch:
        for changes in watch:
            puts = {key: [entry.revision, entry.value.decode()] for key, entry in changes.puts.items()}
            journal.record(
                cursor=watch.cursor,
                index=changes.index,
                is_whole=changes.is_full,
                puts=puts,
                deletes=changes.deletes,
            )


PROGRAMS: dict[str, Callable[[Client, Journal, random.Random, str], None]] = {
    "workers": process_job,
    "accounts": transfer,
    "followers": follow,
}


def main(kind: str, servers: str, path: str, name: str) -> None:
    """Repeat the operation for ``kind`` until the process is killed."""
    journal, rng = Journal(Path(path)), random.Random(name)
    client = Client(servers, ttl=TTL, timeout=TIMEOUT)
    while True:
        try:
            PROGRAMS[kind](client, journal, rng, name)
        except _EXPECTED_ERRORS:
            pass


if __name__ == "__main__":
    main(*sys.argv[1:])
