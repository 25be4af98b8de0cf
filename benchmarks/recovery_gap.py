"""Measure the gap after a recovery of an SQLite state: ``python -m benchmarks.recovery_gap [MEGABYTES]``."""

import os
import resource
import shutil
import sys
import tempfile
import time
from pathlib import Path

from pyraft import Log, Raft
from pyraft.cli import main as pyraft
from pyraft.store import Sessions, SqliteFSM


class Blobs(SqliteFSM):
    schema = "CREATE TABLE blobs (data BLOB)"

    def execute(self, log: Log) -> None:
        self.db.executemany("INSERT INTO blobs VALUES (zeroblob(10000))", [()] * int(log.data))


def open_member(path: str) -> Raft:
    address = "127.0.0.1:7471"
    return Raft.open(path, id="n1", fsm=Sessions(Blobs()), address=address, bootstrap={"n1": address})


def size_of(path: str) -> int:
    try:
        return sum(file.stat().st_size for file in Path(path).rglob("*"))
    except FileNotFoundError:  # The server has just removed a file.
        return 0


def main(megabytes: int) -> None:
    home = tempfile.mkdtemp()
    try:
        path = os.path.join(home, "n1")
        with open_member(path) as raft:
            for _ in range(megabytes // 10):
                raft.apply(b"1000", 60, forward=True).result()
        pyraft(["recover", path, "--yes", "--no-copy"])
        before = peak = size_of(path)
        with open_member(path) as raft:
            started_at, write = time.monotonic(), raft.apply(b"1", 600, forward=True)
            while not write.done():
                peak = max(peak, size_of(path))
                time.sleep(0.02)
            write.result()
            seconds, memory = (
                time.monotonic() - started_at,
                resource.getrusage(resource.RUSAGE_SELF).ru_maxrss,
            )
        print(
            f"writes waited {seconds:.1f} s; disk {before / 1e6:.0f} to {peak / 1e6:.0f} MB; peak RSS {memory} KiB"
        )
    finally:
        shutil.rmtree(home)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1000)
