"""Have a release write the data directory and a backup of a key-value store, for later versions to open.

    PYTHONPATH=CHECKOUT python tests/released/make_store_data.py tests/released/data/store/COMMIT.tar.xz

The server exits without shutting down. Both its snapshot and the log after it contain keys, sessions, locks and
queues. ``released.json`` in the archive records the state at the backup and at the end.
"""

import json
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from pyraft import Config, Log, LogType, Raft, Sessions, Store
from pyraft.store import commands, extensions, read_answer

ROUNDS = ("in-snapshot", "in-log")
TIMEOUT = 30.0


def apply(raft: Raft, data: bytes, extension: bytes = b"") -> Any:
    log = Log(type=LogType.COMMAND, data=data, extensions=extension or extensions.do())
    return read_answer(raft.apply_log(log).result(TIMEOUT))


def populate(raft: Raft, name: str) -> dict[str, int]:
    """Write one of everything under ``name``. Return the ids of the two sessions that stay open."""
    holder, waiter, closed = (
        apply(raft, b"", extensions.open_session(ttl)) for ttl in (3600.0, 7200.0, 60.0)
    )
    apply(
        raft, commands.write({f"{name}/text": b"hello", f"{name}/é": bytes(range(256)), f"{name}/gone": b""})
    )
    apply(raft, commands.write(deletes=[f"{name}/gone"]))
    for item in (b"redelivered", b"taken", b"queued"):
        apply(raft, commands.enqueue(f"{name}/queue", item))
    apply(raft, commands.acquire(f"{name}/queue"), extensions.do(closed, 1))
    apply(raft, b"", extensions.end_session(closed))
    for session in (holder, waiter):
        for number, command in enumerate(
            [
                commands.add(f"{name}/counter", 5),
                commands.write({f"{name}/ephemeral/{session}": b"here"}, bound=True),
                commands.acquire(f"{name}/lock", 1, b"session %d" % session),
                commands.acquire(f"{name}/semaphore", 3),
                commands.acquire(f"{name}/queue"),
                commands.acquire(f"{name}/empty-queue"),
            ],
            start=1,
        ):
            apply(raft, command, extensions.do(session, number))
    return {"holder": holder, "waiter": waiter}


def state_of(sessions: Sessions, store: Store) -> dict[str, Any]:
    """Return everything that the public API shows of the state, in a form that JSON preserves."""
    state = {
        "keys": [[entry.key, entry.value.hex(), entry.revision] for entry in store.page().entries],
        "sessions": sorted(sessions.open.items()),
        "grants": sorted(
            [session, grant.shelf, grant.ticket, grant.token, grant.item.hex(), grant.attempt]
            for session in sessions.open
            for grant in store.grants(session)
        ),
        "semaphores": sorted(
            [
                [one.shelf, one.slots, one.free, one.lent, one.waiting],
                [[client.session, client.note.hex()] for client in (*one.holders, *one.line)],
            ]
            for one in store.busiest()
        ),
    }
    return json.loads(json.dumps(state))


def serve(root: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    store = Store()
    sessions = Sessions(store)
    config = Config(trailing_logs=2)
    raft = Raft.open(
        root / "n1", id="n1", address=address, fsm=sessions, bootstrap={"n1": address}, config=config
    )
    raft.start()
    raft.wait_for_leader(TIMEOUT)
    released: dict[str, Any] = {"address": address, ROUNDS[0]: populate(raft, ROUNDS[0])}
    raft.backup(root / "backup").result(TIMEOUT)
    released["backup"] = state_of(sessions, store)
    released[ROUNDS[1]] = populate(raft, ROUNDS[1])
    released["directory"] = state_of(sessions, store)
    (root / "released.json").write_text(json.dumps(released))
    os._exit(0)


def main(archive: Path) -> None:
    from make_data import nobodys  # only importable when this file runs as a script

    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([sys.executable, __file__, "serve", folder], check=True)
        with tarfile.open(archive, "w:xz", preset=9) as tar:
            for name in ("released.json", "backup", "n1"):
                tar.add(Path(folder, name), arcname=name, filter=nobodys)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(Path(sys.argv[2]))
    else:
        main(Path(sys.argv[1]))
