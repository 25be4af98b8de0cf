"""Record directories and backups with keys of ``call_once``: ``PYTHONPATH=RELEASE python make_retry_data.py ARCHIVE``.

One key is in the backup and the snapshot, and another only in the log. Never record them again with later code.
"""

import os
import socket
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from pyraft import Config, Replicated, command
from pyraft.server import Server
from pyraft.store import SqliteFSM

KEYS = ("a-key-in-the-snapshot", "a-key-in-the-log-only")


class Till(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, cents: int) -> int:
        self.total += cents
        return self.total


class Book(SqliteFSM):
    schema = "CREATE TABLE sales (cents INTEGER)"

    @command
    def add(self, cents: int) -> int:
        self.db.execute("INSERT INTO sales VALUES (?)", [cents])
        return self.db.execute("SELECT sum(cents) FROM sales").fetchone()[0]


KINDS = {"replicated": Till, "sqlite": Book}


def member(root, address):
    return Server(
        root / "n1",
        id="n1",
        address=address,
        clients="127.0.0.1:0",
        bootstrap={"n1": address},
        fsm=KINDS[root.name](),
        config=Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3),
    )


def write(root):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    server = member(root, address)
    server.start()
    client, add = server.client(timeout=30), KINDS[root.name].add
    client.call_once("ann", KEYS[0], add, 5).result()
    server.raft.snapshot().result(30)
    server.raft.backup(root / "backup").result(30)
    client.call_once("ann", KEYS[1], add, 7).result()
    os._exit(0)


if __name__ == "__main__" and sys.argv[1] == "write":
    write(Path(sys.argv[2]))
elif __name__ == "__main__":
    from make_data import nobodys

    with TemporaryDirectory() as folder, tarfile.open(sys.argv[1], "w:xz") as tar:
        for kind in KINDS:
            subprocess.run([sys.executable, __file__, "write", Path(folder, kind)], check=True)
            tar.add(Path(folder, kind), arcname=kind, filter=nobodys)
