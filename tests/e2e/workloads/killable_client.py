"""Programs that are killed and frozen at any moment.  What they were told, and when, is in their journals.

``python -m tests.e2e.workloads.killable_client KIND SERVERS JOURNAL NAME``;
the next life of a program has the same journal.
"""

from __future__ import annotations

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
PATIENCE = 60.0
ACCOUNTS = 5
_TROUBLE = (NotAppliedError, OutcomeUnknownError, LockLostError, ReadTimeoutError)


class Journal:
    """Lines of JSON, each of which is there when ``note`` returns, even if we are killed then."""

    def __init__(self, path: Path) -> None:
        lines = path.read_text().splitlines() if path.exists() else []
        self.last: dict[str, Any] = json.loads(lines[-1]) if lines else {}
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def note(self, **fields: Any) -> None:
        os.write(self._file, json.dumps(fields).encode() + b"\n")


def work_off(client: Client, journal: Journal, rng: random.Random, name: str) -> None:
    """Take an item, look again and again whether it is still ours, and say that it is done."""
    job = client.queue("mails").take().result()
    assert job is not None
    turn = {"item": job.item.decode(), "attempt": job.attempt, "token": job.token}
    since, end = None, time.monotonic() + rng.choice([0.0, 0.2, 1.0])
    while True:
        now = time.monotonic()
        job.check()
        since = since or now
        journal.note(**turn, since=since, seen=now, was_done=False)
        if now >= end:
            break
        time.sleep(0.02)
    turn |= {"since": since, "seen": now}
    journal.note(**turn, was_done=None)  # from here on nobody knows, if we do not come back
    job.done().result()
    journal.note(**turn, was_done=True)


def transfer(client: Client, journal: Journal, rng: random.Random, name: str) -> None:
    """Note a transfer in two accounts at once, if neither has changed since we read it."""
    month = int(time.monotonic()) // 10
    keys = [f"accounts/{month}/{number}" for number in rng.sample(range(ACCOUNTS), 2)]
    found = [client.get(key).result() for key in keys]
    id = f"{name}.{time.monotonic_ns()}"
    puts = {
        key: (entry.value if entry else b"") + f"{id} ".encode()
        for key, entry in zip(keys, found, strict=True)
    }
    expect = {key: entry.revision if entry else 0 for key, entry in zip(keys, found, strict=True)}
    journal.note(transfer=id, was_done=None)
    try:
        client.write(puts, expect=expect).result()
    except (ConflictError, NotAppliedError):
        journal.note(transfer=id, was_done=False)
    else:
        journal.note(transfer=id, was_done=True)


def follow(client: Client, journal: Journal, rng: random.Random, name: str) -> None:
    """Go on where the journal ends."""
    with client.watch("followed/", after=journal.last.get("cursor")) as watch:
        for changes in watch:
            puts = {key: [entry.revision, entry.value.decode()] for key, entry in changes.puts.items()}
            journal.note(
                cursor=watch.cursor,
                index=changes.index,
                is_whole=changes.is_whole,
                puts=puts,
                deletes=changes.deletes,
            )


PROGRAMS: dict[str, Callable[[Client, Journal, random.Random, str], None]] = {
    "workers": work_off,
    "accounts": transfer,
    "followers": follow,
}


def main(kind: str, servers: str, path: str, name: str) -> None:
    """Do it again and again, until we are killed."""
    journal, rng = Journal(Path(path)), random.Random(name)
    client = Client(servers, ttl=TTL, timeout=PATIENCE)
    while True:
        try:
            PROGRAMS[kind](client, journal, rng, name)
        except _TROUBLE:
            pass


if __name__ == "__main__":
    main(*sys.argv[1:])
