"""Have a released state write directories, for later ones to open.

    git archive COMMIT | tar -x -C CHECKOUT
    PYTHONPATH=CHECKOUT python tests/released/make_data.py tests/released/data/COMMIT.tar.xz

Three processes are a cluster that takes snapshots, goes on writing and is killed.  The archive has the directory
of each, and in ``released.json`` what that state itself reads there.  Uses nothing but what was public at 2e38a56,
and so makes the data of every later format as well.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any, BinaryIO

from pyraft import FSM, Config, Log, LogType, NotLeaderError, Raft
from pyraft.logstore import LMDBStore

IDS = ["n1", "n2", "n3"]


class Ledger(FSM):
    """Every command in the order in which it was applied."""

    def __init__(self) -> None:
        self.commands: list[str] = []

    def apply(self, log: Log) -> int:
        self.commands.append(log.data.hex() + ":" + log.extensions.hex())
        return len(self.commands)

    def snapshot(self) -> bytes:
        return json.dumps(self.commands).encode()

    def restore(self, source: BinaryIO) -> None:
        self.commands = json.loads(source.read())


def main(archive: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        servers = start(root)
        try:
            write(servers, range(40))
            for server in servers.values():
                server.ask("snapshot")
            write(servers, range(40, 70))
            servers["n3"].ask("snapshot")  # a member with two, and less behind the newest
            commands = write(servers, range(70, 100))
            for server in servers.values():
                server.ask("wait", len(commands))
        finally:
            for server in servers.values():
                server.process.kill()
                server.process.wait()
        released = {"commands": commands, "entries": {id: entries(root, id) for id in IDS}}
        (root / "released.json").write_text(json.dumps(released))
        last = bytes.fromhex(commands[-1].split(":")[0])
        assert all(last in (root / id / "pyraft.journal").read_bytes() for id in IDS), (
            "no record in the journal"
        )
        with tarfile.open(archive, "w:xz", preset=9) as tar:
            for name in ["released.json", *IDS]:
                tar.add(root / name, arcname=name, filter=nobodys)


def nobodys(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def write(servers: dict[str, Server], numbers: range) -> list[str]:
    """Apply a command for each number through whoever leads; the whole ledger after it."""
    while True:
        for server in servers.values():
            if ledger := server.ask("write", numbers.start, numbers.stop):
                return ledger
        time.sleep(0.02)


def entries(root: Path, id: str) -> list[list[Any]]:
    """The log of ``id`` as the state that wrote it reads it.  In a copy, for opening it changes files."""
    copy = root / f"copy-{id}"
    shutil.copytree(root / id, copy)
    store = LMDBStore(copy)
    try:
        logs = [store.get_log(index) for index in range(store.first_index(), store.last_index() + 1)]
    finally:
        store.close()
    return [
        [log.index, log.term, log.type.name, log.data.hex(), log.extensions.hex(), log.appended_at]
        for log in logs
    ]


class Server:
    """A process with one server in it."""

    def __init__(self, id: str, folder: Path, members: dict[str, str], code: Path | None = None) -> None:
        """Start it, with the pyraft in the folder ``code`` if that is given."""
        command = [sys.executable, __file__, "serve", id, str(folder), json.dumps(members)]
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=None if code is None else {**os.environ, "PYTHONPATH": str(code)},
        )

    def ask(self, *order: Any) -> Any:
        assert self.process.stdin and self.process.stdout
        print(json.dumps(order), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())


def start(root: Path) -> dict[str, Server]:
    members = free_members()
    return {id: Server(id, root / id, members) for id in IDS}


def free_members() -> dict[str, str]:
    """An address that nobody has for each."""
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in IDS]
    members = {id: f"127.0.0.1:{probe.getsockname()[1]}" for id, probe in zip(IDS, probes, strict=True)}
    for probe in probes:
        probe.close()
    return members


def serve(id: str, folder: str, members: dict[str, str]) -> None:
    ledger = Ledger()
    # A series of writes needs a single leader, so the timeouts must outlast a stall.
    config = Config(trailing_logs=5, heartbeat_timeout=2.0, election_timeout=2.0, leader_lease_timeout=2.0)
    with Raft.open(
        folder, id=id, address=members[id], fsm=ledger, bootstrap=members, config=config, retain=3
    ) as raft:
        raft.wait_for_leader(60)
        for line in sys.stdin:
            match json.loads(line):
                case ["write", first, end]:
                    answer: Any = applied(raft, ledger, range(first, end))
                case ["snapshot"]:
                    answer = raft.snapshot().result(60).index
                case ["wait", count]:
                    index = 0
                    while len(ledger.commands) < count:
                        index += 1
                        raft.wait_applied(index, 60)
                    answer = count
            print(json.dumps(answer), flush=True)


def applied(raft: Raft, ledger: Ledger, numbers: range) -> list[str] | None:
    for number in numbers:
        data = b"" if number == 7 else b"command %d " % number + bytes(number)
        log = Log(type=LogType.COMMAND, data=data, extensions=b"more" if number % 10 == 3 else b"")
        try:
            raft.apply_log(log, 60).result(60)
        except NotLeaderError:
            assert number == numbers.start
            return None
        if number % 25 == 0:
            raft.barrier().result(60)
    return ledger.commands


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2], sys.argv[3], json.loads(sys.argv[4]))
    else:
        main(Path(sys.argv[1]))
